"""An outbox and an inbox by hand. They store what streamfw stores of a message, with the fewest indexes."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager

import asyncpg

WORKERS = 8
TABLES = """
create table if not exists event (id bigserial primary key, created_at timestamptz not null default now(),
  name text not null, message_id text not null, key text, headers bytea, body bytea not null);
create table if not exists mark (consumer text, message_id text, marked_at timestamptz not null default now(),
  primary key (consumer, message_id));
create index if not exists mark_expires on mark (marked_at);
truncate event, mark"""
PUBLISH = "insert into event (name, message_id, key, body) values ($1, $2, $3, $4)"
MARK = "insert into mark (consumer, message_id) values ('bench/orders', $1) on conflict do nothing"
TAKE_AND_MARK = """
with taken as (delete from {table} where id = $1 returning message_id)
insert into mark (consumer, message_id) select 'bench/orders', message_id from taken on conflict do nothing"""
BY_INDEX = {"enable_seqscan": "off", "enable_bitmapscan": "off", "plan_cache_mode": "force_generic_plan"}

Handler = Callable[[asyncpg.Connection, bytes], Awaitable[None]]
Received = tuple[str, bytes]
"""The parameter of the statement that marks a message, and its body."""
HandleOnce = Callable[[Sequence[Received]], Awaitable[None]]


@asynccontextmanager
async def inbox(dsn: str, handler: Handler, mark: str = MARK) -> AsyncIterator[HandleOnce]:
    """Yield a function that handles each new message in a transaction of its own, and returns after the commits.

    One round trip commits a transaction, begins the next one and writes its mark.
    """

    async def work(messages: Iterator[Received]) -> None:
        db = await free.get()
        begin = "begin"
        for identity, body in messages:
            quoted = identity.replace("'", "''")
            if await db.execute(f"{begin}; execute mark('{quoted}')") == "INSERT 0 1":
                await handler(db, body)
            begin = "commit and chain"
        if db.is_in_transaction():
            await db.execute("commit")
        free.put_nowait(db)

    async def handle_once(messages: Sequence[Received]) -> None:
        shared = iter(messages)
        if len(messages) == 1:
            await work(shared)
        else:
            await asyncio.gather(*(work(shared) for _ in messages[:WORKERS]))

    free = asyncio.LifoQueue[asyncpg.Connection]()
    connections = [await asyncpg.connect(dsn, server_settings=BY_INDEX) for _ in range(WORKERS)]
    try:
        for connection in connections:
            await connection.execute(f"prepare mark as {mark}")
            free.put_nowait(connection)
        yield handle_once
    finally:
        for connection in connections:
            connection.terminate()
