"""Waking up: in process, by NOTIFY, by the poll; what an idle and a busy subscriber send."""

import asyncio
import time
from collections.abc import AsyncIterator, Sequence

import pytest

from streamfw.broker import Delivery, Settlement
from streamfw.outcome import ACK, RELEASE, Retry
from streamfw_postgres.consume.reader import QueueSource
from streamfw_postgres.publish.notifications import WakeRegistry, channel_of
from tests.brokers.postgres.postgres_kit import BIG, Kit, ack, bodies, fetch, kit, outgoing, sent_by, settle
from tests.helpers import BEFORE_TIMERS, eventually
from tests.services.postgres import Postgres

pytestmark = pytest.mark.usefixtures("migrated")

SILENT = "insert into streamfw.message (consumer, message_id, body) select id, '', 'x' from streamfw.consumer"


@pytest.fixture
async def on(database: Postgres) -> AsyncIterator[Kit]:
    async with kit(database, poll=30) as made:  # nothing below may wait for the poll
        yield made


async def _waiting(source: QueueSource) -> asyncio.Task[Sequence[Delivery]]:
    """A fetch that has found nothing and waits."""
    pending = asyncio.create_task(source.fetch(10, BIG))
    await eventually(lambda: not source._timing.wants_claim and bool(source._wakeup._waiters))
    return pending


async def test_a_publish_in_the_process_wakes_at_once(on: Kit) -> None:
    source = await on.open("q")
    pending = await _waiting(source)
    await on.publish("q", b"1")
    assert len(await asyncio.wait_for(pending, BEFORE_TIMERS)) == 1


async def test_also_by_another_connection_of_the_process(on: Kit, database: Postgres) -> None:
    async with kit(database, poll=30) as other:
        assert on.connection._wakeups.wakes is other.connection._wakeups.wakes
        source = await on.open("q")
        pending = await _waiting(source)
        await other.publish("q", b"1")
        assert len(await asyncio.wait_for(pending, BEFORE_TIMERS)) == 1


@pytest.mark.sampled
@pytest.mark.parametrize("name", ["q", "ü" * 1000, "x" * 2600, "#=,"])
async def test_a_notification_wakes_from_another_process(on: Kit, database: Postgres, name: str) -> None:
    async with kit(database, poll=30) as other:
        other.connection._wakeups.wakes = WakeRegistry()  # as in another process
        source = await on.open(name)
        assert on.connection._wakeups.listener is not None
        await on.connection._wakeups.listener.listening.wait()
        pending = await _waiting(source)
        await other.publish(name, b"1")
        assert len(await asyncio.wait_for(pending, BEFORE_TIMERS)) == 1
        await ack(source, await pending)
        pending = await _waiting(source)
        await other.publish(name, b"2", delay=0.2)
        assert len(await asyncio.wait_for(pending, BEFORE_TIMERS)) == 1


@pytest.mark.parametrize("form", ["lease", "rowlock"])
async def test_what_one_process_releases_wakes_the_others(database: Postgres, form: str) -> None:
    """Its workers are slow, and it lets others have what it will not begin soon; the rest stays its own."""
    async with kit(database, form=form, poll=30) as slow, kit(database, form=form, poll=30) as other:
        slow.connection._wakeups.wakes = WakeRegistry()  # as in another process
        taker, source = await slow.open("q"), await other.open("q")
        assert other.connection._wakeups.listener is not None
        await other.connection._wakeups.listener.listening.wait()
        await slow.publish("q", b"1", b"2", b"3")
        taken = await fetch(taker)
        pending = await _waiting(source)
        assert not await settle(taker, *[(delivery, RELEASE) for delivery in taken[1:]])
        assert bodies(await asyncio.wait_for(pending, BEFORE_TIMERS)) == [b"2", b"3"]
        assert not taken[0].lost


async def test_what_nobody_here_notified_wakes_everybody(on: Kit) -> None:
    source = await on.open("q")
    assert on.connection._wakeups.listener is not None
    await on.connection._wakeups.listener.listening.wait()
    pending = await _waiting(source)
    await on.sql.execute(SILENT)
    await on.sql.execute("select pg_notify($1, '')", channel_of("streamfw"))
    assert len(await asyncio.wait_for(pending, BEFORE_TIMERS)) == 1


