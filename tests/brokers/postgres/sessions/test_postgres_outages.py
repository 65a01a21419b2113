"""Outages, blocked event loops, foreign locks and our own deadlines are no failures of a message."""

import asyncio
import threading
import time
from collections import Counter
from collections.abc import AsyncIterator
from typing import Annotated, Any, Literal

import asyncpg
import pytest

from streamfw import App, Attempt, Backoff, subscriber
from streamfw.broker import Subscription
from streamfw.brokerkit.leases.term import term_of
from streamfw.errors import BrokerRefused, BrokerUnavailable, BuildError, SettleBlocked, Unavailable
from streamfw.outcome import Retry
from streamfw_postgres import PostgresBroker, Queue, Transaction
from streamfw_postgres.publish.notifications import ServerClock
from streamfw_postgres.sessions.database import Database
from tests.brokers.postgres.postgres_kit import Kit, ack, bodies, fetch, kit, settle
from tests.helpers import BEFORE_TIMERS, eventually, pumps_of
from tests.services.postgres import OwnPostgres, Postgres
from tests.services.proxy import Proxy

pytestmark = pytest.mark.usefixtures("migrated")

Form = Literal["lease", "rowlock"]
forms = pytest.mark.parametrize("form", ["lease", "rowlock"])
AT_ONCE = Backoff(first=0.01, factor=1, max=0.01)


@pytest.fixture
async def on(database: Postgres) -> AsyncIterator[Kit]:
    async with kit(database, poll=0.1) as made:
        yield made


# ------------------------------------------------------------------ transactions


@pytest.mark.slow
@pytest.mark.repetition
@pytest.mark.cases("repetition", options={})  # the ordered case has the same faults
@pytest.mark.parametrize(
    ("form", "options"), [("lease", {}), ("lease", {"ordered_by": "key"}), ("rowlock", {})], ids=repr
)
async def test_an_outage_counts_no_attempt_of_a_transactional_handler(
    own_postgres: OwnPostgres, form: Form, options: dict[str, Any]
) -> None:
    """Longer than the lease, and than three tries to open a transaction. With attempts=1, one wrong count would be a
    dead letter."""
    handled: Counter[int] = Counter()
    attempts: list[int] = []

    @subscriber("orders", transactional=True, attempts=1, workers=4, **options)
    async def handle(number: int, attempt: Annotated[int, Attempt], db: Transaction) -> None:
        await db.execute("select 1")
        await asyncio.sleep(0.05)
        handled[number] += 1
        attempts.append(attempt)

    broker = PostgresBroker(own_postgres.facts.dsn, auto_migrate=True, form=form, poll=0.1, lease=1.0)
    async with App(handle, name="default", brokers={"default": broker}).running() as app:
        await asyncio.gather(*(app.publish("orders", number, key=f"{number % 7}") for number in range(60)))
        await eventually(lambda: len(handled) >= 5)
        await asyncio.to_thread(own_postgres.stop)
        await eventually(lambda: not app.health().ok)
        await asyncio.sleep(3.0)  # the outage
        assert not app.health().ok
        await asyncio.to_thread(own_postgres.start)
        await eventually(lambda: len(handled) == 60, deadline=60)
        await eventually(lambda: app.health().ok)
        assert pumps_of(app)[0].counters.dead == 0
    assert attempts.count(1) >= 52, "only what was at work may have been counted"


def test_transactional_workers_are_compared_with_the_pool_at_build() -> None:
    def handler(name: str) -> Any:
        @subscriber(name, transactional=True, workers=6)
        async def handle(body: bytes) -> None: ...

        return handle

    broker = PostgresBroker("postgres://localhost/x", pool_size=10)
    with pytest.raises(ExceptionGroup) as caught:
        App(handler("a"), handler("b"), name="default", brokers={"default": broker}).build()
    (error,) = caught.value.exceptions
    assert isinstance(error, BuildError)
    assert "need 12 connections: set pool_size=12" in str(error)


# ------------------------------------------------------------------ leases and locks


async def test_a_row_that_could_not_be_renewed_keeps_its_own_end(on: Kit) -> None:
    source = await on.open("q", source=Queue("q", lease=10))
    await on.publish("q", b"1", b"2")
    one, two = await fetch(source)
    for delivery in (one, two):
        delivery.claim.until -= 5
    async with on.sql.transaction():
        await on.sql.fetch("select from streamfw.message where id = $1 for update", two.id)
        assert await source._renewer.renew() is False
    assert one.claim.until - two.claim.until > 4, "only what was renewed lasts longer"
    assert await source._renewer.renew() is True
    assert two.claim.until >= one.claim.until
    assert await ack(source, [one, two]) == ()


