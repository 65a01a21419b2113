"""Sends the habits in its arguments through a test app, whose transactions are the program's own."""

import asyncio
import contextlib
import sys

import awaiting
import blocking
import psycopg

from streamfw.testing import SyncTestApp, TestApp


def with_blocking_connections(habits: list[str]) -> None:
    with SyncTestApp(blocking.app, transaction=psycopg.connect, raise_errors=False) as tb:
        for habit in habits:
            tb.publish("orders", habit)
            tb.settle()
        print(len(tb.dead_letters("orders")))


@contextlib.asynccontextmanager
async def transaction():
    async with await psycopg.AsyncConnection.connect() as conn:
        yield conn


async def with_async_connections(habits: list[str]) -> None:
    async with TestApp(awaiting.app, transaction=transaction, raise_errors=False) as tb:
        for habit in habits:
            await tb.publish("orders", habit)
            await tb.settle()
        print(len(tb.dead_letters("orders")))


if sys.argv[1] == "blocking":
    with_blocking_connections(sys.argv[2:])
else:
    asyncio.run(with_async_connections(sys.argv[2:]))
