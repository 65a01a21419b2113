"""Transactional handlers while the server is away for longer than every retry, and while the table is locked.

Each message has one effect: a row that its handler writes in the transaction that ends the message. So the oracle is
the table of effects: every published message is in it once. No handler fails, so there are no dead letters.
"""

import asyncio
import random
import time
from collections import Counter
from dataclasses import dataclass, field
from typing import Any

import asyncpg

from streamfw import App, Message, PublishError, subscriber
from streamfw.errors import OutcomeUnknown
from streamfw.message import new_message_id
from streamfw.vocabulary.queue_table import Form
from streamfw_postgres import PostgresBroker, Transaction
from tests.helpers import eventually, worked_off
from tests.services.postgres import OwnPostgres

__all__ = ["OutageRun", "locked_table", "outage_run"]

QUEUE = "outages"
LEASE = 2.0
ATTEMPTS = 3
LEFT = "select count(*) from streamfw.message m join streamfw.consumer c on c.id = m.consumer where c.queue = $1"


@dataclass(slots=True)
class OutageRun:
    """`effects` are the ids that took effect; `lost` were published and did not; `most_backends` were connected while
    the table was locked."""

    published: set[str] = field(default_factory=set)
    maybe: set[str] = field(default_factory=set)
    effects: set[str] = field(default_factory=set)
    dead: int = 0
    faults: Counter[str] = field(default_factory=Counter)
    most_backends: int = 0

    @property
    def lost(self) -> set[str]:
        return self.published - self.effects

    @property
    def strangers(self) -> set[str]:
        return self.effects - self.published - self.maybe


async def outage_run(
    server: OwnPostgres, *, seed: int, messages: int, faults: int, away: float, locked: float, form: Form = "lease"
) -> OutageRun:
    """Publish `messages` while the server is stopped, killed, or its table locked, `faults` times in turn. `away` and
    `locked` are in seconds."""
    run, chance = OutageRun(), random.Random(seed)
    admin = await asyncpg.connect(server.facts.dsn)
    await admin.execute("create table effect (id text primary key)")
    await admin.close()

    @subscriber(QUEUE, workers=4, attempts=ATTEMPTS, transactional=True)
    async def handle(number: int, message: Message, db: Transaction) -> None:
        await db.execute("insert into effect values ($1)", message.message_id)
        await asyncio.sleep(0.005)

    broker = PostgresBroker(server.facts.dsn, auto_migrate=True, form=form, lease=LEASE, command_timeout=2.0, poll=0.2)
    async with App(handle, name="outages", brokers={"default": broker}).running() as app:
        publishing = asyncio.create_task(_publish(app, run, messages))
        for number in range(faults):
            await asyncio.sleep(chance.uniform(0.2, 1.0))
            await _harm(server, run, number, away, locked)
            await eventually(lambda: app.health().ok, 60, "the app is well again")
        await publishing
        await _drained(server)
    connection = await asyncpg.connect(server.facts.dsn)
    run.effects = {row[0] for row in await connection.fetch("select id from effect")}
    run.dead = await connection.fetchval(LEFT, f"{QUEUE}.dead")
    await connection.close()
    return run


async def _publish(app: App, run: OutageRun, messages: int) -> None:
    for number in range(messages):
        identity = new_message_id()
        while identity not in run.published | run.maybe:
            try:
                await app.publish(QUEUE, number, message_id=identity)
                run.published.add(identity)
            except OutcomeUnknown:
                run.maybe.add(identity)
            except PublishError:
                await asyncio.sleep(0.1)
        await asyncio.sleep(0.002)


async def _harm(server: OwnPostgres, run: OutageRun, number: int, away: float, locked: float) -> None:
    kind = ("server away", "table locked", "server killed (SIGKILL)")[number % 3]
    run.faults[kind] += 1
    if kind == "table locked":
        run.most_backends = max(run.most_backends, await locked_table(server, locked))
        return
    await asyncio.to_thread(server.kill if "killed" in kind else server.stop)
    await asyncio.sleep(away)
    await asyncio.to_thread(server.start)


async def locked_table(server: OwnPostgres, seconds: float) -> int:
    """Lock the table of messages, as ``vacuum full`` does; return how many clients were connected at most."""
    connection: asyncpg.Connection[Any] = await asyncpg.connect(server.facts.dsn)
    watcher: asyncpg.Connection[Any] = await asyncpg.connect(server.facts.dsn)
    most, end = 0, time.monotonic() + seconds
    try:
        async with connection.transaction():
            await connection.execute("lock table streamfw.message in access exclusive mode")
            while time.monotonic() < end:
                count = "select count(*) from pg_stat_activity where backend_type = 'client backend'"
                most = max(most, await watcher.fetchval(count))
                await asyncio.sleep(0.25)
    finally:
        await connection.close()
        await watcher.close()
    return most


async def _drained(server: OwnPostgres) -> None:
    connection = await asyncpg.connect(server.facts.dsn)
    try:
        await worked_off(lambda: connection.fetchval(LEFT, QUEUE))
    finally:
        await connection.close()
