"""streamfw with a transactional handler that writes through Django's ORM."""

from streamfw import subscriber

from . import django_sales, ours
from .work import TRANSACTIONS, Order, Work


def consume(work: Work) -> None:
    def sell(order: Order) -> None:
        insert(order)
        work.handle_blocking(order)

    plan = work.plan
    insert = django_sales.set_up(plan.url, "streamfw.integrations.django")
    sell.__annotations__["order"] = work.model
    ours.run(plan, subscriber(plan.name, group=plan.group, workers=TRANSACTIONS, transactional=True)(sell))
