"""What handlers ordinarily do with their transaction, beyond the generated ones."""

import asyncio
import sqlite3
import time
from contextlib import closing, suppress
from functools import partial
from itertools import pairwise, product

import pytest
from sqlalchemy import create_engine, event
from sqlalchemy.orm import Session

from streamfw import App, Drop, SharedCommit
from streamfw.contracts.store.commit_filter import without_commits
from streamfw.inbox import Inbox
from streamfw.integrations.sync import SyncApp
from streamfw.orm.sqlalchemy import Sessions
from tests.helpers import eventually
from tests.services.proxy import Proxy

from .sites import KINDS, Sale


def on(*names):
    return pytest.mark.parametrize("site", names, indirect=True)


async def handled(site, kind, work, numbers, broker=None, **options):
    async with site.subscriber(kind, work, **options) as (handler, components):
        await site.handled(
            App(handler, name="default", broker=site.with_options(**broker or {}), components=components), numbers
        )


@pytest.mark.cases("repetition", site="postgres")
@pytest.mark.parametrize(
    ("site", "kind"),
    [
        *(("sqlite", kind) for kind in KINDS),
        *(("postgres", kind) for kind in ("raw", "async session", "django")),
        ("mysql", "raw"),
    ],
    indirect=["site"],
)
async def test_a_failed_call_is_undone_when_middleware_repeats_it(site, kind):
    calls, committed = [], []

    async def going_on(message, call_next):
        calls.clear()
        with suppress(Exception):
            return await call_next(message)
        return await call_next(message)

    async def work(n, access):
        calls.append(n)
        await access.write(10 * n + len(calls))
        await access.publish(10 * n + len(calls))
        await access.after_commit(partial(committed.append, 10 * n + len(calls)))
        if len(calls) == 1:
            await access.write(-1)
            await access.flush()

    await handled(site, kind, work, [1, 2], attempts=1, middleware=[Inbox(), going_on])
    expected = [12, 22]
    assert (site.sales(), site.waiting("sold"), sorted(committed)) == (expected,) * 3
    assert not site.waiting("orders.dead")


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("site", "how"), [("postgres", "copy"), ("postgres", "prepare"), ("mysql", "many")], indirect=["site"]
)
async def test_a_failed_call_is_undone_however_it_has_written(site, how):
    numbers = []

    async def repeating(message, call_next):
        numbers[:] = [2, 1]
        with suppress(KeyError):
            return await call_next(message)
        return await call_next(message)

    async def work(n, access):
        row = (numbers.pop(),)
        if how == "copy":
            await access.db.copy_to_table("sale", source=memoryview(b"%d" % row))
        elif how == "prepare":
            await (await access.db.prepare("insert into sale values ($1)")).fetch(*row)
        else:
            await access.db.cursor().executemany("insert into sale values (%s)", [row])
        if numbers:
            raise KeyError

    await handled(site, "raw", work, [1], attempts=1, middleware=[repeating])
    assert site.sales() == [2]


@pytest.mark.sampled
@on("postgres")
@pytest.mark.parametrize("form", ["lease", "rowlock"])
async def test_a_script_that_commits_joins_the_transaction(site, form, caplog):
    failures = [ValueError()]

    async def work(n, access):
        await access.execute(f"BEGIN; insert into sale values ({n} + length(';commit;')); COMMIT;")
        await access.write(n)
        if failures:
            raise failures.pop()

    await handled(site, "raw", work, [1, 2], {"form": form}, attempts=2)
    assert (site.sales(), site.waiting("orders.dead")) == ([1, 2, 9, 10], [])
    assert caplog.text.count("says begin or commit") == 1


@on("sqlite", "postgres", "mysql")
async def test_the_database_refuses_a_commit_in_another_spelling(site):
    async def work(n, access):
        await access.write(n)
        await access.execute(f"commit /* now */ {'work' if site.name == 'mysql' else 'transaction'}")

    await handled(site, "raw", work, [1], attempts=2)
    assert (site.sales(), site.waiting("orders.dead")) == ([], [1])


@on("mysql")
async def test_a_handler_on_mysql_has_variables_and_temporary_tables(site, mysql_server, caplog):
    async def work(n, access):
        await access.execute(f"set @number = {n}")
        await access.execute("create temporary table note select @number as id")
        await access.execute("insert into sale select id from note")
        await access.execute("drop temporary table note")

    if "MariaDB" not in site.sql("select version()")[0][0]:  # MySQL needs a right, and the error names it
        await handled(site, "raw", work, [3], attempts=1)
        assert "the right session_variables_admin" in caplog.text
        mysql_server.sql(f"grant session_variables_admin on *.* to {site.server.user}")
    await handled(site, "raw", work, [1, 2], attempts=1)
    assert site.sales() == [1, 2]


