"""A loop on pgmq that deletes each message in the transaction of its handler."""

import asyncio
from collections.abc import Iterator

from pgmq import Message

from .sales import Sale, session_maker
from .with_pgmq import connected
from .work import AT_ONCE, PATIENCE, TRANSACTIONS, Work

DELETE = "select pgmq.delete($1::text, $2::bigint)"


async def consume(work: Work) -> None:
    async def sell(rows: Iterator[Message]) -> None:
        for row in rows:
            async with maker.begin() as session:
                connection = await session.connection()
                deleted = await connection.exec_driver_sql(DELETE, (plan.name, row.msg_id))
                if deleted.scalar():
                    order = work.convert(row.message)
                    session.add(Sale(id=order.id, customer=order.customer))
                    await work.handle(order)

    plan = work.plan
    maker = session_maker(plan.url)
    queue = await connected(plan.url)
    while True:
        claimed = iter(await queue.read_with_poll(plan.name, vt=PATIENCE, qty=AT_ONCE))
        await asyncio.gather(*(sell(claimed) for _ in range(TRANSACTIONS)))
