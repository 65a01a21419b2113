"""A reader gives its slot back, however its end comes about."""

import asyncio
from contextlib import suppress

import pytest

from streamfw import subscriber
from streamfw.errors import BrokerUnavailable
from streamfw_postgres import Wal
from streamfw_postgres.wal.reader import LogReader
from tests.helpers import eventually

from .kit import Order, app_of

pytestmark = pytest.mark.slow


@pytest.mark.sampled
async def test_a_reader_that_is_stopped_while_it_cleans_up_after_an_error_closes_its_stream(server, sql, monkeypatch):
    """An open stream answers the server for ever, so no other process would get the slot."""
    cleans_up, streams = asyncio.Event(), []

    async def fail(reader):
        streams.append(reader._stream)
        raise BrokerUnavailable("the first reason to end")

    async def end_slowly(reader):
        task = reader._task
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        cleans_up.set()
        while not task.cancelling():
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(0.01)

    @subscriber(Wal("orders"))
    async def follow(order: Order) -> None:
        pass

    monkeypatch.setattr(LogReader, "_keep_lock", fail)
    monkeypatch.setattr(LogReader, "_monitor_slot", end_slowly)
    async with app_of(server, follow).running():
        await eventually(cleans_up.is_set)
    (stream,) = streams
    assert "was closed" in str(stream.error)
    slots = "select not bool_or(active) from pg_replication_slots where database = current_database()"
    await eventually(lambda: sql.fetchval(slots))
