"""Processes share the permits of a limit."""

import asyncio
import time
from collections.abc import AsyncIterator
from typing import cast

import pytest

from streamfw import App, Limit, subscriber
from streamfw.broker import Subscription
from streamfw.engine.limits.limiter import Limiter
from streamfw.vocabulary.queue_table import Form
from streamfw_postgres import PostgresBroker, Queue
from streamfw_postgres.consume.reader import QueueSource
from tests.brokers.postgres.postgres_kit import Handing, Kit, abandon, bodies, fetch, kit
from tests.helpers import BEFORE_TIMERS, eventually
from tests.services.postgres import Postgres

pytestmark = pytest.mark.usefixtures("migrated")


@pytest.fixture
async def on(database: Postgres) -> AsyncIterator[Kit]:
    async with kit(database, poll=0.1) as made:
        yield made


async def _limited(on: Kit, *limits: Limit, form: Form = "lease") -> tuple[QueueSource, Limiter]:
    limiter = Limiter(limits)
    subscription = Subscription("q", "g", permits=limiter, source=Queue("q", form=form), workers=4)
    return cast(QueueSource, await on.connection.open(subscription)), limiter


def _counts(*limiters: Limiter) -> list[int]:
    return [limiter._gates[0].count for limiter in limiters]


@pytest.mark.parametrize("form", ["lease", "rowlock"])
async def test_permits_are_shared_and_never_too_many(on: Kit, form: Form) -> None:
    first, one = await _limited(on, Limit(5), form=form)
    await eventually(lambda: _counts(one) == [5])
    assert all([await one.acquire() for _ in range(5)])
    _, two = await _limited(on, Limit(5), form=form)
    await eventually(lambda: _counts(one)[0] < 5)
    fair = _counts(one)[0]
    await asyncio.sleep(0.3)
    assert fair in (2, 3) and _counts(two) == [0], "all permits are in use"
    one.release()
    await eventually(lambda: _counts(two) == [1])
    for _ in range(4):
        one.release()
    await eventually(lambda: _counts(two) == [5 - fair])
    await first.close()
    await eventually(lambda: _counts(two) == [5])


async def test_those_without_a_permit_stand_by(on: Kit) -> None:
    (first, one), (second, two) = await _limited(on, Limit(1)), await _limited(on, Limit(1))
    await eventually(lambda: sorted(_counts(one, two)) == [0, 1])
    idle, other = (first, two) if _counts(one) == [0] else (second, one)
    assert "standing by" in idle.health().detail
    rest = two if other is one else one
    busy = second if idle is first else first
    await abandon(busy)
    await busy.reader._shards._tasks.close()  # type: ignore[union-attr]

    async def taken_over() -> bool:
        # Repeated, because the server may still finish a renewal that the dead member had sent.
        await on.sql.execute(
            "update streamfw.member set until = '-infinity' where token = $1", busy.reader._shards.row.token
        )
        idle.wake(rescan=True)
        return _counts(rest) == [1]

    await eventually(taken_over, BEFORE_TIMERS)  # before the lease would end by itself


@pytest.mark.parametrize("form", ["lease", "rowlock"])
async def test_who_has_no_permit_any_more_gives_back_what_has_not_begun(on: Kit, form: Form) -> None:
    first, one = await _limited(on, Limit(1), form=form)
    await eventually(lambda: _counts(one) == [1])
    first.subscription.pump = pump = Handing()
    await on.publish("q", b"1", b"2")
    pump.waiting += await fetch(first)
    second, two = await _limited(on, Limit(1), form=form)
    await on.sql.execute("update streamfw.member set since = now() + interval '1 h' where permits = 1")
    first.wake(rescan=True)
    second.wake(rescan=True)
    await eventually(lambda: _counts(two) == [1])
    assert sorted(bodies(await asyncio.wait_for(fetch(second), BEFORE_TIMERS))) == [b"1", b"2"]


async def test_several_limits_are_shared_in_proportion(on: Kit) -> None:
    _, one = await _limited(on, Limit(4), Limit(100, per=1.0))
    _, two = await _limited(on, Limit(4), Limit(100, per=1.0))
    await eventually(lambda: _counts(one, two) == [2, 2])
    assert [gate.count for gate in one._gates] == [2, 50]


@pytest.mark.slow
async def test_a_rate_over_several_apps(database: Postgres) -> None:
    begun: list[float] = []

    @subscriber("calls", workers=10, limit=Limit(10, per=0.5))
    async def call(number: int) -> None:
        begun.append(time.monotonic())

    apps = [
        App(call, name="default", broker=PostgresBroker(database.dsn, auto_migrate=True, poll=0.1)) for _ in range(3)
    ]
    async with apps[0].running(), apps[1].running():
        await apps[0].publish_many("calls", range(60))
        await eventually(lambda: len(begun) >= 20)
        async with apps[2].running():
            await eventually(lambda: len(begun) == 60)
    # Each process counts from when its own handlers began, so the loop's delays show.
    assert all(later - earlier >= 0.45 for earlier, later in zip(begun, begun[10:], strict=False))
