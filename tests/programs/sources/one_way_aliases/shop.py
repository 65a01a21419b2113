"""A model that is written under other names than pydantic reads. Prints it before and after its journey."""

import asyncio
from decimal import Decimal

from pydantic import BaseModel, Field

from streamfw import App, subscriber


class Line(BaseModel):
    unit_price: Decimal = Field(Decimal(0), serialization_alias="unitPrice")


class Order(BaseModel):
    dry_run: bool = Field(False, serialization_alias="dryRun")
    lines: list[Line]


@subscriber("orders")
async def confirm(order: Order) -> Order:
    return order


async def main() -> None:
    order = Order(dry_run=True, lines=[Line(unit_price="2.50")])
    async with App(confirm, name="shop").running() as app:
        print(repr(order))
        print(repr(await app.request(confirm, order)))
    print(repr(Order.model_validate({"dryRun": True, "lines": []})))  # the model itself has not changed


asyncio.run(main())
