"""The loops on Kafka and RabbitMQ, with a table of marks in Postgres that stops duplicates."""

import asyncpg

from . import with_aiormq, with_confluent
from .sales import Sale, session_maker
from .work import TRANSACTIONS, Order, Work

TABLE = """
create table mark (consumer text, message_id text, marked_at timestamptz not null default now(),
  primary key (consumer, message_id));
create index on mark (marked_at)"""
MARK = "insert into mark (consumer, message_id) values ($1, $2) on conflict do nothing"


async def fill(work: Work) -> None:
    connection = await asyncpg.connect(work.plan.url)
    await connection.execute(TABLE)


async def consume(work: Work) -> None:
    async def sell(order: Order) -> None:
        async with maker.begin() as session:
            connection = await session.connection()
            marked = await connection.exec_driver_sql(MARK, (plan.group, f"{order.id:036}"))  # as long as a UUID
            if marked.rowcount:
                session.add(Sale(id=order.id, customer=order.customer))
                await handle(order)

    plan = work.plan
    maker = session_maker(plan.store)
    handle = work.handle
    work.handle = sell
    work.at_once = TRANSACTIONS
    loop = with_confluent if plan.url.startswith("kafka") else with_aiormq
    await loop.consume(work)
