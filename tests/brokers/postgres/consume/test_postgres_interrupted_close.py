"""A source that cannot close in time leaves nothing behind for its successor to wait for, as after a pause."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from streamfw import Limit
from streamfw.engine.limits.limiter import Limiter
from streamfw.errors import BrokerUnavailable
from streamfw_postgres import Queue
from tests.brokers.postgres.postgres_kit import bodies, fetch, kit
from tests.helpers import eventually


@pytest.fixture
async def on(database, migrated):
    async with kit(database, poll=0.1, lease=600) as made:
        yield made


async def _limited(on, form="lease"):
    return await on.open("q", permits=Limiter([Limit(1)]), source=Queue("q", form=form))


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("form", "step"),
    [("lease", "_stop_tasks"), ("lease", "_release_all"), ("rowlock", "_release_all"), ("advisory", "_release_all")],
)
async def test_a_cancelled_close_frees_permits_and_locks(on, form, step, monkeypatch):
    first = await _limited(on, form)
    await on.publish("q", b"1")
    assert bodies(await fetch(first)) == [b"1"]
    original = getattr(first, step)

    async def interrupted():
        closing.cancel()
        await asyncio.sleep(0)
        await original()

    monkeypatch.setattr(first, step, interrupted)
    closing = asyncio.create_task(first.close())
    with pytest.raises(asyncio.CancelledError):
        await closing

    second = await _limited(on, form)
    await eventually(lambda: second.health().state != "standby")
    if form != "lease":
        assert bodies(await fetch(second)) == [b"1"]


async def test_a_member_that_closed_during_an_outage_leaves_after_it(on, monkeypatch):
    first = await _limited(on)
    await eventually(lambda: first.health().state != "standby")

    async def away(*_):
        raise BrokerUnavailable("away")

    with monkeypatch.context() as patch:
        patch.setattr(on.connection.upkeep, "remove_member", away)
        await first.close()
        second = await _limited(on)
        await eventually(lambda: second.reader._shards.row.token)
    await eventually(lambda: second.health().state != "standby")


async def test_a_cancelled_close_does_not_wait_for_a_silent_server(on, monkeypatch, caplog):
    source = await _limited(on)

    async def interrupted():
        closing.cancel()
        await asyncio.sleep(0)

    monkeypatch.setattr("streamfw.brokerkit.leases.source.CLOSE_TIMEOUT_SECONDS", 0.2)
    monkeypatch.setattr(source, "_release_all", interrupted)
    monkeypatch.setattr(source, "_disconnect", asyncio.Event().wait)
    closing = asyncio.create_task(source.close())
    await eventually(closing.done)
    assert "disconnecting had no answer within 0.2 s" in caplog.text


async def test_a_cancellation_inside_the_disconnect_leaves_no_lock(on, monkeypatch):
    source = await on.open("q", source=Queue("q", form="advisory"))
    await on.publish("q", b"1")
    await fetch(source)
    disconnect = source._disconnect

    async def interrupted():
        closing.cancel()
        await asyncio.sleep(0)
        await disconnect()

    monkeypatch.setattr(source, "_release_all", AsyncMock(side_effect=BrokerUnavailable("away")))
    monkeypatch.setattr(source, "_disconnect", interrupted)
    closing = asyncio.create_task(source.close())
    await asyncio.wait([closing])
    assert bodies(await fetch(await on.open("q", source=Queue("q", form="advisory")))) == [b"1"]


async def test_a_cancelled_close_ends_the_writer_of_attempts(on, monkeypatch):
    source = await on.open("q")
    await on.publish("q", b"1")
    (delivery,) = await fetch(source)
    monkeypatch.setattr(source._table, "store_attempts", lambda _: asyncio.Event().wait())
    before = asyncio.all_tasks()
    source.note_attempt(delivery)
    (writer,) = asyncio.all_tasks() - before
    closing = asyncio.create_task(source.close())
    await asyncio.sleep(0)
    closing.cancel()
    await asyncio.wait([closing])
    assert writer.done()
