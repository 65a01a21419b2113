"""A handler that gets its order through a provider, as FastAPI's users write it."""

from collections.abc import Iterator
from typing import Annotated

from fast_depends import Depends
from orders import Order

from streamfw import App, subscriber


def label_of(order: Order) -> Iterator[str]:
    yield repr(order)


@subscriber("orders")
async def ship(label: Annotated[str, Depends(label_of)]) -> None:
    print(label)


app = App(ship, name="shop")

if __name__ == "__main__":
    app.run()