async def test_notifications_are_bundled_and_the_last_one_is_kept(on: Kit, database: Postgres) -> None:
    async with kit(database) as other:
        other.connection._wakeups.wakes = WakeRegistry()
        heard: list[str] = []
        await on.sql.add_listener(channel_of("streamfw"), lambda *args: heard.append(str(args[3])))
        for n in range(50):
            await other.publish("q", str(n).encode())
        last = heard[:]
        await eventually(lambda: not other.connection._wakeups._notifier._is_sending)
        assert heard[0] == "n=q"
        assert len(last) <= len(heard) < 50


async def test_a_subscriber_works_by_the_poll_alone(database: Postgres) -> None:
    async with kit(database, poll=0.1) as on:
        source = await on.open("q")
        pending = await _waiting(source)
        await on.sql.execute(SILENT)
        assert len(await asyncio.wait_for(pending, BEFORE_TIMERS)) == 1


async def test_a_delay_ends_by_its_own_timer_never_early(on: Kit) -> None:
    source = await on.open("q")
    pending = await _waiting(source)
    began = time.monotonic()
    await on.publish("q", b"1", delay=0.3)
    got = await asyncio.wait_for(pending, BEFORE_TIMERS)
    assert time.monotonic() - began >= 0.3
    began = time.monotonic()
    await settle(source, (got[0], Retry(0.3)))
    assert len(await asyncio.wait_for(source.fetch(10, BIG), BEFORE_TIMERS)) == 1
    assert time.monotonic() - began >= 0.3


async def test_many_due_at_once_all_come(on: Kit) -> None:
    source = await on.open("q")
    await on.connection.publish([outgoing("q", delay=0.05) for _ in range(2500)])
    got = 0
    while got < 2500:
        batch = await asyncio.wait_for(fetch(source, 1000), BEFORE_TIMERS)
        got += len(batch)
        await ack(source, batch)
    assert await on.count() == 0


@pytest.mark.long
async def test_an_idle_subscriber_sends_at_most_one_statement_a_second(database: Postgres) -> None:
    async with kit(database, lease=3600) as on:
        polls = on.connection.poller._connection

        async def only_polls() -> bool:
            """False during the start, and when a busy server has made the source look by itself."""
            before, polled, began = on.connection.sent, polls.statements, time.monotonic()
            await _sent(on, before + 3)
            return on.connection.sent - before == polls.statements - polled <= time.monotonic() - began + 1

        for order in (None, "key"):
            source = await on.open(f"q {order}", ordered_by=order)
            pending = await _waiting(source)
            await eventually(only_polls, 60)
            await source.stop()
            await pending
            await source.close()


async def _sent(on: Kit, statements: int) -> None:
    await eventually(lambda: on.connection.sent >= statements, BEFORE_TIMERS)


async def test_a_full_subscriber_sends_at_most_2_2_statements_per_100_messages(on: Kit) -> None:
    source = await on.open("q")
    for _ in range(4):
        await on.connection.publish([outgoing("q") for _ in range(1000)])
    before, got = sent_by(source), 0
    while got < 4000:
        batch = await source.fetch(100, BIG)
        got += len(batch)
        await source.settle([Settlement(d, ACK) for d in batch])
    assert sent_by(source) - before <= 4000 / 100 * 2.2


async def test_a_listener_that_went_deaf_is_replaced_and_wakes_everybody(
    on: Kit, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("streamfw_postgres.publish.notifications.LISTENER_CHECK_INTERVAL", 0.05)
    source = await on.open("q")
    listener = on.connection._wakeups.listener
    assert listener is not None
    await listener.listening.wait()
    pid = listener._connection.pid
    await listener._connection.fetch("unlisten *")
    pending = await _waiting(source)
    await on.sql.execute("select streamfw.publish('q', 'x')")
    assert bodies(await asyncio.wait_for(pending, BEFORE_TIMERS)) == [b"x"]
    assert listener._connection.pid != pid
