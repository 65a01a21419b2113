"""A FastAPI application that stores a sale, publishes it in the same transaction, and also runs the handler."""

from fastapi import FastAPI, HTTPException
from orders import Order
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine

from streamfw import App, subscriber
from streamfw.integrations.asgi import lifespan

engine = create_async_engine("sqlite+aiosqlite:///shop.db")


@subscriber("orders")
async def ship(order: Order) -> None:
    print(repr(order))


stream = App(ship, name="shop")
api = FastAPI(lifespan=lifespan(stream))


@api.post("/orders", status_code=202)
async def take(order: Order) -> str:
    async with engine.begin() as connection:
        await connection.execute(text("insert into sale values (:total)"), {"total": str(order.total)})
        await stream.publish("orders", order, using=connection)
        if order.total > 100:
            raise HTTPException(402)
    return repr(order)
