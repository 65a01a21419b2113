"""The handlers that process an order after its request was answered."""

from bookshop.models import Invoice, Order
from streamfw import App, SharedCommit, subscriber
from streamfw.inbox import Inbox
from streamfw.integrations.sync import SyncApp
from streamfw_postgres import Pool


@subscriber("orders", transactional=True, middleware=[Inbox()], publishes="shipped")
def ship(order: int) -> int:
    """Run in a thread, inside `atomic()`. The update, the inbox's entry and the next message are one commit."""
    Order.objects.filter(id=order).update(shipped=True)
    return order


@subscriber("shipped", transactional=True, commit=SharedCommit(50))
def bill(order: int) -> None:
    """Only insert, so that many messages can share a commit."""
    Invoice.objects.create(order_id=order)


@subscriber("shipped", group="mail")
async def write_mail(order: int, pool: Pool) -> None:
    """Read without a thread, on a connection of the broker."""
    print(await pool.fetchval("select item from bookshop_order where id = $1", order), "is on its way", flush=True)


app = App(ship, bill, write_mail)
events = SyncApp(app)  # for views: it only publishes
