"""The programs of a transport: the endpoint, a relay, the receivers, and the service that counts their calls."""

import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from typing import Any

import aiohttp
import asyncpg
import msgspec
from aiohttp import web

from benchmarks.common import rabbit_queue
from streamfw import App, Shared, subscriber
from streamfw.broker import Broker
from streamfw.inbox import Inbox
from streamfw.outbox import Outbox
from streamfw_kafka import KafkaBroker
from streamfw_postgres import Log, PostgresBroker, Wal
from streamfw_postgres.capture import capture
from streamfw_rabbit import RabbitQueue

from .children import Answers
from .grid import RECEIVERS, WORKERS, Transport

CREATE = "create table orders (id bigint primary key, customer text not null, note text not null)"
INSERT = "insert into orders values ($1, $2, $3)"
POOL = 10
QUEUE = rabbit_queue.NAME


class Order(msgspec.Struct):
    """A row, and the message about it."""

    id: int
    customer: str
    note: str


class Event(msgspec.Struct):
    """The part that the envelopes of `capture` and Debezium have in common."""

    after: Order


@dataclass(frozen=True, kw_only=True)
class Plan:
    """What all programs know. `name` is the topic or queue, and `url` the broker, if that is not Postgres."""

    transport: Transport
    dsn: str
    name: str
    url: str = ""

    def brokers(self) -> dict[str, Broker | str]:
        """Return the brokers of an app. The database is ``db``, unless it is the only one."""
        database = PostgresBroker(self.dsn, auto_migrate=True)
        if self.transport.on_postgres:
            return {"default": database}
        return {"default": self.url} if self.transport.alone else {"default": self.url, "db": database}

    def outbox(self, *, relay: bool) -> Outbox | None:
        """Return the outbox, if the transport has one."""
        return Outbox("db", relay=relay) if self.transport.relay == "outbox" else None


@asynccontextmanager
async def endpoint(plan: Plan) -> AsyncIterator[Answers]:
    """Accept orders by HTTP, and answer when they are committed."""
    transport, decode = plan.transport, msgspec.json.Decoder(Order).decode
    keyed = transport.source == "kafka"  # the key selects the partition

    async def insert(order: Order) -> None:
        await pool.execute(INSERT, order.id, order.customer, order.note)

    async def publish(order: Order, **using: Any) -> None:
        await app.publish(plan.name, order, key=str(order.id) if keyed else None, **using)

    async def insert_and_publish(order: Order) -> None:
        async with pool.acquire() as sql, sql.transaction():
            await sql.execute(INSERT, order.id, order.customer, order.note)
            await publish(order, using=sql)

    async def keep_session(sql: object) -> None:
        """Save the round trip with which asyncpg resets a released connection."""

    async with AsyncExitStack() as stack:
        if not transport.from_wal:
            app = App(name="shop", brokers=plan.brokers(), outbox=plan.outbox(relay=False))
            await stack.enter_async_context(app.running())
        if not transport.alone:
            pool = await asyncpg.create_pool(plan.dsn, min_size=POOL, max_size=POOL, reset=keep_session)
            stack.push_async_callback(pool.close)
        store = publish if transport.alone else insert if transport.from_wal else insert_and_publish
        url = await stack.enter_async_context(_serving(lambda body: store(decode(body))))
        yield {"url": lambda: url}


@asynccontextmanager
async def service() -> AsyncIterator[Answers]:
    """Note each call with its time. The service knows nothing of the inbox, so it would do the work twice."""
    calls: list[tuple[int, float]] = []

    async def note(body: bytes) -> None:
        calls.append((int(body), time.monotonic()))

    async with _serving(note) as url:
        yield {"url": lambda: url, "count": calls.__len__, "calls": lambda: calls}


@asynccontextmanager
async def relay(plan: Plan, *, as_debezium: bool = False) -> AsyncIterator[Answers]:
    """Run `capture`, or the relay of the outbox."""
    if plan.transport.relay == "capture":
        envelope: Any = "debezium" if as_debezium else "change"
        database = PostgresBroker(plan.dsn, auto_migrate=True)  # creates the slot
        app = capture(database, KafkaBroker(plan.url), ["orders"], name=plan.name, envelope=envelope)
    else:
        app = App(name="shop", brokers=plan.brokers(), outbox=plan.outbox(relay=True))
    async with app.running():
        yield {}


@asynccontextmanager
async def receiver(plan: Plan, service_url: str) -> AsyncIterator[Answers]:
    """Call the service for each order. On the memory broker, this process is also the endpoint."""
    transport = plan.transport
    processed: list[int] = []

    async def take(order: Order) -> None:
        processed.append(order.id)
        async with session.post(service_url, data=b"%d" % order.id):
            pass

    async def take_event(event: Event) -> None:
        await take(event.after)

    sources = {"reader": Wal("orders"), "log": Shared(Log(plan.name)), "quorum": RabbitQueue(plan.name)}
    workers = WORKERS * RECEIVERS // transport.processes
    mark = subscriber(sources.get(transport.source, plan.name), workers=workers, dead_letter=None)
    handler = mark(take_event) if transport.relay and transport.from_wal else mark(take)
    inboxes = [] if transport.alone else [Inbox("default" if transport.on_postgres else "db", mode="done")]
    app = App(handler, name="shipping", brokers=plan.brokers(), middleware=inboxes)
    async with aiohttp.ClientSession(raise_for_status=True) as session, app.running(), AsyncExitStack() as stack:
        more = await stack.enter_async_context(endpoint(plan)) if transport.source == "memory" else {}
        yield {"processed": lambda: processed, "metrics": lambda: {m.name: m.value for m in app.metrics()}, **more}


@asynccontextmanager
async def _serving(take: Callable[[bytes], Awaitable[None]]) -> AsyncIterator[str]:
    """Serve HTTP on a free port, and return the URL."""

    async def answer(request: web.BaseRequest) -> web.Response:
        await take(await request.read())
        return web.Response(status=204)

    runner = web.ServerRunner(web.Server(answer, access_log=None))
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0, backlog=1024).start()
        yield f"http://127.0.0.1:{runner.addresses[0][1]}/"
    finally:
        await runner.cleanup()
