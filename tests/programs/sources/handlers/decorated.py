"""A handler under a decorator from another module."""

from decorators import printed
from orders import Order

from streamfw import App, subscriber


@subscriber("orders")
@printed
async def ship(order: Order) -> str:
    return repr(order)


app = App(ship, name="shop")

if __name__ == "__main__":
    app.run()