@pytest.mark.parametrize(
    "sql",
    [
        "do $body$ begin null; end; $body$",
        "select 1 -- ; commit",
        "/* a */ select case when true then 1 /* b */ end; select 2",
        "begin /* a */ select 1 /* b */",
        "select E'\\'; commit; '",
        'select 1 as "; commit; "',
        "create function f() returns int begin atomic select 1; end",
    ],
)
def test_what_only_looks_like_a_commit_stays(sql):
    assert without_commits(sql, allows_scripts=True) is sql


@pytest.mark.parametrize(
    ("sql", "kept"),
    [
        ("-- a file\nBEGIN;\nselect 1;\n/* it's done */ COMMIT; -- end", "\nselect 1; -- end"),
        ("begin; select 'a' ~ '\\d'; commit", " select 'a' ~ '\\d'"),
        ("commit /*controller='orders'*/", "select 1"),
    ],
)
def test_comments_and_backslashes_do_not_hide_a_commit(sql, kept):
    assert without_commits(sql, allows_scripts=True) == kept


@on("sqlite")
async def test_comments_and_strings_do_not_hide_a_savepoint(site):
    steps = []

    async def work(n, access):
        await access.execute("-- it may fail\nsavepoint a")
        await access.after_commit(partial(steps.append, "undone"))
        await access.execute("select '; release a ;'")
        await access.execute("rollback to a /* it has; so undo */")
        await access.after_commit(partial(steps.append, "kept"))

    await handled(site, "raw", work, [1], attempts=1)
    assert steps == ["kept"]


@pytest.mark.sampled
@on("postgres")
@pytest.mark.parametrize(("form", "kind"), [("lease", "raw"), ("rowlock", "raw"), ("lease", "async session")])
async def test_our_statements_do_not_conflict_in_serializable_transactions(site, form, kind):
    calls, together = [], asyncio.Barrier(4)

    async def work(n, access):
        calls.append(n)
        await access.write(n)
        await access.publish(n)
        if len(calls) <= 4:
            await together.wait()

    async with App(broker=site.url).running() as app:
        await app.publish("sold", 0)  # a snapshot would not show a new queue
    await handled(site, kind, work, range(1, 21), {"form": form, "isolation": "serializable"}, workers=4, attempts=1)
    assert sorted(calls) == site.sales() == site.waiting("sold")[1:] == [*range(1, 21)]


@pytest.mark.sampled
@on("postgres")
@pytest.mark.parametrize("kind", ["raw", "django"])
async def test_a_serialization_failure_uses_no_attempt(site, kind):
    conflicts = [*range(5)]

    async def work(n, access):
        if conflicts:
            site.sql(f"update sale set id = id where {conflicts.pop()} >= 0")
        await access.execute("update sale set id = id")
        await access.write(n)

    await handled(site, kind, work, [1], {"isolation": "serializable"}, attempts=1)
    assert (site.sales(), conflicts) == ([1], [])


@on("postgres", "mysql")
async def test_a_deadlock_uses_no_attempt(site):
    site.sql("insert into sale values (-2)")
    calls, together = [], asyncio.Barrier(2)

    async def work(n, access):
        calls.append(n)
        if len(calls) <= 2:
            await access.execute(f"select id from sale where id = {-n} for update")
            await together.wait()
            await access.execute(f"select id from sale where id = {n - 3} for update")
        await access.write(n)

    await handled(site, "raw", work, [1, 2], workers=2, attempts=1)
    assert (site.sales(), len(calls)) == ([1, 2], 3)


@on("sqlite", "postgres", "mysql")
async def test_a_handlers_own_timeout_is_its_failure(site):
    calls = []

    async def work(n, access):
        calls.append(n)
        async with asyncio.timeout(0.05):
            await access.execute(site.slow)

    await handled(site, "async session", work, [1], attempts=2, on_error={TimeoutError: Drop})
    assert (calls, site.waiting("orders.dead")) == ([1], [])


@pytest.mark.sampled
@on("postgres")
@pytest.mark.parametrize("kind", ["raw", "session"])
async def test_the_lock_timeout_of_a_shared_commit_does_not_count_for_a_handler(site, kind):
    other, calls = await site.server.connect(), []
    await other.execute("select pg_advisory_lock(1)")

    async def work(n, access):
        calls.append(n)
        with suppress(Exception):
            async with access.savepoint():
                await access.execute(f"select pg_advisory_xact_lock({n})")
                await access.write(n)

    async def unlock():
        await eventually(lambda: calls.count(1) > 1 or 3 in calls)
        await other.close()

    await asyncio.gather(handled(site, kind, work, range(4), commit=SharedCommit(4, 600), attempts=1), unlock())
    assert site.sales() == [0, 1, 2, 3]


