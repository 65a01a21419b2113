"""The replicas and the web process of each reader. A message has the time at which its publish began."""

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from typing import Any, Literal

import asyncpg
import msgspec

from benchmarks.scenarios.transports.children import Answers
from streamfw import App, Shared, subscriber
from streamfw.outbox import Outbox
from streamfw_postgres import Log

BARE, BY_HAND, PGQUEUER, OURS, BY_KEY = "no reader", "by hand", "pgqueuer", "streamfw", "streamfw, by key"
RELAY, SHARED, PLAIN = "outbox relay", "shared reader", "streamfw, plain publish"
QUEUES = 10
TABLE = """create table by_hand (id bigserial primary key, lease_until timestamptz not null default '-infinity',
  queue text not null, body bytea not null) with (fillfactor = 50)"""
UNCOUNTED = {"pg_stat_statements.track": "none"}  # for all sessions but those of the readers
_INSERT = "insert into by_hand (queue, body) values ($1, $2)"
_NOTIFYING = f"with stored as ({_INSERT}) select pg_notify('by_hand', '')"
_CLAIM = """update by_hand set lease_until = now() + interval '30 s' where id = any(array(
  select id from by_hand where lease_until < now() order by id limit 100 for update skip locked)) returning id, body"""
_DELETE = "delete from by_hand where id = any((select $1::bigint[])::bigint[])"


class Event(msgspec.Struct):
    """`pause`: the seconds that its handler waits."""

    sent: float
    pause: float = 0.0


@dataclass(frozen=True)
class Setup:
    """A reader on a server. `prefix` keeps its queues apart from those of other cases."""

    reader: str
    url: str
    prefix: str
    workers: int = 8

    @property
    def names(self) -> list[str]:
        return [f"{self.prefix}-{number}" for number in range(QUEUES)]

    def app(self, *subscribers: Any) -> App:
        if self.reader != RELAY:
            return App(*subscribers, name="default", broker=self.url)
        brokers = {"default": "memory://steady", "db": self.url}
        return App(*subscribers, name="default", brokers=brokers, outbox=Outbox("db", relay=bool(subscribers)))


Handler = Callable[[Event], Awaitable[None]]
Send = Callable[[str, str, Event], Awaitable[object]]
"""Commits a message to a queue, with a key."""


@asynccontextmanager
async def replica(setup: Setup) -> AsyncIterator[Answers]:
    """Handle messages. ``waits`` returns the seconds that each has waited since the last question."""
    logging.getLogger("streamfw").setLevel(logging.CRITICAL)  # a Redis without persistence is meant
    waits: list[float] = []

    async def handle(event: Event) -> None:
        waits.append(time.monotonic() - event.sent)
        if event.pause:
            await asyncio.sleep(event.pause)

    def taken() -> list[float]:
        some, waits[:] = waits[:], []
        return some

    async with {BY_HAND: _by_hand, PGQUEUER: _pgqueuer}.get(setup.reader, _ours)(setup, handle):
        yield {"waits": taken, "cpu": time.process_time}


def _ours(setup: Setup, handler: Handler) -> AbstractAsyncContextManager[object]:
    def on(name: str) -> object:
        async def handle(event: Event) -> None:
            await handler(event)

        source = Shared(Log(name)) if setup.reader == SHARED else name
        order: Literal["key"] | None = "key" if setup.reader in (BY_KEY, SHARED) else None
        return subscriber(source, group="steady", ordered_by=order, workers=setup.workers)(handle)

    return setup.app(*map(on, setup.names)).running()


@asynccontextmanager
async def _by_hand(setup: Setup, handler: Handler) -> AsyncIterator[None]:
    sql, woken, decode = await asyncpg.connect(setup.url), asyncio.Event(), msgspec.json.Decoder(Event).decode

    async def read() -> None:
        while await woken.wait():
            woken.clear()
            for _, body in (rows := await sql.fetch(_CLAIM)):
                await handler(decode(body))
            if rows:
                await sql.execute(_DELETE, [row_id for row_id, _ in rows])
            if len(rows) == 100:
                woken.set()

    await sql.execute("set enable_seqscan = off")
    await sql.add_listener("by_hand", lambda *_: woken.set())
    reading = asyncio.create_task(read())
    yield
    reading.cancel()
    sql.terminate()


@asynccontextmanager
async def _pgqueuer(setup: Setup, handler: Handler) -> AsyncIterator[None]:
    from pgqueuer import PgQueuer

    async def handle(job: Any) -> None:
        await handler(msgspec.json.decode(job.payload, type=Event))

    sql = await asyncpg.connect(setup.url)
    queuer = PgQueuer.from_asyncpg_connection(sql)
    for name in setup.names:
        queuer.entrypoint(name)(handle)
    running = asyncio.create_task(queuer.run())
    yield
    queuer.shutdown.set()
    await running
    await sql.close()


@asynccontextmanager
async def web(setup: Setup) -> AsyncIterator[Send]:
    """Yield a function that sends a message: on Postgres in a transaction of the caller, otherwise plainly."""
    if setup.reader == PLAIN:
        async with setup.app().running() as app:
            yield lambda name, key, event: app.publish(name, event, key=key)
        return
    app = setup.app()

    async def store(sql: Any, name: str, key: str, event: Event) -> object:
        if setup.reader == PGQUEUER:
            from pgqueuer import Queries
            from pgqueuer.db import AsyncpgDriver

            return await Queries(AsyncpgDriver(sql)).enqueue(name, msgspec.json.encode(event))
        if setup.reader in (BARE, BY_HAND):
            return await sql.execute(_INSERT if setup.reader == BARE else _NOTIFYING, name, msgspec.json.encode(event))
        return await app.publish(name, event, key=key, using=sql)

    async def send(name: str, key: str, event: Event) -> None:
        async with pool.acquire() as sql, sql.transaction():
            await store(sql, name, key, event)

    async def keep(_: object) -> None:
        """The pool's own reset is another statement."""

    async with asyncpg.create_pool(setup.url, min_size=4, max_size=4, reset=keep, server_settings=UNCOUNTED) as pool:
        yield send
