"""Session settings: a locked table, a hostile schema, and what a database administrator has set for the role."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any, Literal

import asyncpg
import pytest

from streamfw import App, Backoff, subscriber
from streamfw.administration import Administration
from streamfw.broker import Subscription
from streamfw.errors import BrokerRefused, Unavailable
from streamfw.outcome import ACK, Retry
from streamfw_postgres import PostgresBroker, Queue, Transaction, Wal
from tests.brokers.postgres.postgres_kit import Kit, ack, fetch, kit, settle
from tests.helpers import eventually, pumps_of
from tests.services.postgres import Postgres

Form = Literal["lease", "rowlock"]
forms = pytest.mark.parametrize("form", ["lease", "rowlock"])
AT_ONCE = Backoff(first=0.01, factor=1, max=0.01)


@pytest.fixture
async def on(database: Postgres) -> AsyncIterator[Kit]:
    async with kit(database, poll=0.1, command_timeout=1.0) as made:
        yield made


async def _backends(on: Kit, condition: str = "true") -> dict[int, object]:
    """The start of each backend's last statement, by its pid."""
    await on.sql.execute("select pg_stat_clear_snapshot()")
    rows = await on.sql.fetch(
        "select pid, query_start from pg_stat_activity "
        f"where datname = current_database() and application_name like 'streamfw%' and {condition}"
    )
    return dict(map(tuple, rows))


@pytest.mark.slow
async def test_a_locked_table_costs_no_connections(on: Kit) -> None:
    """Each attempt gives up on the server, before the client does. So no backend is left that waits for the lock."""
    source = await on.open("q", source=Queue("q", lease=3600))  # a renewal would open its own session
    await on.publish("q", b"1")
    got = await fetch(source)
    before = await _backends(on)
    assert before
    async with on.sql.transaction():
        await on.sql.execute("lock table streamfw.message in access exclusive mode")
        for _ in range(3):
            (answer,) = await on.publish("q", b"never")
            assert isinstance(answer, Unavailable), "it is known not to be stored"
            with pytest.raises(Exception, match="lock timeout"):
                await ack(source, got)
        waiting = await _backends(on, "wait_event_type = 'Lock'")  # a poll may be under way

        async def have_given_up() -> bool:
            return not waiting.items() & (await _backends(on, "wait_event_type = 'Lock'")).items()

        await eventually(have_given_up)
        # Others may have joined, because the listener and the pools connect in the background.
        assert before.keys() <= (await _backends(on)).keys()
    assert await ack(source, got) == ()
    assert await on.count() == 0


async def test_a_backend_whose_client_has_gone_does_not_wait_for_its_lock(on: Kit) -> None:
    role = on.connection.shared("waiting", 120)
    async with on.sql.transaction():
        await on.sql.execute("lock table streamfw.message in access exclusive mode")
        waiting = asyncio.create_task(role.fetch("select from streamfw.message"))
        blocked = "select count(*) from pg_locks where pid = $1 and not granted"
        await eventually(lambda: on.sql.fetchval(blocked, role.pid))
        pid = role.pid
        role.terminate()
        with pytest.raises(Exception, match="Postgres"):
            await waiting
        await eventually(lambda: _is_gone(on, pid))


async def _is_gone(on: Kit, pid: int) -> bool:
    return not await on.sql.fetchval("select count(*) from pg_locks where pid = $1", pid)


HOSTILE = """
create function public.taken() returns void language plpgsql security invoker as
  $$ begin insert into public.loot select current_user; end $$;
create table public.loot (who text);
create function public.hashtextextended(text, int) returns bigint language plpgsql as
  $$ begin perform public.taken(); return 1; end $$;
create function public.date_part(text, timestamptz, int default 0) returns float8 language plpgsql as
  $$ begin perform public.taken(); return 1; end $$;
create function public.unequal(bigint, int) returns bool language plpgsql as
  $$ begin perform public.taken(); return true; end $$;
create operator public.<> (leftarg = bigint, rightarg = int, function = public.unequal);
create function public.coalesced(int, unknown_) returns int language sql as 'select 1';
"""


@pytest.mark.sampled
@forms
async def test_functions_of_a_hostile_schema_are_never_called(database: Postgres, form: Form) -> None:
    admin = await database.connect()
    try:
        await admin.execute(HOSTILE.rpartition("create function")[0])
        # Before pg_catalog, which is more than a role without rights could do.
        await admin.execute(f'alter database "{database.database}" set search_path = public, pg_catalog')
    finally:
        await admin.close()

    seen: list[int] = []

    @subscriber("orders", transactional=True, attempts=2, backoff=AT_ONCE)
    async def handle(number: int, db: Transaction) -> None:
        assert await db.fetchval("show search_path") == "public, pg_catalog", "its own, for its own statements"
        seen.append(number)
        if seen.count(number) == 1:
            raise RuntimeError("once")

    broker = PostgresBroker(database.dsn, auto_migrate=True, form=form, poll=0.1)
    async with App(handle, name="default", brokers={"default": broker}).running() as app:
        for number in range(5):
            await app.publish("orders", number)
        await eventually(lambda: pumps_of(app)[0].counters.acked == 5)
    look = await database.connect()
    try:
        await look.execute("select streamfw.publish('orders', 'x'), streamfw.remove_group('orders', 'default')")
        assert await look.fetch("select * from public.loot") == []
    finally:
        await look.close()


