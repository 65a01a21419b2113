"""A layered service with joined sessions and an inbox: ``storing_joined.py URL ORDER..``. Each first attempt fails."""

import asyncio
import json
import sys

from sqlalchemy import make_url, text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from streamfw import App, Message, Retry, subscriber
from streamfw.inbox import Inbox
from streamfw.orm.sqlalchemy import Sessions
from tests.releases.storing import until

url, *orders = sys.argv[1:]
DRIVERS = {"sqlite": "sqlite+aiosqlite", "mysql": "mysql+asyncmy"}
engine_url = make_url(url).difference_update_query(["auto_migrate"])
engine = create_async_engine(engine_url.set(DRIVERS.get(engine_url.drivername, "postgresql+asyncpg")))
new_session = async_sessionmaker(engine)
INSERT = text("insert into sale values (:n)")
sold = []


@subscriber("orders", transactional=True, ordered_by="key", middleware=[Inbox()])
async def sell(order: int, message: Message):
    async with new_session.begin() as session:
        await session.execute(INSERT, {"n": order})
        await app.publish("sold", order, using=session)
    async with new_session() as session:
        await session.execute(INSERT, {"n": -order})
        await session.rollback()
    if message.attempt == 1:
        raise Retry(after=0)


@subscriber("sold")
async def note(order: int):
    sold.append(order)


async def main():
    async with engine.begin() as connection:
        await connection.execute(text("create table if not exists sale (n integer)"))
    async with app.running():
        for order in orders:
            await app.publish("orders", int(order), key="shop", message_id=f"order-{order}")
        await until(lambda: int(orders[-1]) in sold)
    async with engine.connect() as connection:
        sales = sorted(await connection.scalars(text("select n from sale")))
    await engine.dispose()
    print(json.dumps({"sales": sales, "sold": sold}))


app = App(sell, note, name="released", broker=url, components=[Sessions(new_session, join=True)])
asyncio.run(main())
