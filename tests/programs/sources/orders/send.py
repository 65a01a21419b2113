"""Publishes two orders, and prints them as pydantic has made them."""

import asyncio
from uuid import uuid4

from orders import Order

from streamfw import App

app = App(name="shop")


async def main() -> None:
    async with app.running(subscribe=False):
        for total, delivery in [("19.90", "post"), ("0.10", "courier")]:
            order = Order(id=uuid4(), total=total, placed_at="2026-03-01T09:30:00.25+01:00", delivery=delivery)
            await app.publish("orders", order)
            print(repr(order))


asyncio.run(main())