@on("sqlite")
@pytest.mark.parametrize("kind", ["async session", "session"])
async def test_a_step_reads_the_objects_of_its_session(site, kind):
    seen = []

    async def work(n, access):
        access.db.add(sale := Sale(id=n))
        await access.after_commit(lambda: seen.append(sale.id))
        if n == 2 and (committing := access.db.commit()):
            await committing

    await handled(site, kind, work, [1, 2])
    assert seen == [1, 2]


@on("sqlite")
async def test_a_publish_leaves_the_session_as_it_was(site):
    async def work(n, access):
        session = access.db
        session.sync_session.autobegin = n == 1
        event.listen(session.sync_session, "after_begin", lambda *given: given[2].exec_driver_sql("select 1"))
        await asyncio.gather(access.publish(n), access.publish(10 + n))
        async with session.begin():
            connection = await session.connection(execution_options={"logging_token": "tenant"})
            assert connection.sync_connection.get_execution_options()["logging_token"] == "tenant"
            await access.write(n)

    await handled(site, "async session", work, [1, 2], attempts=1)
    assert (site.sales(), site.waiting("sold")) == ([1, 2], [1, 2, 11, 12])


@on("sqlite")
@pytest.mark.parametrize(
    ("moment", "delay"), [*product(["after_begin", "after_flush", "before_commit", "after_commit"], [False, True])]
)
async def test_a_listener_of_the_session_may_publish(site, moment, delay):
    async def work(n, access):
        event.listen(access.db, moment, lambda *_: access.sold.publish(n), once=True)
        await access.write(n)
        access.db.commit()

    async with site.subscriber("session", work, own_engine=False, attempts=1) as (handler, _):
        options = [Sessions(delay_listeners=delay)]
        await site.handled(App(handler, name="default", broker=site.with_options(), components=options), [1])
    assert site.sales() == site.waiting("sold") == [1]


@on("sqlite")
async def test_a_rollback_fails_after_a_write_on_a_raw_connection_from_before_the_commit(site):
    async def work(n, access):
        raw = access.db.connection().connection
        access.db.commit()
        raw.cursor().execute(f"insert into sale values ({n})")
        access.db.rollback()

    await handled(site, "session", work, [1], attempts=1)
    assert (site.sales(), site.waiting("orders.dead")) == ([], [1])


@on("sqlite")
async def test_a_rollback_without_statements_takes_the_publishes_along(site):
    async def work(n, access):
        if n == 1:
            await access.publish(n)
            return await access.db.rollback()
        with suppress(KeyError):
            async with access.db.begin():
                await access.write(n)
                await access.publish(n)
                raise KeyError

    await handled(site, "async session", work, [1, 2], attempts=1)
    assert (site.sales(), site.waiting("sold"), site.waiting("orders.dead")) == ([], [], [1, 2])


@on("sqlite")
async def test_a_session_that_its_handler_closes_leaves_no_event_without_its_row(site):
    async def work(n, access):
        async with access.db:
            await access.write(n)
            await access.publish(n)
            if n == 2:
                await access.db.commit()

    await handled(site, "async session", work, [1, 2], attempts=1)
    assert (site.sales(), site.waiting("sold"), site.waiting("orders.dead")) == ([2], [2], [1])


@pytest.mark.sampled
@on("postgres")
@pytest.mark.parametrize(
    ("kind", "form", "commit"),
    [("raw", "rowlock", None), ("raw", "lease", SharedCommit(4, 600)), ("session", "lease", SharedCommit(4, 600))],
)
async def test_a_handler_may_set_a_role(site, kind, form, commit):
    site.sql("grant insert on sale to pg_database_owner")
    calls = []

    async def work(n, access):
        calls.append(n)
        await access.execute("set local role pg_database_owner")
        await access.write(n)

    await handled(site, kind, work, [1, 2], {"form": form}, commit=commit, attempts=1)
    assert site.sales() == sorted(calls) == [1, 2]


