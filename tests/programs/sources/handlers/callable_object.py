"""A handler that is an object with `__call__`."""

import sys
from typing import TextIO

from orders import Order

from streamfw import App, subscriber


class Ship:
    def __init__(self, printer: TextIO) -> None:
        self.printer = printer

    async def __call__(self, order: Order) -> None:
        print(repr(order), file=self.printer)


ship = subscriber("orders")(Ship(sys.stdout))
app = App(ship, name="shop")

if __name__ == "__main__":
    app.run()
