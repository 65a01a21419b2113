"""Ordered subscriptions: each key belongs to one process, which others succeed, and nobody overtakes."""

import asyncio
import math
import random
from collections.abc import AsyncIterator
from typing import Any, cast

import pytest

from streamfw.broker import Delivery
from streamfw.errors import LeaseLost
from streamfw.outcome import ACK, RELEASE, Retry
from streamfw_postgres import PostgresBroker, Queue
from streamfw_postgres.consume.reader import QueueSource
from streamfw_postgres.consume.shards import ShardMembership
from streamfw_postgres.schema.shards import ALL_SHARDS
from tests.brokers.postgres.postgres_kit import (
    Handing,
    Kit,
    RecordingPump,
    abandon,
    ack,
    bodies,
    fetch,
    kit,
    outgoing,
    settle,
)
from tests.helpers import BEFORE_TIMERS, PATIENCE, eventually
from tests.services.postgres import Postgres

pytestmark = pytest.mark.usefixtures("migrated")

KEYS = [f"key-{n}" for n in range(40)]


@pytest.fixture
async def on(database: Postgres) -> AsyncIterator[Kit]:
    async with kit(database, poll=0.1) as made:
        yield made


async def _ordered(on: Kit, **options: Any) -> QueueSource:
    source = await on.open("q", ordered_by="key", **{"workers": 4, **options})
    await eventually(lambda: _shards(source).row.token)
    return source


def _shards(source: QueueSource) -> ShardMembership:
    return cast(ShardMembership, source.reader._shards)


async def _publish(on: Kit, *bodies: bytes) -> None:
    assert await on.connection.publish([outgoing("q", body, key=body[:1].decode()) for body in bodies]) == ()


async def _renewals_end(on: Kit) -> None:
    """Wait for a renewal that a stopped member has sent already, because it would revive the member."""
    await on.connection.upkeep.connection.fetch("select 1")


async def _time_passes(on: Kit) -> None:
    """End all members."""
    await _renewals_end(on)
    await on.sql.execute("update streamfw.member set until = '-infinity'")


async def _taken_over(on: Kit) -> None:
    """A process with an older release has taken over."""
    await on.sql.execute("update streamfw.consumer set owner_token = 5, owner_until = now() + interval '1 h'")


def test_an_ordered_subscription_retries_in_place() -> None:
    from streamfw.broker import Subscription

    broker = PostgresBroker("postgres://localhost/x")
    capabilities = broker.capabilities_of(Subscription("q", ordered_by="key"))
    assert (capabilities.retry, capabilities.attempts) == (False, "durable")
    assert broker.capabilities_of(Subscription("q")).retry


async def test_the_lane_is_the_key(on: Kit) -> None:
    source = await _ordered(on)
    await _publish(on, b"a1", b"b1")
    await on.publish("q", b"none")
    assert [d.lane for d in await fetch(source)] == ["a", "b", None]


async def test_a_successor_goes_on_counting_the_attempts(on: Kit) -> None:
    first = await _ordered(on)
    await _publish(on, b"a1")
    (retried,) = await fetch(first)
    for retried.attempt in (2, 3):
        first.note_attempt(retried)
    await eventually(lambda: on.sql.fetchval("select attempt = 3 from streamfw.message"))
    await first.close()  # the third attempt had not begun
    (again,) = await fetch(await _ordered(on))
    assert again.attempt == 3


# ------------------------------------------------------------------ sharing


async def _send_all(on: Kit, *numbers: int) -> None:
    messages = [outgoing("q", f"{key} {n}".encode(), key=key) for n in numbers for key in KEYS]
    assert await on.connection.publish(messages) == ()


def _claimable(*sources: QueueSource) -> list[int]:
    return [_shards(source).claimable.bit_count() for source in sources]


async def test_members_share_the_keys_evenly(on: Kit) -> None:
    sources = [await _ordered(on) for _ in range(3)]
    await eventually(lambda: _claimable(*sources) == [20, 20, 20])
    together = 0
    for source in sources:
        assert not together & _shards(source).claimable
        together |= _shards(source).claimable
    assert together == ALL_SHARDS
    await sources.pop().close()
    await eventually(lambda: _claimable(*sources) == [30, 30])
    await abandon(sources.pop())
    assert _claimable(*sources) == [30]
    await _renewals_end(on)
    await on.sql.execute(
        "update streamfw.member set until = '-infinity' where token <> $1", _shards(sources[0]).row.token
    )
    _shards(sources[0]).renew_soon()
    await eventually(lambda: _claimable(*sources) == [60])


