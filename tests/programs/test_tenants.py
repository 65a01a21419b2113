"""What a handler sets on one of streamfw's connections holds for its own message, and for no other."""

from contextlib import closing

import pytest

from streamfw import App
from streamfw.integrations.sync import SyncApp
from tests.helpers import PATIENCE
from tests.services.pgbouncer import pgbouncer


def run_visits(project, url, library, switches, **variables):
    """Let each switch be followed by a visit without one, after a commit and after a rollback.

    So of four numbers, the first is the tenant's, the third is not stored, and the others are nobody's.
    """
    visits = []
    for switch in switches:
        visits += [{"switch": switch}, {}, {"switch": switch, "is_dropped": True}, {}]
    with closing(SyncApp(App(broker=url), subscribe=False, wait=PATIENCE)) as events:
        for number, visit in enumerate(visits):
            events.publish("visits", {"number": number, **visit})
    project.add("tenants")
    project.use_broker(url)
    worker = project.start("streamfw", "run", f"with_{library}:app", "--until-empty", **variables)
    worker.wait()
    return worker.errors


@pytest.fixture
def tables(sql):
    sql.execute("create table visit (number int, who text); create schema acme; create table acme.visit (like visit)")


@pytest.mark.postgres
@pytest.mark.cases("repetition", library=["async_session"], form=["advisory"])
@pytest.mark.parametrize(
    ("library", "form", "shared"),
    [
        ("asyncpg", "lease", ""),
        ("asyncpg", "rowlock", ""),
        ("asyncpg", "advisory", ""),
        ("asyncpg", "lease", "yes"),
        ("session", "lease", ""),
        ("async_session", "lease", "yes"),
        ("pool", "lease", ""),
    ],
)
def test_a_schema_or_role_stays_with_its_message(project, sql, tables, database, library, form, shared):
    tenant = database.user
    switches = [
        ["set search_path = acme", f"set role {tenant}"],
        ["select set_config('search_path', 'acme', false)", f"set session authorization {tenant}"],
    ]
    url = database.as_superuser().dsn
    url += f"{'&' if '?' in url else '?'}form={form}"
    who = "current_user || ' ' || current_setting('client_connection_check_interval')"  # a setting of streamfw's own
    run_visits(project, url, library, switches, WHO=who, SHARED=shared)

    def visits(schema):
        return sql.execute(f"select number, who from {schema}.visit order by 1").fetchall()

    assert [(number, who.split()[0]) for number, who in visits("acme")] == [(0, tenant), (4, tenant)]
    assert [(number, who.split()[0]) for number, who in visits("public")] == [(n, "postgres") for n in (1, 3, 5, 7)]
    assert visits("public")[-1] == (7, "postgres 2s")


@pytest.mark.postgres
@pytest.mark.pgbouncer
def test_behind_a_pooler_only_a_local_setting_is_allowed(project, sql, tables, database):
    with pgbouncer(database, "transaction") as pooler:
        switches = [["set local search_path = acme"], ["set search_path = acme"]]
        log = run_visits(project, pooler.dsn, "asyncpg", switches, WHO="''")
    assert "use `set local`" in log
    assert sql.execute("select number from acme.visit").fetchall() == [(0,)]
    assert sql.execute("select number from public.visit order by 1").fetchall() == [(1,), (3,), (5,), (7,)]


@pytest.mark.postgres
@pytest.mark.pgbouncer
def test_behind_a_pooler_bound_values_and_other_cursors_are_seen(project, sql, tables, database):
    ways = ["async_session", "asyncpg", "client_cursor", "prepared", "raw"]
    with closing(SyncApp(App(broker=database.dsn), subscribe=False, wait=PATIENCE)) as events:
        for way in ways:
            for is_local in (True, False, None):
                events.publish(way, [way, is_local])
    project.add("tenants")
    with pgbouncer(database, "transaction") as pooler:
        project.use_broker(pooler.dsn)
        project.start("streamfw", "run", "with_bound_values:app", "--until-empty").wait()
    assert sorted(sql.execute("select who from acme.visit")) == [(f"{way} True",) for way in ways]
    assert sorted(sql.execute("select who from public.visit")) == [(f"{way} None",) for way in ways]


@pytest.mark.mysql
@pytest.mark.cases("repetition", library=["async_session"])
@pytest.mark.parametrize(
    ("library", "options", "shared"),
    [
        ("asyncmy", "isolation=read_committed&form=rowlock", ""),
        ("asyncmy", "isolation=read_committed", "yes"),
        ("session", "", ""),
        ("async_session", "", ""),
        ("raw_connection", "", ""),
        ("raw_connection", "isolation=read_committed", "yes"),
    ],
)
def test_a_database_or_variable_stays_with_its_message(project, mysql_server, mysql, library, options, shared):
    with mysql_server.temporary() as acme:
        mysql_server.sql(f"grant all on {acme.database}.* to {mysql.user}")
        for database in (mysql, acme):
            database.sql("create table visit (number int, who text)")
        switches = [[f"use {acme.database}"], ["set @tenant = 'acme'", "set session div_precision_increment = 1"]]
        who = "concat_ws(' ', @tenant, 1 / 2)"
        run_visits(project, f"{mysql.url}?{options}", library, switches, WHO=who, SHARED=shared)

        assert acme.sql("select number from visit") == [(0,)]
        visits = mysql.sql("select number, who from visit order by 1")
        assert visits == [(1, "0.5000"), (3, "0.5000"), (4, "acme 0.5"), (5, "0.5000"), (7, "0.5000")]
