"""A graceful end repeats no change that it can finish."""

import asyncio
import os
import signal
import threading

import pytest

from streamfw import subscriber
from streamfw_postgres import Wal
from tests.helpers import eventually, pumps_of

from .kit import Order, app_of
from .mirrors import SLOTS, caught_up, newest

pytestmark = pytest.mark.slow


@newest
async def test_a_drain_finishes_the_transaction_that_has_begun(server, sql):
    seen = []

    @subscriber(Wal("orders"), ordered_by="partition", prefetch=2)
    async def handle(order: Order) -> None:
        seen.append(order.id)
        if order.id == 5:
            await eventually(lambda: pump.source.readers[0].distribution.positions.end == 20)
            arrived.set()
            await eventually(lambda: pump.state == "draining")

    arrived = asyncio.Event()
    async with app_of(server, handle).running() as app:
        (pump,) = pumps_of(app)
        for first in (1, 11):
            await sql.execute("insert into orders select g, 'tea' from generate_series($1::int, $1 + 9) g", first)
        await arrived.wait()
    assert seen == [*range(1, 11)]
    async with app_of(server, handle).running():
        await caught_up(sql)
    assert seen == [*range(1, 21)]


@newest
async def test_a_stop_waits_until_a_slow_server_has_the_position(server, sql, monkeypatch):
    monkeypatch.setattr("streamfw_postgres.wal.stream._CLOSE_TIMEOUT", 60.0)
    handled = asyncio.Event()

    @subscriber(Wal("orders"))
    async def handle(order: Order) -> None:
        await eventually(lambda: not pumps_of(app)[0].source.readers[0].distribution.positions.is_in_transaction)
        os.kill(sender, signal.SIGSTOP)
        threading.Timer(0.5, os.kill, [sender, signal.SIGCONT]).start()
        handled.set()

    async with app_of(server, handle).running() as app:
        await caught_up(sql)
        sender = await sql.fetchval(f"select active_pid from {SLOTS}")
        before = await sql.fetchval("insert into orders values (1, 'tea') returning pg_current_wal_insert_lsn()")
        await handled.wait()
    assert await sql.fetchval(f"select confirmed_flush_lsn > $1 and not active from {SLOTS}", before)
