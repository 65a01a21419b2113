from contextlib import asynccontextmanager

import anyio
from fastapi import FastAPI

from streamfw import App, subscriber
from streamfw.integrations.asgi import lifespan
from streamfw.integrations.sync import SyncApp

shipped = []


@subscriber("orders")
async def ship(order: int) -> None:
    shipped.append(order)
    print("shipped", order)


@subscriber("mails")
async def mail(order: int) -> None:
    print("mailed", order)


@asynccontextmanager
async def with_tasks(app):
    async with anyio.create_task_group():
        yield


app = App(ship, mail, name="shop", lifespan=with_tasks)
events = SyncApp(app, subscribe=False)
api = FastAPI(lifespan=lifespan(app))


@api.post("/orders/{order}")
async def place(order: int) -> None:
    await app.publish("orders", order)
