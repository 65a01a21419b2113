"""A till on a pool of asyncpg that converts JSON. It cancels one sale, and completes another."""

import asyncio
import json
from contextlib import suppress

import asyncpg
from sales import OPTIONS, RECEIPT, app


async def convert_json(connection: asyncpg.Connection) -> None:
    for name in ["json", "jsonb"]:
        await connection.set_type_codec(name, encoder=json.dumps, decoder=json.loads, schema="pg_catalog")


async def main() -> None:
    async with asyncpg.create_pool(min_size=1, init=convert_json) as pool, pool.acquire() as connection:
        with suppress(InterruptedError):
            async with connection.transaction():
                await app.publish("receipts", b"cancelled", using=connection)
                raise InterruptedError
        async with connection.transaction():
            await app.publish("receipts", RECEIPT, using=connection, **OPTIONS)
            await app.publish_many("receipts", [b"", RECEIPT], using=connection)


asyncio.run(main())
