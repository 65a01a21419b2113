"""A handler that is a plain `def`, and so runs in a thread."""

import threading

from orders import Order

from streamfw import App, subscriber


@subscriber("orders")
def ship(order: Order) -> None:
    assert threading.current_thread() is not threading.main_thread()
    print(repr(order))


app = App(ship, name="shop")

if __name__ == "__main__":
    app.run()
