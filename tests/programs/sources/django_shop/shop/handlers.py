"""A transactional handler that writes with Django's ORM, and enqueues a task."""

from orders import Order

from shop.models import Step
from shop.tasks import notify
from streamfw import subscriber
from streamfw.integrations.django import tasks
from streamfw.integrations.sync import SyncApp


@subscriber("orders", transactional=True)
def ship(order: Order) -> None:
    Step.objects.create(name="shipped", order=repr(order))
    notify.enqueue(repr(order))


app = tasks.app(ship, name="shop")
events = SyncApp(app)
