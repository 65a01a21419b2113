"""What a service meets at a deploy: migrations beside its handlers, missing grants, and another platform."""

import re
import secrets
import socket
from contextlib import closing
from dataclasses import replace

import psycopg
import pytest

from streamfw import App
from streamfw.integrations.sync import SyncApp
from tests.helpers import PATIENCE

CHECK = ("streamfw", "check", "shop:app", "--connect")
WAITS_FOR_A_TABLE = "select exists (select from pg_locks where not granted and relation = 'streamfw.message'::regclass)"


def start_busy_service(project, url):
    """Start the shop with a backlog, and wait until two handlers are in their transactions."""
    project.add("deploy")
    project.use_broker(url)
    (project.folder / "busy").touch()
    with closing(SyncApp(App(broker=url), subscribe=False, wait=PATIENCE)) as events:
        for order in range(5):
            events.publish("orders", order)
    worker = project.start("streamfw", "run", "shop:app")
    worker.until(lambda: worker.output.count("shipping") == 2)
    return worker


@pytest.mark.postgres15
@pytest.mark.parametrize("ending", ["at_once", pytest.param("by_the_error", marks=pytest.mark.long)])
def test_a_pause_lets_postgres_migrate_beside_transactional_handlers(project, migrated, database15, ending):
    with psycopg.connect(database15.dsn, autocommit=True) as sql:
        # Undo the migration to lz4, which alters the table of messages.
        sql.execute("alter table streamfw.message alter body set compression default")
        worker = start_busy_service(project, database15.dsn)
        sql.execute('drop function streamfw.prefer_lz4; delete from "streamfw".migration where version = 16')

        migrating = project.start("streamfw", "postgres", "migrate")
        migrating.until(lambda: sql.execute(WAITS_FOR_A_TABLE).fetchone()[0])
        sql.execute("set lock_timeout = '1s'")  # a publish fails if it is held up for that long
        sql.execute("select streamfw.publish('mails', '1'::bytea)")
        if ending == "by_the_error":
            migrating.wait(code=1)
            error = " ".join(migrating.errors.split())
            assert error.count("(streamfw handler, idle in transaction") == 2
            assert re.findall(r"`streamfw pause (\w+)", error) == ["orders"]
        migrating.kill()

        project.run("streamfw", "pause", "orders", STREAMFW_BROKERS__DEFAULT__AUTO_MIGRATE="true")
        (project.folder / "busy").unlink()
        assert "applied queues 16" in project.run("streamfw", "postgres", "migrate")
    project.run("streamfw", "resume", "orders")
    assert sorted(worker.stop_after(5)) == [f"shipping {order}" for order in range(5)]


@pytest.mark.mysql
def test_mysql_migrates_without_holding_up_the_table(project, mysql):
    project.add("deploy")
    project.use_broker(mysql.url)
    project.run("streamfw", "mysql", "migrate")
    mysql.sql("drop index streamfw_job_list_task on streamfw_job")
    with mysql.connect(autocommit=False) as report:
        report.cursor().execute("select * from `streamfw_job`")
        worker = project.start("streamfw", "run", "shop:app")
        is_waiting = "select 1 from information_schema.processlist where state like '%metadata lock'"
        worker.until(lambda: mysql.sql(is_waiting))
        assert mysql.sql("set lock_wait_timeout = 1", "select count(*) from `streamfw_job`") == [(0,)]
        worker.until(lambda: "streamfw pause QUEUE" in worker.errors)
        assert "Paused" in project.run("streamfw", "pause", "orders", "--app", "shop:app")
    worker.until(lambda: "shop runs with" in worker.errors)
    assert "up to date" in project.run("streamfw", "mysql", "migrate", "--plan")


@pytest.mark.postgres
@pytest.mark.parametrize("has", ["nothing", "select"])
def test_the_check_prints_the_grants_of_postgres_once(project, sql, database, has):
    role = f"service_{secrets.token_hex(4)}"
    project.add("deploy")
    project.use_broker(replace(database, user=role, password="secret").dsn)
    with psycopg.connect(database.as_superuser().dsn, autocommit=True) as admin:
        admin.execute(f"create role {role} login password 'secret'")
        try:
            if has == "select":
                sql.execute(f"grant usage on schema streamfw to {role}")
                sql.execute(f"grant select on all tables in schema streamfw to {role}")
            check = project.start(*CHECK)
            check.wait(code=1)
            assert check.errors.count("lacks a right") == 1
            assert "publishing" not in check.errors
            sql.execute(check.errors.partition("run:")[2])
            project.run(*CHECK)
            project.run("streamfw", "run", "shop:app", "--until-empty")
        finally:
            admin.execute(f"drop owned by {role}; drop role {role}")


@pytest.mark.mysql
def test_the_check_prints_the_grants_of_mysql_once(project, mysql, mysql_server):
    project.add("deploy")
    project.use_broker(mysql.url)
    project.run("streamfw", "mysql", "migrate")
    mysql_server.sql(f"revoke all on {mysql.database}.* from {mysql.user}")
    check = project.start(*CHECK)
    check.wait(code=1)
    (grant,) = re.findall(r"`(grant [^`]*)`", check.errors)
    assert "publishing" not in check.errors
    mysql_server.sql(grant.replace("DATABASE", mysql.database).replace("USER", mysql.user))
    project.run(*CHECK)
    project.run("streamfw", "run", "shop:app", "--until-empty")


@pytest.mark.postgres
def test_a_blocking_transaction_needs_no_add_reader(project, sql):
    project.add("default_windows_loop")
    sql.execute("create table sale (number int)")
    shop = project.start("python", "shop.py")
    assert shop.until(lambda: sql.execute("select number from sale").fetchall()) == [(7,)]


@pytest.mark.postgres
def test_our_engine_passes_a_frozen_host_and_has_a_short_timeout(project, sql, database):
    project.add("two_hosts")
    sql.execute("select streamfw.publish('orders', '1'::bytea)")
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        hosts = f"@127.0.0.1:{frozen.getsockname()[1]},"
        project.use_broker(database.over_tcp().dsn.replace("@", hosts))
        project.variables["STREAMFW_BROKERS__DEFAULT__CONNECT_TIMEOUT"] = "3"
        project.variables["PGTARGETSESSIONATTRS"] = "read-write"
        assert project.run("streamfw", "run", "shop:app", "--until-empty") == "5\n"

        frozen.setblocking(False)
        frozen.accept()[0].close()  # the broker's first connection
        with pytest.raises(BlockingIOError):
            frozen.accept()
