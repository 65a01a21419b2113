"""A handler that is an `async def`."""

from orders import Order

from streamfw import App, subscriber


@subscriber("orders")
async def ship(order: Order) -> None:
    print(repr(order))


app = App(ship, name="shop")

if __name__ == "__main__":
    app.run()
