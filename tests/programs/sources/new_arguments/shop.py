"""A queue and a stream of RabbitMQ with the argument that `ARGUMENT` names."""

import os

from streamfw import App
from streamfw_rabbit import MemoryOffsets, RabbitQueue, Stream

ARGUMENTS = {os.environ["ARGUMENT"]: "rack"}
app = App(name="shop")


@app.subscriber(RabbitQueue("orders", arguments=ARGUMENTS))
async def ship(order: int) -> None:
    print("shipped", order)


@app.subscriber(Stream("audit", store=MemoryOffsets(), arguments=ARGUMENTS))
async def note(order: int) -> None:
    print("noted", order)
