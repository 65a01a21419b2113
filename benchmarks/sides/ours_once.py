"""streamfw with a transactional handler."""

from sqlalchemy.ext.asyncio import AsyncSession

from streamfw import subscriber

from . import ours
from .sales import Sale
from .work import TRANSACTIONS, Order, Work


def consume(work: Work) -> None:
    async def sell(order: Order, session: AsyncSession) -> None:
        session.add(Sale(id=order.id, customer=order.customer))
        await work.handle(order)

    plan = work.plan
    sell.__annotations__["order"] = work.model
    ours.run(plan, subscriber(ours.source(plan), group=plan.group, workers=TRANSACTIONS, transactional=True)(sell))