@pytest.mark.slow
async def test_a_member_that_never_heard_of_its_row_removes_it(on: Kit) -> None:
    for _ in range(20):
        source = await on.open("q", ordered_by="key")
        await asyncio.sleep(random.uniform(0, 0.003))
        await source.close()
        assert await on.sql.fetchval("select count(*) from streamfw.member") == 0


async def test_more_members_than_shards(on: Kit) -> None:
    row = "select mine, fair, again from streamfw.share_keys(1, $1, 30, 0, null, 0)"
    await on.sql.execute("select streamfw.register_group('q', 'g')")
    got = [tuple(r) for token in range(1, 62) for r in await on.sql.fetch(row, token)]
    assert got[0][:2] == (ALL_SHARDS, 60)
    assert got[-1][:2] == (0, 0)
    (kept,) = await on.sql.fetch("select mine, fair from streamfw.share_keys(1, 1, 30, 1, null, 0)")
    assert tuple(kept) == (1, 1)


async def test_a_new_member_gets_messages_that_have_not_begun(on: Kit) -> None:
    pump = Handing()
    first = await _ordered(on, pump=pump)
    await _send_all(on, 1, 2)
    pump.waiting += await fetch(first)
    running = pump.waiting.pop(0)
    second = await _ordered(on)
    # The shard of the running message may be among those that move later.
    await eventually(lambda: _claimable(first)[0] == 30 and _claimable(second)[0] >= 29)
    moved = await fetch(second)
    assert moved and len(moved) + len(pump.waiting) + 1 >= 2 * len(KEYS) - 1
    assert {d.key for d in moved}.isdisjoint([running.key, *(d.key for d in pump.waiting)])
    assert {d.attempt for d in moved} == {1}, "they had not begun"
    for key in {d.key for d in moved}:
        assert [d.body for d in moved if d.key == key] == [f"{key} {n}".encode() for n in (1, 2)]
    assert await ack(first, [running, *pump.waiting]) == ()
    assert await ack(second, moved) == ()
    if await on.count():  # the second message of the running one's key, which has moved now
        await ack(second, await asyncio.wait_for(fetch(second), BEFORE_TIMERS))
    assert await on.count() == 0


async def test_a_key_moves_when_its_running_messages_are_settled(on: Kit) -> None:
    first = await _ordered(on)  # its pump hands nothing back: all handlers run
    await _send_all(on, 1)
    running = await fetch(first)
    second = await _ordered(on)
    await eventually(lambda: _claimable(first) == [30])
    await _send_all(on, 2)
    await asyncio.sleep(0.2)
    theirs = {d.key for d in running}
    assert theirs == set(KEYS)
    early = asyncio.create_task(fetch(second))
    await asyncio.sleep(0.2)
    assert not early.done(), "all keys still have a message in work"
    assert await ack(first, running) == ()
    got = bodies(await asyncio.wait_for(early, BEFORE_TIMERS)) + bodies(await fetch(first))
    assert sorted(got) == sorted(f"{key} 2".encode() for key in KEYS)


async def test_shards_stay_if_the_new_member_leaves_again(on: Kit) -> None:
    first = await _ordered(on)
    await _send_all(on, 1)
    running = await fetch(first)
    second = await _ordered(on)
    await eventually(lambda: _claimable(first) == [30])
    await second.close()
    await eventually(lambda: _claimable(first) == [60])
    assert await ack(first, running) == ()


@pytest.mark.parametrize("step", ["_read_shards_of_rows", "release_unstarted"])
async def test_a_member_renews_its_share_while_a_handover_gets_no_answer(on: Kit, monkeypatch, step: str) -> None:
    """A handover uses the sessions of claims, whose time limits may be longer than the lease."""
    first = await _ordered(on)
    shards = _shards(first)
    await _send_all(on, 1)
    running = await fetch(first)
    asked, answered = asyncio.Event(), asyncio.Event()
    owner = first.reader if step == "release_unstarted" else shards
    original = getattr(owner, step)

    async def late(*arguments):
        asked.set()
        await answered.wait()
        return await original(*arguments)

    monkeypatch.setattr(owner, step, late)
    second = await _ordered(on)
    await eventually(asked.is_set)
    valid_until = shards.valid_until
    shards.renew_soon()
    await eventually(lambda: valid_until < shards.valid_until < math.inf)
    answered.set()
    assert await ack(first, running) == ()
    await eventually(lambda: _claimable(first, second) == [30, 30])