@on("postgres")
@pytest.mark.parametrize("mode", ["isolation level serializable", "deferrable"])
async def test_a_handler_on_another_broker_cannot_set_its_isolation_behind_the_mark(site, mode, caplog):
    async def work(n, access):
        await access.execute(f"set transaction {mode}")
        await access.write(n)

    async with site.subscriber("raw", work, transactional="db", attempts=1) as (handler, _):
        app = App(handler, name="default", brokers={"default": "memory://", "db": site.url})
        async with app.running():
            await app.publish("orders", 1)
            await eventually(lambda: "must be called before any query" in caplog.text)
    assert site.sales() == []


@pytest.mark.sampled
@on("postgres")
@pytest.mark.parametrize("kind", KINDS[:3])
async def test_a_new_column_costs_no_attempt(site, kind):
    async def work(n, access):
        for _ in range(7):  # psycopg prepares the sixth
            await (access.db.fetch if kind == "raw" else access.execute)("select * from sale")
        if n == 1:
            await access.after_commit(lambda: site.sql("alter table sale add column note text"))

    await handled(site, kind, work, [1, 2], attempts=1)
    assert not site.waiting("orders.dead")


@on("sqlite", "postgres", "mysql")
def test_using_a_connection_after_its_block_warns(site, caplog):
    engine = create_engine(site.engine_url(blocking=True))
    app, other = App(broker=site.url), create_engine("sqlite://")
    with closing(SyncApp(app)) as sync:
        sync.publish("sold", 0)
        for number, end in enumerate(["commit", "rollback", "close"], 1):
            assert "discarded" not in caplog.text
            with engine.connect() as connection:
                with connection.begin():
                    pass
                sync.publish("sold", number, using=connection)
                getattr(connection, end)()
        with Session(binds={int: other, Sale: engine} if site.name != "sqlite" else {Sale: engine}) as session:
            sync.publish("sold", 4, using=session)
            session.commit()
    engine.dispose()
    assert (site.waiting("sold"), caplog.text.count("discarded")) == ([0, 1, 4], 1)


@on("sqlite")
@pytest.mark.parametrize("kind", ["async session", "session"])
@pytest.mark.parametrize("autocommit", [False, True] if hasattr(sqlite3.Connection, "autocommit") else [None])
async def test_every_mode_of_sqlite3_commits_and_rolls_back(site, kind, autocommit):
    listened = []

    async def work(n, access):
        await access.write(n)
        await access.flush()
        event.listen(getattr(access.db, "sync_session", access.db), "after_commit", lambda _: listened.append(n))
        assert n != 2

    arguments = {} if autocommit is None else {"autocommit": autocommit}
    await handled(site, kind, work, [1, 2, 3], attempts=1, engine_options={"connect_args": arguments})
    assert site.sales() == listened == [1, 3]


@pytest.mark.slow
@on("sqlite")
async def test_busy_handlers_leave_gaps_for_other_writers(site):
    spans = []

    async def work(n, access):
        began = time.monotonic()
        await asyncio.sleep(0.1)
        spans.append((began, time.monotonic()))

    await asyncio.gather(*(handled(site, "raw", work, range(12), workers=2, prefetch=2) for _ in range(2)))
    assert max(after[0] - before[1] for before, after in pairwise(spans)) > 0.1, "SQLite's busy handler looks so often"


class Failover(Proxy):
    """Its connections of handlers stop passing bytes once a statement has the word ``silence``."""

    async def _pass_on(self, reader, writer, count):
        while data := await reader.read(65536):
            if b"silence" in data:
                await asyncio.Event().wait()
            writer.write(data)
        writer.close()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("site", "kind", "form"),
    [
        ("postgres", "raw", "lease"),
        ("mysql", "raw", "lease"),
        *(
            pytest.param(site, kind, form, marks=pytest.mark.repetition)
            for site in ("postgres", "mysql")
            for kind, form in (("raw", "rowlock"), ("async session", "lease"), ("session", "lease"))
        ),
    ],
    indirect=["site"],
)
async def test_a_silent_connection_is_an_outage_and_a_long_statement_is_not(site, kind, form):
    calls = []

    async def work(n, access):
        calls.append(n)
        await access.execute(f"insert into sale values ({n})")
        await access.execute("select 'silence'" if len(calls) == 1 else site.slow.replace("600", "2.5"))

    async with Failover.to_tcp("127.0.0.1", site.server.port) as proxy:
        far = site.server.at(proxy.host, proxy.port)
        plain = f"{far.url}?ssl_mode=disabled" if site.name == "mysql" else far.dsn
        url = f"{plain}{'&' if '?' in plain else '?'}command_timeout=1&form={form}"
        async with site.subscriber(kind, work, own_engine=False, attempts=3) as (handler, _):
            await site.handled(App(handler, name="default", broker=url), [1])
    assert (site.sales(), calls) == ([1], [1, 1])
