"""Runs a program on a broker or under `TestApp`, and compares the run with the model."""

import asyncio
import json
import secrets
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import aiosqlite
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

from streamfw import App, Message, Reject
from streamfw.jobs import JobFailed
from streamfw.orm.sqlalchemy import Sessions
from streamfw.testing import TestApp
from tests.features.transactions.sites import Site
from tests.helpers import PATIENCE, eventually

from .model import Model, require, unfit_rejections
from .programs import Order, Program
from .service import Service, content_of, done, number_of

ENDLESS = 300  # no program needs this many retries
_COUNTERS = {"done": "acknowledged", "dropped": "dropped", "dead": "dead_lettered"}


@dataclass
class Place:
    """A database for the handler's rows. Without another `broker`, it also has the queues.

    `rejected`: the orders of the last run in a test app that RabbitMQ would route by itself.
    """

    database: Site
    broker: str | None = None
    test_app: bool = False
    rejected: list[int] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.database.sql("drop table sale")
        self.database.sql("create table sale (token varchar(20))")

    def brokers(self, program: Program) -> dict:
        options = {"synchronous": "normal", "busy_timeout": 60} if self.database.name == "sqlite" else {}
        database = self.database.with_options(**options)
        if not self.broker:
            return {"brokers": {"default": database}}
        keeps_records = program.jobs or {"inbox", "tracked"} & set(program.layers)
        if program.transaction or (keeps_records and not self.broker.startswith("memory")):
            return {"brokers": {"default": self.broker, "db": database}, "store": "db"}
        return {"brokers": {"default": self.broker}}


async def check(program: Program, place: Place) -> Model:
    """Raises `Disagreement`, with the program and its deliveries as notes."""
    async with finished(program, place, f"v{secrets.token_hex(5)}") as service:
        model = Model(program, "store" in place.brokers(program))
        expected = Counter(model.replay(service.deliveries))
        found = Counter(service.effects)
        require(found == expected, f"wrong effects: missing {[*expected - found]}, extra {[*found - expected]}")
        if place.test_app and not {"acknowledges", "filters", "inbox"} & set(program.layers):  # they may end it first
            require(unfit_rejections(program) <= set(place.rejected), f"only these were rejected: {place.rejected}")
    return model


@asynccontextmanager
async def finished(program: Program, place: Place, name: str) -> AsyncIterator[Service]:
    """Run a program, and yield its service with all effects."""
    place.database.sql("delete from sale")
    brokers = place.brokers(program)
    async with _sessions(program, place.database) as components:
        service = Service(program, name, components, **brokers)
        try:
            await (_run_in_test_app if place.test_app else _run)(service, place)
            service.effects += [("row", row[0]) for row in place.database.sql("select token from sale")]
            yield service
        except Exception as error:
            error.add_note("\n".join(map(repr, [program, *service.deliveries[:30]])))
            raise
        finally:
            for coroutine in service.coroutines:
                coroutine.close()  # or Python warns of one that middleware has discarded


@asynccontextmanager
async def _sessions(program: Program, database: Site) -> AsyncIterator[list]:
    if program.transaction != "sqlalchemy":
        yield []
        return
    url = database.engine_url(program.blocking)
    engine = create_engine(url) if program.blocking else create_async_engine(url)
    try:
        yield [Sessions(sessionmaker(engine) if program.blocking else async_sessionmaker(engine))]
    finally:
        await done(engine.dispose())


async def _run(service: Service, place: Place) -> None:
    brokers = place.brokers(service.program)
    async with _collecting(service, brokers["brokers"]["default"]), service.app.running():
        await _work_off(service)
        if "store" in brokers:
            outbox = "select 1 from streamfw_message"
            await eventually(lambda: asyncio.to_thread(lambda: not place.database.sql(outbox)))


@asynccontextmanager
async def _collecting(service: Service, broker: str) -> AsyncIterator[None]:
    """Read the publishes and dead letters. A last message to each name shows that all others have arrived."""
    app = App(name=f"{service.name}-reader", broker=broker, watchdog=None)
    unfinished = {f"{service.name}-out", f"{service.name}.dead"}

    async def collect(message: Message) -> None:
        if "last" in message.headers:
            unfinished.discard(message.headers["last"])
        else:
            service.effects.append(_effect_of(message))

    for name in unfinished:
        app.subscriber(name, dead_letter=None)(collect)
    async with app.running():
        yield
        for name in sorted(unfinished):
            await app.publish(name, "", headers={"last": name})
        await eventually(lambda: not unfinished)


async def _run_in_test_app(service: Service, place: Place) -> None:
    @asynccontextmanager
    async def transaction() -> AsyncIterator[aiosqlite.Connection]:
        async with aiosqlite.connect(place.database.server, isolation_level=None) as connection:
            await connection.execute("begin")
            yield connection
            await connection.commit()

    factory = transaction if service.program.transaction == "sql" else None
    async with TestApp(service.app, raise_errors=False, transaction=factory, timeout=PATIENCE) as tb:
        await _work_off(service)
        await tb.settle()
        letters = tb.dead_letters(service.name)
        if not service.program.dead_letters:  # a test still sees what RabbitMQ would route by itself
            place.rejected = [number_of(letter.message) for letter in letters if isinstance(letter.outcome, Reject)]
            letters = [letter for letter in letters if not isinstance(letter.outcome, Reject)]
        for entry in [*tb.published(f"{service.name}-out"), *letters]:
            service.effects.append(_effect_of(entry.message))


def _effect_of(message: Message) -> tuple:
    if "number" in message.headers:
        return "dead letter", number_of(message), *content_of(message)
    return "published", json.loads(bytes(message.body))


async def _work_off(service: Service) -> None:
    orders = service.program.orders
    await _handle(service, [order for order in orders if not order.late])
    if late := [order for order in orders if order.late]:
        await _handle(service, late)

    for state, counter in _COUNTERS.items():
        service.effects += [("counted", state)] * _count(service, counter)
    for order in orders if service.program.jobs else ():
        try:
            value = await service.jobs.result(f"{service.name}-{order.identity}", str | None, timeout=PATIENCE)
            service.effects.append(("job", order.number, "done", value))
        except JobFailed as failure:
            service.effects.append(("job", order.number, failure.job.state, None))


async def _handle(service: Service, orders: list[Order]) -> None:
    """Publish during a pause, so that batches are full, and wait until all orders have ended."""
    goal = _count(service, *_COUNTERS.values()) + len(orders)
    await service.app.pause("sell")
    for order in orders:
        headers = {"number": str(order.number), "state": "original", "type": order.type.replace("otherwise", "new")}
        if order.unfit != "ArgumentError":
            headers["tenant"] = "acme"
        body = service.program.body(order)
        message_id = f"{service.name}-{order.identity}"
        await service.app.publish(service.name, body, key=order.key, headers=headers, message_id=message_id)
    await service.app.resume("sell")

    def have_ended() -> bool:
        require(_count(service, "retried") + len(service.deliveries) < ENDLESS, "endless retries")
        return _count(service, *_COUNTERS.values()) >= goal

    await eventually(have_ended, message="all messages end")


def _count(service: Service, *counters: str) -> int:
    names = [f"streamfw_messages_{counter}_total" for counter in counters]
    metrics = [metric for metric in service.app.metrics() if metric.name in names]
    return sum(int(metric.value) for metric in metrics if service.name == dict(metric.labels)["name"])
