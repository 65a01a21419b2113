"""A handler that runs in a child process."""

from orders import Order

from streamfw import App, subscriber


@subscriber("orders", run_in="process")
def ship(order: Order) -> None:
    assert __name__ != "__main__"
    print(repr(order))


app = App(ship, name="shop")

if __name__ == "__main__":
    app.run()
