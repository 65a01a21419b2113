"""A service for `streamfw run`, with a router, a lifespan and a factory."""

import sys
from collections.abc import AsyncIterator
from typing import Annotated

from orders import Order

from streamfw import App, Router, State

shipping = Router()


class Printer:
    def print(self, order: Order) -> None:
        sys.stdout.write(f"{order!r}\n")  # one write, because several processes share the output


async def lifespan() -> AsyncIterator[Printer]:
    yield Printer()


@shipping.subscriber("orders")
async def ship(order: Order, printer: Annotated[Printer, State]) -> None:
    printer.print(order)


def create_app() -> App:
    return App(shipping, name="shop", lifespan=lifespan)


app = create_app()
