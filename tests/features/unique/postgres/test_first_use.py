"""An app that migrates by itself can begin with a unique message inside a transaction."""

from streamfw import App, subscriber
from streamfw_postgres import PostgresBroker
from tests.helpers import eventually


async def test_a_transactional_handler_publishes_the_first_unique_message(database):
    invoiced = []

    @subscriber("orders", transactional=True, attempts=1)
    async def ship(order: int) -> None:
        await app.publish_unique("invoices", order, f"order {order}")

    @subscriber("invoices")
    async def invoice(order: int) -> None:
        invoiced.append(order)

    app = App(ship, invoice, name="default", broker=PostgresBroker(database.dsn, auto_migrate=True))
    async with app.running():
        await app.publish("orders", 7)
        await eventually(lambda: invoiced == [7])
