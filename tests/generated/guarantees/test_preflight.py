"""``streamfw check --connect`` changes nothing, and refuses what the start refuses."""

import asyncio
import sqlite3
import sys
from contextlib import asynccontextmanager, closing
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from streamfw import App, Limit, QueueTable, Shared, every, subscriber
from streamfw.cli.commands import make_program
from streamfw.errors import BrokerError
from streamfw.inbox import Inbox
from streamfw.jobs import Jobs
from streamfw.testing.conformance._service import LONG_SECONDS
from streamfw_kafka import Topic
from streamfw_nats import NatsConsumer
from streamfw_postgres import Change, Log, Wal
from streamfw_rabbit import RabbitQueue
from streamfw_redis import Channel
from tests.helpers import eventually

from .cell import cells
from .conftest import _END_READERS
from .forms import FORMS, TABLES

_CELLS = (
    "sqlite_lease-none sqlite_own-none postgres_lease-none postgres_own_lease-none postgres_wal-none shared_log-none "
    "mysql_lease-none mysql_own_lease-none kafka_retry-none rabbit_quorum-none rabbit_classic-none rabbit_stream-none "
    "redis-none nats-none"
)
_PLAIN_CELLS = "sqlite_lease-none postgres_lease-none kafka_plain-none rabbit_quorum-none redis-none nats-none"
_PASSIVE_CELLS = "postgres_wal-none mysql_lease-none kafka_retry-none rabbit_quorum-none nats-none"
_PASSIVE_OPTIONS = {
    "postgres": "auto_migrate=false",
    "mysql": "auto_migrate=false&ssl_mode=disabled",
    "kafka": "create_topics=false",
    "rabbit": "declare=passive",
    "nats": "declare=passive",
}
_UNDO_MIGRATION = {
    "postgres": {
        "the last migration": "delete from streamfw.table_wakes_migration where version = 2",
        "a whole feature": "drop table streamfw.process, streamfw.processes_migration",
    },
    "mysql": {
        "the last migration": "drop index streamfw_job_list_input on streamfw_job",
        "a whole feature": "drop table streamfw_process",
    },
}
_POSTGRES_STATE = """
select oid::regclass::text from pg_class where relnamespace::regnamespace::text !~ '^(pg_|information_schema)'
union all select pubname from pg_publication
union all select slot_name from pg_replication_slots where database = current_database()"""
_RABBIT_STATE = (
    'V = <<"{}">>, lists:sort(rabbit_amqqueue:list_names(V) ++ [element(2, X) || X <- rabbit_exchange:list(V)])'
)


class Shop:
    """Makes apps of one form, checks them, and reads the state of their server with another client."""

    def __init__(self, cell_name, site, request, monkeypatch):
        self.form = FORMS[cell_name.partition("-")[0]]
        self.site = site
        self.source = self.form.source(site, "shop", LONG_SECONDS)
        self.fixture = request.getfixturevalue
        self.calls = []
        self._module = SimpleNamespace()
        monkeypatch.setitem(sys.modules, "checked_shop", self._module)

    def app(self, source, *handlers, brokers=None, **options):
        async def ship(order: bytes) -> None:
            self.calls.append(order)

        async def copy(change: Change[dict]) -> None:
            self.calls.append(change)

        @asynccontextmanager
        async def lifespan(app):
            self.calls.append("lifespan")
            yield

        marked = subscriber(source)(copy if isinstance(source, Wal) else ship)
        brokers = brokers or self.form.brokers(self.site)
        return App(marked, *handlers, name=f"shop_{self.site.name}", brokers=brokers, lifespan=lifespan, **options)

    async def check(self, app):
        """Return the exit code and the errors of the command, which must change nothing and call nothing."""
        self._module.app = app
        before = await self.state(), list(self.calls)
        words = ["check", "checked_shop:app", "--connect"]
        result = await asyncio.to_thread(
            CliRunner().invoke, make_program("check"), words, catch_exceptions=False, env={"COLUMNS": "2000"}
        )
        assert (await self.state(), self.calls) == before
        return result.exit_code, result.stderr.replace(" --app checked_shop:app", "")

    async def postgres(self, statement):
        sql = await self.fixture("database").connect()
        try:
            return await sql.fetch(statement)
        finally:
            await sql.close()

    async def state(self):
        """Return what exists on the server, with the number of rows of each table."""
        match self.form.server:
            case "sqlite":
                with closing(sqlite3.connect(self.site.directory / "queues.db")) as file:
                    content = [*file.iterdump(), file.execute("pragma journal_mode").fetchall()]
                return content, sorted(self.site.directory.rglob("*"))
            case "postgres":
                tables = await self.postgres("select tablename from pg_tables where schemaname = 'streamfw'")
                counts = "".join(f" union all select '{name} ' || count(*) from streamfw.{name}" for (name,) in tables)
                return sorted(row[0] for row in await self.postgres(_POSTGRES_STATE + counts))
            case "mysql":
                sql = self.fixture("mysql").sql
                return {name: sql(f"select count(*) from {name}") for (name,) in sql("show tables")}
            case "redis":
                with self.fixture("redis_server").client() as client:
                    return sorted(client.keys(f"*{self.site.name}*")), client.smembers("streamfw:names")
            case "nats":
                streams = self.fixture("own_nats").api("STREAM.LIST")["streams"] or ()
                return sorted((stream["config"]["name"], stream["state"]["consumer_count"]) for stream in streams)
            case "rabbit":
                rabbit = self.fixture("rabbit")
                return await asyncio.to_thread(rabbit.evaluate, _RABBIT_STATE.format(rabbit.vhost))
        async with self.form.brokers(self.site)["default"].connect() as kafka:
            names = [*await kafka.cluster.topic_names(), *await kafka.cluster.group_names()]
        return sorted(name for name in names if self.site.name in name)

    def unfit_source(self):
        """Return a source that the server refuses, after `source` has run there."""
        name = self.site.name
        if isinstance(self.source, Wal):
            return Wal("missing")
        if isinstance(self.source, Shared):
            return Shared(Log(name, partitions=3))
        match self.form.server:
            case "kafka":
                return Topic(name, partitions=[7])
            case "rabbit":
                queue = f"{name}.shop_{name}" if self.source == name else self.source.name
                return RabbitQueue(queue, type="classic", max_length=5)
            case "redis":
                return Channel(name)
            case "nats":
                return NatsConsumer(name, stream="missing", durable="missing")
        return QueueTable("job", id="id", form="lease", leased_until="missing", payload="payload")


