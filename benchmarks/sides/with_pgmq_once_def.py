"""A loop on pgmq with threads. It deletes each message in the transaction of its handler."""

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from pgmq import Message

from .sales import Sale, blocking_session_maker
from .with_pgmq import connected
from .work import AT_ONCE, PATIENCE, TRANSACTIONS, Work

DELETE = "select pgmq.delete(%s::text, %s::bigint)"


async def consume(work: Work) -> None:
    def sell(rows: Iterator[Message]) -> None:
        for row in rows:
            with maker.begin() as session:
                if session.connection().exec_driver_sql(DELETE, (plan.name, row.msg_id)).scalar():
                    order = work.convert(row.message)
                    session.add(Sale(id=order.id, customer=order.customer))
                    work.handle_blocking(order)

    plan = work.plan
    maker = blocking_session_maker(plan.url)
    queue = await connected(plan.url)
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(TRANSACTIONS))
    while True:
        claimed = iter(await queue.read_with_poll(plan.name, vt=PATIENCE, qty=AT_ONCE))
        await asyncio.gather(*(asyncio.to_thread(sell, claimed) for _ in range(TRANSACTIONS)))
