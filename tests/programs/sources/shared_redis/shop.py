"""Shares a Redis and its URL with redis-py. `BROKER` is the name of that broker."""

import os

from streamfw import App

BROKER = os.environ.get("BROKER", "default")
app = App(name="shop", brokers={"default": "sqlite:///shop.db", BROKER: os.environ["REDIS_URL"]})


@app.subscriber("orders", broker=BROKER)
async def ship(order: int) -> None:
    print("shipped", order)
