"""Two handlers under a decorator that is a class."""

from decorators import Printed
from orders import Order

from streamfw import App, subscriber


@subscriber("orders")
@Printed
async def ship(order: Order) -> str:
    return repr(order)


@subscriber("returns")
@Printed
async def take_back(order: Order) -> str:
    return f"took back {order.id}"


app = App(ship, take_back, name="shop")

if __name__ == "__main__":
    app.run()
