import asyncio
import sys

from billing import app
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from streamfw.testing import TestApp


async def main():
    maker = async_sessionmaker(create_async_engine("sqlite+aiosqlite:///test.db"))
    options = {"plain": {}, "transaction": {"transaction": maker.begin}, "live": {"live": True}}[sys.argv[1]]
    async with TestApp(app, **options) as tb:
        await tb.publish("orders", 1)
        await tb.settle()


asyncio.run(main())
