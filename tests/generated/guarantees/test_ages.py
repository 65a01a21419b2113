"""Ages after crashes, and in the outbox. `tests/generated/operations` judges all others."""

import asyncio
import time

import pytest

from streamfw import App
from streamfw.administration import Administration
from streamfw.errors import Unavailable, Unroutable
from streamfw.memory.broker import MemoryConnection
from streamfw.outbox import Outbox
from tests.helpers import eventually

from .cell import cells
from .forms import FORMS, SHORT

CLOCKS = 0.01  # seconds; servers round their times
_LEASES = ["sqlite_lease", "postgres_lease", "mysql_lease", "redis", "nats", "shared_log"]
_STORES = ["sqlite_lease-none", "postgres_lease-none", "postgres_rowlock-none", "mysql_lease-none"]


@pytest.mark.slow
@cells("sqlite_lease-none", [f"{form}-{order}" for form in _LEASES for order in ("none", "key")])
async def test_a_killer_is_named_and_waits_from_the_end_of_its_lease(cell):
    await cell.register()
    (killer,) = await cell.publish(cell.item("killer", "kill"))
    while len(cell.begins(killer)) < 2:
        launched = time.time()
        member = cell.launch(lease=SHORT, attempts=9)
        await cell.until("the process has died", lambda member=member: not member.alive())

    async def status():
        return next(
            one for one in await Administration.of(cell.client.connection()).queues() if one.name == cell.site.name
        )

    async def waits():
        return (await status()).waiting

    await cell.until("its lease has ended", waits)
    found = await status()
    assert 0 <= found.oldest <= time.time() - launched
    assert found.crashes >= 2 and found.crashed


@cells("sqlite_lease-none postgres_lease-none", _STORES)
@pytest.mark.parametrize("refusal", [Unavailable, Unroutable])
@pytest.mark.parametrize("delay", [pytest.param(0, marks=pytest.mark.repetition), 0.2])
async def test_a_message_in_the_outbox_stays_due(cell_name, site, monkeypatch, refusal, delay):
    """While the relay tries it again, and after it was moved to the queue of held rows."""
    tries = []

    async def refuse(self, messages):
        tries.append(messages)
        await asyncio.sleep(5 * CLOCKS)
        return [refusal("not now", name=one.name, message_id=one.message_id) for one in messages]

    monkeypatch.setattr(MemoryConnection, "publish", refuse)
    monkeypatch.setattr("streamfw.outbox.outbox.KEEP_AGE_AFTER_SECONDS", 0.0)
    brokers = {**FORMS[cell_name.partition("-")[0]].brokers(site), "away": "memory://"}
    async with App(brokers=brokers, store="default", outbox=Outbox(always=True)).running() as app:
        before = time.time()
        await app.publish("orders", 1, broker="away", delay=delay)
        after = time.time()
        await eventually(lambda: len(tries) >= 2)
        for _ in ("exact", "estimated"):
            asked = time.time()
            oldest = max(one.oldest for one in await Administration.of(app.connection()).queues())
            assert asked - after - CLOCKS <= oldest + delay <= time.time() - before + CLOCKS
            Administration.of(app.connection()).allow_estimates()
