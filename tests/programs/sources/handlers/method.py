"""A handler that is a method."""

import sys
from typing import TextIO

from orders import Order

from streamfw import App, subscriber


class Warehouse:
    def __init__(self, printer: TextIO) -> None:
        self.printer = printer

    @subscriber("orders")
    async def ship(self, order: Order) -> None:
        print(repr(order), file=self.printer)


app = App(Warehouse(sys.stdout).ship, name="shop")

if __name__ == "__main__":
    app.run()
