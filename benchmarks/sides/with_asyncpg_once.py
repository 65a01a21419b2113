"""The loop on asyncpg. It deletes each message in the transaction of its handler."""

import asyncio
from collections.abc import Iterator

import asyncpg

from .sales import Sale, session_maker
from .with_asyncpg import SESSION, claim
from .work import AT_ONCE, TRANSACTIONS, Work

DELETE = "delete from job where id = $1 and token = $2"


async def consume(work: Work) -> None:
    async def sell(token: int, rows: Iterator[asyncpg.Record]) -> None:
        for row in rows:
            async with maker.begin() as session:
                connection = await session.connection()
                deleted = await connection.exec_driver_sql(DELETE, (row["id"], token))
                if deleted.rowcount:
                    order = work.decode(row["body"])
                    session.add(Sale(id=order.id, customer=order.customer))
                    await work.handle(order)

    maker = session_maker(work.plan.url)
    claiming = await asyncpg.connect(work.plan.url, server_settings=SESSION)
    while True:
        token, rows = await claim(claiming, AT_ONCE)
        claimed = iter(rows)
        await asyncio.gather(*(sell(token, claimed) for _ in range(TRANSACTIONS)))
