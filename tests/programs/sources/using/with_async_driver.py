"""A till on the async driver that the argument names. It cancels one sale, and completes another."""

import asyncio
import sys

from sales import OPTIONS, RECEIPT, app


async def connect():
    match sys.argv[1]:
        case "psycopg":
            import psycopg

            return await psycopg.AsyncConnection.connect(cursor_factory=psycopg.AsyncClientCursor)
        case "asyncmy":
            import asyncmy

            return asyncmy.connect(read_default_file="my.cnf")
        case "aiosqlite":
            import aiosqlite

            return aiosqlite.connect("shop.db")


async def main() -> None:
    async with await connect() as connection:
        await app.publish("receipts", b"cancelled", using=connection)
        await connection.rollback()
        await app.publish("receipts", RECEIPT, using=connection, **OPTIONS)
        await app.publish_many("receipts", [b"", RECEIPT], using=connection)
        await connection.commit()


asyncio.run(main())