async def test_a_member_does_not_walk_over_the_messages_of_others(on: Kit) -> None:
    first = await _ordered(on)
    await _publish(on, b"a1")
    (running,) = await fetch(first)
    second = await _ordered(on)
    await eventually(lambda: _claimable(first) == [30])
    waiting = asyncio.create_task(fetch(second))
    await on.sql.execute(
        "insert into streamfw.message (consumer, key, message_id, body) "
        "select 1, 'a', g, 'x' from generate_series(1, 20000) g"
    )
    newest = await on.sql.fetchval("select max(id) from streamfw.message")
    second.wake(1e-6)  # a tick, as after a slow poll
    await eventually(lambda: second.reader.cursors._current.get(0, 0) >= newest)
    assert not waiting.done()
    await first.reader._shards._tasks.close()  # type: ignore[union-attr]
    await ack(first, [running])
    waiting.cancel()


# ----------------------------------------------------------------- hot keys


async def _backlog(on: Kit, count: int) -> None:
    """A key with many messages, and others behind them."""
    await on.sql.execute(
        "insert into streamfw.message (consumer, key, message_id, body) "
        f"select 1, 'hot', g, convert_to(g::text, 'UTF8') from generate_series(1, {count}) g"
    )
    await _publish(on, b"a1", b"b1", b"c1")


async def test_others_do_not_wait_behind_a_long_backlog_of_one_key(on: Kit, monkeypatch) -> None:
    monkeypatch.setattr("streamfw_postgres.consume.keyed_claims._MAX_HOLD_OVERRUN_SECONDS", 600.0)
    source = await _ordered(on)
    await _backlog(on, 1000)
    hot = await fetch(source)
    assert {d.key for d in hot} == {"hot"} and len(hot) == 100
    others = await fetch(source)
    assert bodies(others) == [b"a1", b"b1", b"c1"]
    await _publish(on, b"a2", b"d1")
    assert bodies(await fetch(source)) == [b"a2", b"d1"]
    waiting = asyncio.create_task(fetch(source))
    assert await ack(source, hot[:70]) == ()
    await asyncio.sleep(0.2)
    assert not waiting.done(), "30 are left of the hot key"
    assert await ack(source, hot[70:]) == ()
    assert [int(body) for body in bodies(await asyncio.wait_for(waiting, BEFORE_TIMERS))] == list(range(101, 201))


async def test_a_key_that_is_not_hot_any_more_is_not_overtaken(on: Kit) -> None:
    """Another one still is, so claims still start behind what they have passed over."""
    source = await _ordered(on)
    for first in (1, 101):  # the second hundred is passed over
        await on.sql.execute(
            "insert into streamfw.message (consumer, key, message_id, body) "
            "select 1, 'hot' || g % 2, g, convert_to(g::text, 'UTF8') "
            f"from generate_series({first}, {first + 99}) g order by g"
        )
    got = await fetch(source, 120)
    for other in (b"a1", b"b1", b"c1", b"d1"):  # until the newest start counts
        await _publish(on, other)
        assert bodies(await fetch(source)) == [other]
        await asyncio.sleep(0.11)
    await on.sql.execute(
        "insert into streamfw.message (consumer, key, message_id, body) values (1, 'hot0', 'last', '999')"
    )
    assert await ack(source, [d for d in got if d.key == "hot0"]) == ()
    again = [int(d.body) for d in await asyncio.wait_for(fetch(source, 30), BEFORE_TIMERS) if d.key == "hot0"]
    assert again == list(range(122, 122 + 2 * len(again), 2))