@pytest.fixture
async def shop(cell_name, site, request, monkeypatch):
    shop = Shop(cell_name, site, request, monkeypatch)
    if shop.form.server == "postgres":
        for statement in TABLES["postgres"]:
            await shop.postgres(statement)
    yield shop
    if "wal" in cell_name:
        database = shop.fixture("database")
        await database.administer(_END_READERS.format(database.database))


async def refusal_of_start(app):
    with pytest.raises(BrokerError) as refusal:
        async with app.running():
            pass
    return str(refusal.value).replace(" --app MODULE:APP", "")


@pytest.mark.sampled
@pytest.mark.slow
@cells(_CELLS, among=_CELLS.split())
async def test_the_check_changes_nothing_and_agrees_with_the_start(shop):
    assert await shop.check(shop.app(shop.source)) == (0, "")  # the start creates what is missing
    empty = await shop.state()
    async with shop.app(shop.source).running():
        assert await shop.state() != empty or isinstance(shop.source, QueueTable)  # an own table has no group
    assert await shop.check(shop.app(shop.source)) == (0, "")

    code, errors = await shop.check(shop.app(shop.unfit_source()))
    assert code == 1
    assert await refusal_of_start(shop.app(shop.unfit_source())) in errors


@cells(_PASSIVE_CELLS, among=_PASSIVE_CELLS.split())
async def test_what_is_missing_is_refused_if_the_start_may_not_create_it(shop):
    def app():
        url = f"{shop.site.url}{'&' if '?' in shop.site.url else '?'}{_PASSIVE_OPTIONS[shop.form.server]}"
        return shop.app(shop.source, brokers={"default": url})

    code, errors = await shop.check(app())
    assert code == 1
    assert await refusal_of_start(app()) in errors
    await shop.app(shop.source).create_groups()
    assert await shop.check(app()) == (0, "")


@cells(_PLAIN_CELLS, among=_PLAIN_CELLS.split())
async def test_a_running_app_goes_on(shop, monkeypatch):
    monkeypatch.setenv("STREAMFW_LIST_PROCESS", "false")  # the running app must not change the state either
    async with shop.app(shop.source).running() as app:
        assert await shop.check(shop.app(shop.source)) == (0, "")
        await app.publish(shop.site.name, b"1")
        await eventually(lambda: shop.calls == ["lifespan", b"1"])


@cells("postgres_lease-none", among=["postgres_lease-none"])
@pytest.mark.parametrize("auto_migrate", [False, True])
async def test_a_store_needs_its_migrations(shop, auto_migrate):
    @subscriber("mail", limit=Limit(1, per=60))
    async def send(mail: int) -> None: ...

    @every(hours=1)
    async def report() -> None: ...

    def app():
        url = f"{shop.site.url}{'&' if '?' in shop.site.url else '?'}auto_migrate={str(auto_migrate).lower()}"
        brokers = {"default": "memory://", "db": url}
        return shop.app("orders", send, report, brokers=brokers, store="db", middleware=[Inbox()], components=[Jobs()])

    await shop.postgres("drop schema streamfw cascade")
    code, errors = await shop.check(app())
    if auto_migrate:
        assert (code, errors) == (0, "")
        async with app().running():
            return
    assert code == 1
    assert await refusal_of_start(app()) in errors


@pytest.mark.sampled
@cells("postgres_lease-none mysql_lease-none", among=["postgres_lease-none", "mysql_lease-none"])
@pytest.mark.parametrize("lack", ["the last migration", "a whole feature"])
async def test_a_missing_migration_is_refused_although_the_app_does_not_use_it(shop, lack):
    async def command(*words):
        return await asyncio.to_thread(CliRunner().invoke, make_program(), [*words, "--broker", url])

    server = shop.form.server
    url = f"{shop.site.url}{'&' if '?' in shop.site.url else '?'}{_PASSIVE_OPTIONS[server]}"
    await shop.app(shop.source).create_groups()
    if server == "postgres":
        await shop.postgres(_UNDO_MIGRATION[server][lack])
    else:
        await asyncio.to_thread(shop.fixture("mysql").sql, _UNDO_MIGRATION[server][lack])

    code, errors = await shop.check(shop.app(shop.source, brokers={"default": url}))
    assert (code, f"streamfw {server} migrate" in errors) == (1, True)
    assert await refusal_of_start(shop.app(shop.source, brokers={"default": url})) in errors
    assert f"streamfw {server} migrate" in await refusal_of_start(App(broker=url))  # it only publishes
    published = await command("publish", "orders", "1")
    assert (published.exit_code, "migrate" in published.stderr) == (1, True)
    assert (await command("status")).exit_code == 0
    assert (await command(server, "migrate")).exit_code == 0
    async with shop.app(shop.source, brokers={"default": url}).running() as app:
        assert app.health().ok
