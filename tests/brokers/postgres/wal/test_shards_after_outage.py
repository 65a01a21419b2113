"""One shard of a process has reconnected, and another one has not."""

import asyncio

import pytest

from streamfw import Limit, subscriber
from streamfw.errors import BrokerUnavailable
from streamfw_postgres import Wal
from tests.helpers import eventually, pumps_of

from .kit import Order, app_of
from .mirrors import caught_up, newest

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("migrated")]

INSERT = "insert into orders select generate_series(1, 10), 'tea'"


@newest
async def test_a_change_in_middleware_does_not_reach_its_handler(server, sql):
    inside, begun = set(), []
    gate = asyncio.Event()

    async def waiting(message, call_next):
        inside.add(message.message_id)
        try:
            await gate.wait()
            return await call_next(message)
        finally:
            inside.remove(message.message_id)

    @subscriber(Wal("orders", shards=2), limit=Limit(40), workers=10)
    async def handle(order: Order) -> None:
        begun.append(order.id)

    async with app_of(server, handle, middleware=[waiting]).running() as app:
        await sql.execute(INSERT)
        await eventually(lambda: len(inside) == 10)
        first, second = pumps_of(app)[0].source.feeds
        first.suspend()
        second.suspend()
        first.resume()
        gate.set()
        await eventually(lambda: not inside)
        early = list(begun)
        second.resume()
        await caught_up(sql)
    assert (early, sorted(begun)) == ([], [*range(1, 11)])


@newest
async def test_a_shard_that_cannot_reconnect_holds_back_no_other(server, sql, monkeypatch):
    finished = []
    gate = asyncio.Event()

    @subscriber(Wal("orders", shards=2), ordered_by="key", workers=1)
    async def handle(order: Order) -> None:
        await gate.wait()
        finished.append(order.id)

    async def refuse(*_):
        raise BrokerUnavailable("too many connections")

    async with app_of(server, handle).running() as app:
        source = pumps_of(app)[0].source
        well, ill = source.readers
        await sql.execute(INSERT)
        await eventually(
            lambda: well.distribution.positions.unsettled_count + ill.distribution.positions.unsettled_count == 10
        )
        of_well = well.distribution.positions.unsettled_count
        with monkeypatch.context() as outage:
            outage.setattr(ill._streams, "_replicate", refuse)
            source.feeds[1].suspend()  # as during an outage of the whole server
            await sql.execute("select pg_terminate_backend($1)", ill._streams.last_pid)
            gate.set()
            await eventually(lambda: not well.distribution.positions.unsettled_count)
            assert len(finished) == of_well
        await caught_up(sql)
    assert sorted(finished) == [*range(1, 11)]
