from fastapi import FastAPI

from streamfw import App, subscriber
from streamfw.integrations.asgi import lifespan
from streamfw.integrations.sync import SyncApp

shipped = []


@subscriber("orders")
async def ship(order: int) -> None:
    shipped.append(order)
    print("shipped", order)


app = App(ship, name="shop")
events = SyncApp(app, subscribe=False)
api = FastAPI(lifespan=lifespan(app))


@api.post("/orders/{order}")
async def place(order: int) -> None:
    await app.publish("orders", order)
