"""Copies a Kafka topic into a Postgres table, in batches.

pip install '../..[kafka,cli]' asyncpg
export STREAMFW_BROKERS__DEFAULT__URL=kafka://localhost:9092 DATABASE_URL=postgres://localhost/shop
streamfw run copying:app --workers 2

Kafka delivers a message again if a process dies before its position is committed. The primary key makes the second
insert do nothing, so each message is in the table once.
"""

import os
from collections.abc import AsyncIterator
from typing import Annotated

import asyncpg

from streamfw import App, Batch, Message, State, subscriber

TABLE = """create table if not exists event (
  id text primary key, key text, body jsonb not null, published timestamptz not null)"""
INSERT = """insert into event select id, key, body::jsonb, to_timestamp(published)
from unnest($1::text[], $2::text[], $3::text[], $4::float8[]) e (id, key, body, published) on conflict do nothing"""


async def database() -> AsyncIterator[asyncpg.Pool]:
    async with asyncpg.create_pool(os.environ["DATABASE_URL"], min_size=1, max_size=4) as pool:
        await pool.execute(TABLE)
        yield pool


@subscriber("events", batch=Batch(1000, wait=0.2))
async def copy(messages: list[Message], pool: Annotated[asyncpg.Pool, State]) -> None:
    """Insert up to a thousand messages with one statement."""
    await pool.execute(
        INSERT,
        [message.message_id for message in messages],
        [message.key for message in messages],
        [message.body.decode() for message in messages],
        [message.timestamp for message in messages],
    )


app = App(copy, name="copying", lifespan=database)
