from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from db import engine, new_session
from httpx import AsyncClient
from pydantic import BaseModel
from settings import settings

from streamfw import App
from streamfw.orm.sqlalchemy import Sessions


class OrderPlaced(BaseModel):
    order_id: int


class OrderShipped(BaseModel):
    order_id: int
    parcel: str


@asynccontextmanager
async def resources() -> AsyncIterator[AsyncClient]:
    async with AsyncClient(base_url=settings.carrier_url, timeout=10) as carrier:
        yield carrier
    await engine.dispose()


app = App(
    name="shop",
    brokers={"default": settings.broker_url or settings.database_url, "db": settings.database_url},
    store="db",
    components=[Sessions(new_session)],
    lifespan=resources,
)
