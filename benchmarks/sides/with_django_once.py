"""The loop on asyncpg, with threads that delete each message in the ``atomic()`` block of its handler."""

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import asyncpg
from django.db import connection, transaction

from . import django_sales
from .with_asyncpg import SESSION, claim
from .work import AT_ONCE, TRANSACTIONS, Work

DELETE = "delete from job where id = %s and token = %s"


async def consume(work: Work) -> None:
    def sell(token: int, rows: Iterator[asyncpg.Record]) -> None:
        for row in rows:
            with transaction.atomic(), connection.cursor() as cursor:
                cursor.execute(DELETE, (row["id"], token))
                if cursor.rowcount:
                    order = work.decode(row["body"])
                    insert(order)
                    work.handle_blocking(order)

    insert = django_sales.set_up(work.plan.url)
    claiming = await asyncpg.connect(work.plan.url, server_settings=SESSION)
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(TRANSACTIONS))
    while True:
        token, rows = await claim(claiming, AT_ONCE)
        claimed = iter(rows)
        await asyncio.gather(*(asyncio.to_thread(sell, token, claimed) for _ in range(TRANSACTIONS)))
