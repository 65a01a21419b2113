"""streamfw with a transactional `def` handler."""

from sqlalchemy.orm import Session

from streamfw import subscriber

from . import ours
from .sales import Sale
from .work import TRANSACTIONS, Order, Work


def consume(work: Work) -> None:
    def sell(order: Order, session: Session) -> None:
        session.add(Sale(id=order.id, customer=order.customer))
        work.handle_blocking(order)

    plan = work.plan
    sell.__annotations__["order"] = work.model
    ours.run(plan, subscriber(plan.name, group=plan.group, workers=TRANSACTIONS, transactional=True)(sell))