async def test_what_comes_back_behind_a_hot_key_is_found(on: Kit) -> None:
    source = await _ordered(on)
    await _backlog(on, 100)
    hot = await fetch(source)
    others = await fetch(source)
    assert bodies(others) == [b"a1", b"b1", b"c1"]
    assert not await settle(source, (others[1], RELEASE))
    assert bodies(await asyncio.wait_for(fetch(source), BEFORE_TIMERS)) == [b"b1"]
    # A row that committed late, before everything that was taken since.
    await on.sql.execute(
        "insert into streamfw.message (id, consumer, key, message_id, body) overriding system value "
        "values (-5, 1, 'late', 'late', 'late')"
    )
    assert bodies(await asyncio.wait_for(fetch(source), BEFORE_TIMERS)) == [b"late"]
    await _publish(on, b"e1")
    source.reader.cursors.clear()  # as when the source gets more shards
    assert bodies(await asyncio.wait_for(fetch(source), BEFORE_TIMERS)) == [b"e1"]
    assert await ack(source, hot) == ()


# --------------------------------------------------------------- succession


async def test_another_takes_over_when_the_first_closes(on: Kit) -> None:
    first = await _ordered(on)
    await _publish(on, b"a1", b"a2", b"b1")
    got = await fetch(first, 2)
    second = await _ordered(on)
    await ack(first, got[:1])
    await first.close()
    rest: list[Delivery] = []
    while len(rest) < 2:
        rest += await asyncio.wait_for(fetch(second), BEFORE_TIMERS)
    assert bodies(rest) == [b"a2", b"b1"]
    assert [d.attempt for d in rest] == [1, 1]
    assert await ack(second, rest) == ()


async def test_a_successor_begins_with_what_the_dead_member_had(on: Kit) -> None:
    first = await _ordered(on)
    await _publish(on, b"a1", b"a2", b"a3")
    await fetch(first, 2)
    await abandon(first)
    await _time_passes(on)
    got = await fetch(await _ordered(on))
    assert bodies(got) == [b"a1", b"a2", b"a3"]
    assert [d.attempt for d in got] == [2, 2, 1]
    assert [r[0] for r in await on.rows("recovered")] == [1, 1, 0]


@pytest.mark.parametrize("outcome", [Retry(0), Retry(5), RELEASE], ids=repr)
async def test_a_former_member_settles_nothing_but_a_success(on: Kit, outcome: object) -> None:
    first = await _ordered(on, pump=RecordingPump())
    await _publish(on, b"a1")
    (old,) = await fetch(first)
    await _shards(first)._tasks.close()
    await _time_passes(on)
    await _ordered(on)
    # Before the successor has claimed anything: the membership alone fences.
    (error,) = await settle(first, (old, outcome))  # type: ignore[arg-type]
    assert isinstance(error, LeaseLost)
    assert await on.count() == 1
    assert not await ack(first, [old])
    assert await on.count() == 0


async def test_a_member_that_was_succeeded_marks_all_as_lost_and_its_pump_drops_it(on: Kit) -> None:
    pump = RecordingPump()
    first = await _ordered(on, pump=pump, source=Queue("q", lease=2))
    await _publish(on, b"a1", b"b1")
    old = await fetch(first)
    await _taken_over(on)
    await eventually(lambda: all(d.lost for d in old))
    assert pump.calls[:2] == ["hold", "drop"]
    assert not first.in_flight.rows
    waiting = asyncio.create_task(fetch(first))
    await asyncio.sleep(0.3)
    assert not waiting.done() and "standing by" in first.health().detail and first.health().ok
    await on.sql.execute("update streamfw.consumer set owner_until = '-infinity'")  # that process has ended
    assert bodies(await asyncio.wait_for(waiting, BEFORE_TIMERS)) == [b"a1", b"b1"]


async def test_a_process_with_an_older_release_stands_by(on: Kit) -> None:
    """Its statement to take over is the one of release 0.1."""
    await _ordered(on)
    take = (
        "update streamfw.consumer set owner_token = 7, owner_until = now() + interval '30 s' "
        "where id = 1 and owner_until < now() and owner_token <> 7"
    )
    assert await on.sql.execute(take) == "UPDATE 0"


@pytest.mark.slow
async def test_a_member_stays_one_while_nothing_is_fetched(on: Kit) -> None:
    first = await _ordered(on, source=Queue("q", lease=1))
    await _publish(on, b"a1")
    got = await fetch(first)
    until = await on.sql.fetchval("select until from streamfw.member")
    sql = "select until > $1::timestamptz + interval '2 s' from streamfw.member"
    await eventually(lambda: on.sql.fetchval(sql, until))
    assert not got[0].lost
    assert await ack(first, got) == ()


