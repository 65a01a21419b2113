"""Cancellation of several statements on one connection."""

import asyncio
from contextlib import nullcontext, suppress

import asyncpg
import pytest

from streamfw.errors import BrokerUnavailable
from streamfw_postgres.sessions.settings import Session
from tests.brokers.postgres.postgres_kit import kit
from tests.helpers import eventually
from tests.services.proxy import Proxy

pytestmark = pytest.mark.usefixtures("migrated")


async def test_a_failed_rollback_does_not_swallow_it(database):
    async def work(sql):
        async with sql.transaction():
            task.cancel()
            sql.terminate()
            await asyncio.Future()

    async with kit(database) as on:
        task = asyncio.create_task(on.connection.dedicated("a test").run(work))
        await asyncio.wait([task])
        assert task.cancelled()


@pytest.mark.parametrize("sessions", ["dedicated", "shared"])
@pytest.mark.parametrize("method", ["run", "atomically"])
async def test_a_cancelled_begin_does_not_keep_later_work_from_its_commit(database, monkeypatch, sessions, method):
    execute = Session.execute

    async def cancelled_at_begin(session, query, *args, **options):
        answer = await execute(session, query, *args, **options)
        if asyncio.current_task() is first and query.lower().startswith("begin"):
            first.cancel()
            await asyncio.Future()
        return answer

    async def work(sql):
        async with sql.transaction() if method == "run" else nullcontext():
            await sql.execute("create table public.written ()")

    async with kit(database) as on:
        call = getattr(getattr(on.connection, sessions)("a test"), method)
        first = asyncio.create_task(call(work))
        monkeypatch.setattr(Session, "execute", cancelled_at_begin)
        await asyncio.wait([first])
        assert first.cancelled()
        await call(work)
        assert await on.connection.dedicated("a witness").value("select to_regclass('public.written') is not null")


async def test_a_cancelled_statement_keeps_the_session_with_its_locks(database):
    async with kit(database) as on:
        role = on.connection.dedicated("a test")
        pid = await role.value("select pg_backend_pid()")
        task = asyncio.create_task(role.fetch("select pg_sleep(600)"))
        witness = on.connection.dedicated("a witness")
        await eventually(
            lambda: witness.value("select wait_event = 'PgSleep' from pg_stat_activity where pid = $1", pid)
        )
        task.cancel()
        await asyncio.wait([task])
        assert await role.value("select pg_backend_pid()") == pid


@pytest.mark.parametrize("then", ["cancelled", "lost"])
async def test_a_wait_for_a_cancellation_spoils_no_later_statement(database, monkeypatch, then):
    async def never_sent(**_):
        await asyncio.Future()

    monkeypatch.setattr("asyncpg.connect_utils._cancel", never_sent)
    async with kit(database) as on:
        role = on.connection.dedicated("a test")
        pid = await role.value("select pg_backend_pid()")
        first = asyncio.create_task(role.fetch("select pg_sleep(600)"))
        witness = on.connection.dedicated("a witness")
        await eventually(
            lambda: witness.value("select wait_event = 'PgSleep' from pg_stat_activity where pid = $1", pid)
        )
        first.cancel()
        await asyncio.wait([first])
        second = asyncio.create_task(role.value("select 2"))
        await eventually(lambda: role.busy)
        if then == "cancelled":
            second.cancel()
            await asyncio.wait([second])
        await witness.value("select pg_terminate_backend($1, 60000)", pid)
        await asyncio.gather(second, return_exceptions=True)

        async def answers():
            with suppress(BrokerUnavailable):
                return await role.value("select 3")

        assert await eventually(answers) == 3


async def test_closing_gives_up_the_socket_if_a_cancellation_has_no_answer(database):
    async with Proxy.to_tcp("127.0.0.1", database.port) as proxy:
        session = await asyncpg.connect(database.at(proxy.host, proxy.port).dsn, connection_class=Session)
        proxy.black_hole()
        with pytest.raises(TimeoutError):
            await session.execute("select 1", timeout=0.01)
        with pytest.raises(TimeoutError):
            await session.close(timeout=0.01)
        proxy.resume()
        await eventually(lambda: proxy.connections == 0)
