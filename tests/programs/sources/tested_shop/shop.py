"""A service whose tests use a test app."""

from decimal import Decimal

from orders import Order

from streamfw import App, subscriber


@subscriber("orders", publishes="taxes", attempts=2)
def bill(order: Order) -> Decimal:
    if order.total < 0:
        raise ValueError("a negative total")
    return order.total / 5


app = App(bill, name="shop")