async def test_a_claim_whose_answer_is_late_is_given_back(on: Kit) -> None:
    source = await on.open("q", source=Queue("q", lease=1))
    await on.publish("q", b"1")
    async with on.sql.transaction():
        await on.sql.execute("lock table streamfw.message in access exclusive mode")
        pending = asyncio.create_task(fetch(source))
        await asyncio.sleep(term_of(1) + 0.2)
    (delivery,) = await asyncio.wait_for(pending, 5)
    assert delivery.attempt == 1, "the first claim is not counted"
    assert delivery.claim.until > time.monotonic()
    await ack(source, [delivery])


async def test_a_session_that_the_server_may_have_ended_begins_nothing(database: Postgres) -> None:
    """The process was suspended for longer than its session lasts, and has not heard of it yet."""
    async with kit(database, form="rowlock", poll=0.1) as on:
        source = await on.open("q", attempts=3)
        await on.publish("q", b"1", b"2")
        got = await fetch(source)
        for delivery in got:
            delivery.claim.until = time.monotonic() - 1
        source._check_leases()
        assert [delivery.lost for delivery in got] == [True, True]
        again = await asyncio.wait_for(fetch(source), BEFORE_TIMERS)
        assert bodies(again) == [b"1", b"2"]
        await ack(source, again)


