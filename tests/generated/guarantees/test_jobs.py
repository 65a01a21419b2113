"""Promises about jobs: cancellation, records and sets."""

import asyncio

import pytest

from streamfw.jobs import JobFailed
from tests.helpers import PATIENCE

from .cell import CELLS, MORTAL, cells, plan_of
from .forms import SHORT
from .service import BEAT, Service

WITH_IDS = [name for name in CELLS if "wal" not in name]  # a change has no publisher that could ask for it


@pytest.fixture
async def client(cell):
    service = Service(plan_of(cell.name, cell.site, groups=(), jobs=True), None)
    async with service.app.running():
        yield service


async def publish(cell, client, item, **options):
    return await client.app.publish(cell.site.name, item, key=getattr(item, "key", "key"), **options)


async def until_states(cell, client, wanted):
    seen = {}

    async def reached():
        seen.update({id: (job := await client.jobs.get(id)) and job.state for id in wanted})
        return seen == wanted

    try:
        await cell.until("the records have their states", reached, tick=0.1)
    finally:
        assert seen == wanted


@cells("sqlite_lease-key", WITH_IDS)
async def test_a_cancellation_reaches_a_running_handler(cell, client):
    """The handler counts its own sleeps, so load stretches the two seconds."""
    await cell.start(jobs=True)
    running, waiting, last = cell.item("key", "beat"), cell.item("key"), cell.item("key")
    first = await publish(cell, client, running)
    await until_states(cell, client, {first: "running"})
    changes = client.jobs.watch(first)
    assert (await anext(changes)).state == "running"
    second, third = [await publish(cell, client, item) for item in (waiting, last)]
    assert await client.jobs.cancel(second) and await client.jobs.cancel(first)
    before = len(cell.ledger.of("beat"))
    assert [job.state async for job in changes][-1] == "cancelled"
    await cell.until_ended(running)
    assert (len(cell.ledger.of("beat")) - before) * BEAT <= 2.0
    await until_states(cell, client, {first: "cancelled", second: "cancelled", third: "done"})
    await cell.fence()
    assert (len(cell.begins(running)), cell.begins(waiting)) == (1, [])
    assert not await client.jobs.cancel(third)


@pytest.mark.slow
@cells("postgres_lease-none rabbit_classic-none", WITH_IDS)
async def test_a_record_ends_right(cell, client):
    await cell.start(jobs=True, attempts=2, workers=4)
    ends = {
        "pass": "done",
        "fail pass": "done",
        "fail": "dead",
        "reject": "dead",
        "drop": "dropped",
        "wait": "retrying",
    }
    items = {act: cell.item(f"key{place}", act) for place, act in enumerate(ends)}
    ids = {act: await publish(cell, client, item) for act, item in items.items()}
    undecodable, late = await publish(cell, client, b"{"), await publish(cell, client, cell.item("key"), expires=1e-6)
    await until_states(cell, client, {ids[act]: ends[act] for act in ends} | {undecodable: "dead", late: "expired"})
    assert await client.jobs.result(ids["fail pass"], int) == items["fail pass"].number
    with pytest.raises(JobFailed, match="out of tea") as failure:
        await client.jobs.result(ids["fail"], int)
    assert failure.value.job.attempt == 2
    assert await client.jobs.get("unknown") is None


@cells("stored_redis-none", WITH_IDS)
async def test_the_message_of_a_set_comes_once(cell, client):
    """The process is killed while the last member runs, if the messages outlive it."""
    options = {"jobs": True, "attempts": 9, "workers": 4, "static": True}
    victim = await cell.start(**options, **({"lease": SHORT} if cell.name in MORTAL else {}))
    items = [cell.item(f"key{place}", act) for place, act in enumerate(("pass", "reject", "drop", "hold"))]

    async def publish_all():
        return await client.jobs.publish_all(
            cell.site.name, [*items, b"{"], then=client.then, value=7, unique_key="one", key_of=repr
        )

    id = await publish_all()
    await until_states(cell, client, {f"{id}.0": "done", f"{id}.1": "dead", f"{id}.2": "dropped", f"{id}.3": "running"})
    assert not cell.ledger.of("merged")
    if cell.name in MORTAL:
        await cell.kill(victim)
        await cell.start(**options)
    changes = client.jobs.watch(id, timeout=PATIENCE)
    assert (await anext(changes)).state == "running"
    cell.open_gate()
    assert [job.state async for job in changes][-1] == "done"
    await until_states(cell, client, {id: "done", f"{id}.3": "done", f"{id}.4": "dead", f"{id}.then": "done"})
    assert await publish_all() == id
    await asyncio.gather(cell.fence(), cell.stay_quiet())
    done, failed = [f"{id}.0", f"{id}.3"], [f"{id}.1", f"{id}.2", f"{id}.4"]
    assert [(entry.count, entry.text) for entry in cell.ledger.of("merged")] == [(7, f"{done} {failed}")]
    passed, rejected, dropped = (len(cell.begins(item)) for item in items[:3])
    assert (passed, dropped) == (1, 1)
    assert rejected in ((1, 2) if "_own" in cell.form else (1,))  # jobs/recorder.py: its row may outlast the kill