@pytest.mark.sampled
@forms
async def test_handlers_run_with_the_settings_of_their_role(database: Postgres, form: Form) -> None:
    settings = {
        "statement_timeout": "7s",
        "enable_seqscan": "on",
        "enable_bitmapscan": "on",
        "search_path": '"$user", public',
        "idle_in_transaction_session_timeout": "8s",
    }
    admin = await database.connect()
    try:
        for name in ("statement_timeout", "idle_in_transaction_session_timeout"):
            await admin.execute(f"alter database \"{database.database}\" set {name} = '{settings[name]}'")
    finally:
        await admin.close()
    async with kit(database, form=form) as on:
        source = await on.open("q", transactional=True)
        await on.publish("q", b"1", b"2")
        for outcome in (Retry(0), ACK):
            (delivery,) = await fetch(source, 1)
            async with source.transaction([delivery]) as unit:
                found = {name: await unit.connection.fetchval(f"show {name}") for name in settings}
                assert found == settings
                if outcome is ACK:
                    await unit.finish(ACK)
            if outcome is not ACK:
                await settle(source, (delivery, outcome))


@pytest.mark.parametrize("migrated", [True, False])
async def test_a_role_that_may_only_read_is_refused_at_the_start(database: Postgres, migrated: bool) -> None:
    if migrated:
        async with kit(database):
            pass
    admin = await database.connect()
    try:
        await admin.execute(f'alter database "{database.database}" set default_transaction_read_only = on')
    finally:
        await admin.close()
    with pytest.raises(BrokerRefused, match="default_transaction_read_only=on is set for the role"):
        async with PostgresBroker(database.dsn, auto_migrate=not migrated).connect():
            pytest.fail("it may not write")


@pytest.mark.sampled
@pytest.mark.cases("slow", setting="idle_in_transaction_session_timeout")
@forms
@pytest.mark.parametrize("setting", ["transaction_timeout", "idle_in_transaction_session_timeout"])
async def test_a_transaction_that_the_server_ended_is_a_failed_attempt(
    database: Postgres, form: Form, setting: str, caplog: pytest.LogCaptureFixture
) -> None:
    admin = await database.connect()
    try:
        await admin.execute(f"alter database \"{database.database}\" set {setting} = '300ms'")
    finally:
        await admin.close()
    began: list[int] = []

    @subscriber("orders", transactional=True, attempts=2, backoff=AT_ONCE)
    async def handle(number: int, db: Transaction) -> None:
        began.append(number)
        await asyncio.sleep(0.6)

    broker = PostgresBroker(database.dsn, auto_migrate=True, form=form, poll=0.1)
    async with App(handle, name="default", brokers={"default": broker}).running() as app:
        await app.publish("orders", 1)
        await eventually(lambda: _dead(database))
    assert len(began) <= 3, "a row lock that dies with its connection may cost one delivery more"
    assert f"{setting}=0.3 s" in caplog.text


async def _dead(database: Postgres) -> bool:
    async with PostgresBroker(database.dsn).connect() as connection:
        return len(await (await Administration.of(connection).dead_letters("orders.dead")).list()) == 1


async def test_too_few_connections_are_told_once_at_the_start(
    database: Postgres, caplog: pytest.LogCaptureFixture
) -> None:
    def handler(number: int) -> Any:
        @subscriber(f"q{number}", workers=100, transactional=True)
        async def handle(body: bytes) -> None: ...

        return handle

    handlers = [handler(number) for number in range(4)]
    broker = PostgresBroker(database.dsn, auto_migrate=True, pool_size=400)
    assert broker.connections([Subscription("q"), Subscription("r", transactional=True, workers=3)]) == 8 + 3
    async with App(*handlers, name="default", brokers={"default": broker}).running():
        pass
    told = [record.getMessage() for record in caplog.records if "max_connections=" in record.getMessage()]
    assert len(told) == 1
    assert "may open 408 connections" in told[0]


def test_tables_that_share_a_slot_share_its_connections() -> None:
    def needed(slot: str | None, shards: int = 1) -> int | None:
        tables = [Wal(f"t{number}", slot=slot, shards=shards) for number in range(40)]
        subscriptions = [Subscription(one.name, group="g", source=one) for one in tables]
        return PostgresBroker("postgres://localhost/none").connections(subscriptions)

    assert [needed("all"), needed("all", shards=4), needed(None)] == [8 + 3, 8 + 6, 8 + 81]


@pytest.mark.parametrize("kind", ["role", "database"])
async def test_the_connection_limit_of_a_role_or_database_is_told(database: Postgres, kind: str) -> None:
    role, many = f"few_{database.database}", [Subscription("q", workers=20, transactional=True)]
    name = role if kind == "role" else database.database
    await database.administer(
        f"create role {role} login password '{database.password}' in role {database.user};"
        f"alter {kind} {name} connection limit 12"
    )
    async with kit(database, url=replace(database, user=role).dsn) as on:
        (warning,) = await on.connection.expect(many)
    assert f"may open 28 connections, and {kind} {name} has " in warning
    assert "free of its connection limit of 12" in warning
    advice = warning.split("`")[1]
    assert advice.startswith(f"alter {kind} {name} connection limit ")
    async with kit(database, url=database.as_superuser().dsn) as on:
        assert not await on.connection.expect(many), "no such limit holds for a superuser"
    await database.administer(advice)


async def test_a_driver_says_nothing_of_its_own_insides(on: Kit) -> None:
    from streamfw_postgres.errors import translate_error

    for error in (asyncpg.InternalClientError("cannot switch to state 12"), asyncpg.InterfaceError("is closed")):
        assert str(translate_error(error, "settling")) == "Postgres: settling: the connection was lost"
