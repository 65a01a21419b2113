"""A handler that takes a list of messages."""

from orders import Order

from streamfw import App, Batch, subscriber


@subscriber("orders", batch=Batch(100))
async def ship(orders: list[Order]) -> None:
    for order in orders:
        print(repr(order))


app = App(ship, name="shop")

if __name__ == "__main__":
    app.run()