async def test_a_locked_row_is_waited_for_and_not_overtaken(on: Kit) -> None:
    """The former member's handler still holds its row in an open transaction."""
    first = await _ordered(on)
    await _publish(on, b"a1", b"a2")
    old = await fetch(first, 1)
    async with first.transaction(old):
        await _shards(first)._tasks.close()
        await _time_passes(on)
        successor = await _ordered(on)
        await _publish(on, b"b1")
        assert bodies(await fetch(successor, 1)) == [b"b1"]
        waiting = asyncio.create_task(fetch(successor))
        sent = successor.reader.group.claim_connection.statements
        await eventually(lambda: successor.reader.group.claim_connection.statements > sent + 4)
        assert not waiting.done()
    assert bodies(await asyncio.wait_for(waiting, PATIENCE)) == [b"a1", b"a2"]


async def test_own_transactions_hold_nothing_up(on: Kit) -> None:
    first = await _ordered(on)
    await _publish(on, b"a1", b"b1")
    held = await fetch(first, 1)
    await on.expire()  # an open transaction cannot be renewed
    async with first.transaction(held) as unit:
        got = await asyncio.wait_for(fetch(first), BEFORE_TIMERS)
        assert bodies(got) == [b"b1"]
        await unit.finish(ACK)
    await ack(first, got)
    assert await on.count() == 0


async def test_rows_of_a_claim_whose_answer_was_lost_come_next(on: Kit) -> None:
    first = await _ordered(on)
    await _publish(on, b"a1", b"a2", b"a3")
    got = await fetch(first, 1)
    lost = await fetch(first, 1)
    first.in_flight.remove([d.id for d in lost])  # the answer never came: nobody here knows of it
    first.reader.cursors.clear()
    assert bodies(await fetch(first, 1)) == [b"a2"]
    assert await ack(first, got) == ()


async def test_a_claim_of_one_who_is_no_member_takes_nothing(on: Kit) -> None:
    first = await _ordered(on)
    await _publish(on, b"a1", b"a2")
    assert len(await fetch(first, 1)) == 1
    await on.sql.execute("delete from streamfw.member")
    assert (await first.claims.claim(10, 1000)).deliveries == []


async def test_a_member_does_not_end_during_a_claim(on: Kit) -> None:
    """A claim holds its member's row until it commits. Others skip it, and wait for nothing."""
    first, second = await _ordered(on), await _ordered(on)
    await first.reader._shards._tasks.close()  # type: ignore[union-attr]
    await second.reader._shards._tasks.close()  # type: ignore[union-attr]
    await _renewals_end(on)
    await on.sql.execute("delete from streamfw.member where token <> $1", _shards(first).row.token)
    await on.sql.execute("update streamfw.member set shards = $1", ALL_SHARDS)
    _shards(first)._shards.mask = ALL_SHARDS
    _shards(first)._shards.leaving.clear()
    await _publish(on, b"a1")
    claims = first.reader.claimer.keyed_claims._connection = on.connection.dedicated("one claim")
    await claims.fetch("begin")  # delays the commit of the claim
    assert bodies((await first.claims.claim(10, 1000)).deliveries) == [b"a1"]
    await second.reader.group.claim_connection.count("update streamfw.member set until = '-infinity'")
    share = "select mine from streamfw.share_keys(1, 77, 30, 0, null, 0)"
    assert await asyncio.wait_for(second.reader.group.claim_connection.value(share), BEFORE_TIMERS) == 0
    await claims.fetch("commit")
    assert await second.reader.group.claim_connection.value(share) == ALL_SHARDS


@pytest.mark.parametrize("ends_at_once", [False, True])
async def test_a_member_removes_the_row_that_it_gave_up_by_its_own_clock(database, ends_at_once):
    """The row lives on if the server got a renewal whose answer was lost."""
    async with kit(database, poll=0.1, lease=600) as on:
        source = await _ordered(on)
        _shards(source).lose_all()
        if not ends_at_once:
            await eventually(lambda: _claimable(source) == [60])
        await source.close()
        assert await on.sql.fetchval("select count(*) from streamfw.member") == 0