@forms
async def test_a_handler_that_blocks_the_loop_for_longer_than_its_lease_is_done_once(
    database: Postgres, form: Form, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Somebody else has the row by the time the handler succeeds."""
    monkeypatch.setattr("streamfw_postgres.rowlock.source.MIN_IDLE_TIMEOUT", 1.0)
    runs = 0

    def steal() -> None:
        async def take() -> None:
            connection = await asyncpg.connect(database.dsn)
            free = "select id from streamfw.message where lease_until < now() for update skip locked"
            while not await connection.fetch(free):  # noqa: ASYNC110 - in a loop and a thread of its own
                await asyncio.sleep(0.05)
            await connection.execute(
                "update streamfw.message set token = 5, lease_until = now() + interval '1 h', attempt = attempt + 1"
            )
            await connection.close()

        asyncio.run(take())

    @subscriber("orders", attempts=3)
    async def handle(number: int) -> None:
        nonlocal runs
        runs += 1
        thief = threading.Thread(target=steal)
        thief.start()
        thief.join()  # blocks the loop until the lease, or the session, has ended

    broker = PostgresBroker(database.dsn, auto_migrate=True, form=form, lease=1.0, poll=0.1)
    async with App(handle, name="default", brokers={"default": broker}, watchdog=None).running() as app:
        await app.publish("orders", 1)
        connection = await database.connect()
        try:
            await eventually(lambda: runs == 1)

            async def is_over() -> bool:
                return not await connection.fetch("select from streamfw.message")

            await eventually(is_over)
        finally:
            await connection.close()
    assert runs == 1


async def test_a_row_that_somebody_has_locked_does_not_hold_up_the_others(on: Kit) -> None:
    source = await on.open("q", dead_letter="d")
    await on.publish("q", *[b"%d" % number for number in range(6)])
    got = await fetch(source)
    async with on.sql.transaction():
        await on.sql.fetch("select from streamfw.message where id = any($1) for update", [got[1].id, got[4].id])
        errors = await ack(source, got[:3])
        assert [(type(error), error.delivery) for error in errors] == [(SettleBlocked, got[1])]
        errors = await settle(source, (got[3], Retry(60)), (got[4], Retry(60)))
        assert [(type(error), error.delivery) for error in errors] == [(SettleBlocked, got[4])]
        # A wait for the known lock would fail the settlement.
        source.reader.group.settle_connection._call_settings = {"lock_timeout": "0"}
        assert [e.delivery for e in await ack(source, [got[1], got[5]])] == [got[1]]
        assert not got[1].lost
    assert not await ack(source, [got[1]])
    assert not await settle(source, (got[4], Retry(60)))
    assert await on.count() == 2


# ------------------------------------------------------------------ publishing


async def test_a_publish_that_was_given_up_is_not_sent_later(on: Kit) -> None:
    async with on.sql.transaction():
        await on.publish("q", b"first")
        await on.sql.execute("lock table streamfw.message in access exclusive mode")
        sent = asyncio.create_task(on.publish("q", b"sent"))
        await asyncio.sleep(0.1)
        results = await asyncio.gather(
            *(asyncio.wait_for(on.publish("q", b"given up"), 0.2) for _ in range(100)), return_exceptions=True
        )
        assert {type(result) for result in results} == {TimeoutError}
    assert await sent == ()
    assert await on.publish("q", b"last") == ()
    assert [bytes(row[0]) for row in await on.rows("body")] == [b"first", b"sent", b"last"]


@pytest.mark.slow
async def test_health_says_that_publishing_fails(database: Postgres, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("streamfw.engine.health.reachability.UNHEALTHY_AFTER_SECONDS", 0.2)
    app = App(brokers={"default": PostgresBroker(database.dsn, auto_migrate=True, command_timeout=3)})
    async with app.running():
        await app.publish("q", 1)
        assert app.health().ok
        admin = await database.connect()
        try:
            async with admin.transaction():
                await admin.execute("lock table streamfw.message in access exclusive mode")

                async def is_unhealthy() -> bool:
                    with pytest.raises(Unavailable):
                        await app.publish("q", 2)
                    return not app.health().ok

                await eventually(is_unhealthy)
                assert "lock timeout" in app.health().brokers["default"].detail
        finally:
            await admin.close()
        await app.publish("q", 3)
        assert app.health().ok


# ------------------------------------------------------------------ growth


async def test_messages_of_a_group_that_is_gone_are_removed(on: Kit) -> None:
    """A publish that ran while its group was removed leaves some."""
    await on.open("q")
    await on.publish("q", b"1")
    await on.sql.execute(
        "insert into streamfw.message (consumer, run_at, message_id, body) "
        "select 900 + n % 2, case when n > 3 then now() end, n, 'orphan' from generate_series(1, 6) n"
    )
    await on.connection.expect([Subscription("q", "g")])
    assert [row[0] for row in await on.rows("body")] == [b"1"]


async def test_leases_of_before_a_clock_that_was_set_back_end_as_they_would_have(on: Kit) -> None:
    source = await on.open("q", source=Queue("q", lease=30))
    await on.publish("q", b"1")
    await fetch(source)
    await on.sql.execute(
        "update streamfw.message set lease_until = lease_until + interval '1 h'; "
        "update streamfw.consumer set owner_until = now() + interval '1 h 10 s'"
    )
    await on.sql.execute("select streamfw.share_keys(streamfw.register_group('ordered', 'g'), 7, 3610, 0, null, 0)")
    for _ in range(2):  # every process does it
        await on.connection._wakeups._on_clock_set_back(3600)
    assert (await on.rows("lease_until between now() and now() + interval '40 s'"))[0][0]
    assert await on.sql.fetchval("select bool_and(owner_until < now() + interval '11 s') from streamfw.consumer")
    (member,) = await on.sql.fetch(
        "select until between now() - interval '10 min' and now() + '11 s' from streamfw.member"
    )
    assert member[0]


def test_a_servers_clock_that_is_set_back_is_noticed() -> None:
    clock = ServerClock()
    assert [clock.seconds_set_back(theirs, ours) for theirs, ours in ((1000, 0), (1030, 30), (1055, 60))] == [0, 0, 0]
    assert clock.seconds_set_back(85, 90) == 1000
    assert clock.seconds_set_back(115, 120) == 0


async def test_a_dying_server_that_does_not_agree_to_tls_is_away_and_not_wrongly_configured(database: Postgres) -> None:
    """Its answer and its last error arrive together, which asyncpg does not expect. Only a URL that has never worked is
    wrong."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(8)
        writer.write(b"NE")  # no TLS, and the beginning of an error
        await writer.drain()
        writer.close()

    async with Proxy.to_tcp("127.0.0.1", database.port) as proxy:
        url = database.at(proxy.host, proxy.port).dsn
        known, new = Database(url, 5.0), Database(url, 5.0)
        await (await known.connect("testing", {})).close()
        await proxy.refuse()
        async with await asyncio.start_server(answer, proxy.host, proxy.port):
            with pytest.raises(BrokerUnavailable, match="rejected SSL upgrade"):
                await known.connect("testing", {})
            with pytest.raises(BrokerRefused, match="check the URL"):
                await new.connect("testing", {})
