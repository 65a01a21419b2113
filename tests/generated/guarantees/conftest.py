import secrets
import sqlite3
from contextlib import asynccontextmanager, closing

import pytest

from streamfw.testing.conformance._promises_sharing import HANDOVER_PROPERTY
from tests.services import redis, redis_cluster

from .forks import fork_server
from .forms import FORMS, TABLES, Site

pytest.register_assert_rewrite("tests.generated.guarantees.cell")

from .cell import Cell  # noqa: E402

_END_READERS = "select pg_terminate_backend(active_pid, 60000) from pg_replication_slots where database = '{}'"


def pytest_terminal_summary(terminalreporter):
    """Print the slowest hand-overs. They should take under two seconds, but no test may depend on the machine."""
    reports = terminalreporter.stats.get("passed", ())
    figures = [
        (value, one.head_line) for one in reports for name, value in one.user_properties if name == HANDOVER_PROPERTY
    ]
    if figures:
        terminalreporter.section(f"{HANDOVER_PROPERTY}, slowest of {len(figures)}")
    for seconds, test in sorted(figures, reverse=True)[:10]:
        terminalreporter.line(f"{seconds:5.2f} {test}")


@pytest.fixture(scope="session")
def fork():
    with fork_server() as start:
        yield start


@pytest.fixture(scope="session")
def redis_server(services_directory):
    with redis.own(services_directory, appendonly="yes") as server:
        yield server


@pytest.fixture(scope="session")
def shared_redis_cluster(services_directory):
    with redis_cluster.own_cluster(services_directory) as cluster:
        yield cluster


@pytest.fixture
def site(cell_name, request, tmp_path, migrated):
    """Only the servers that the cell needs are started."""
    name, get = cell_name.partition("-")[0], request.getfixturevalue
    form, site = FORMS[name], Site(f"g{secrets.token_hex(5)}", tmp_path, "")
    if form.server == "postgres" or form.needs_store:
        site.url = site.store = get("database").dsn
    match form.server:
        case "memory":
            site.url = f"memory://{site.name}"
        case "sqlite":
            site.url = f"sqlite:///{tmp_path}/queues.db?synchronous=normal"
            with closing(sqlite3.connect(tmp_path / "queues.db")) as file:
                file.executescript(";".join(TABLES["sqlite"]))
        case "mysql":
            site.url = get("mysql").url
            get("mysql").sql(*TABLES["mysql"])
        case "kafka" | "rabbit":
            site.url = get(form.server).url
        case "redis":
            site.url = get("redis_server").url
        case "redis_cluster":
            site.url = get("shared_redis_cluster").url
        case "nats":
            site.url = get("own_nats").url
    return site


@pytest.fixture
async def cell(cell_name, site, fork, request):
    async with running_cell(cell_name, site, fork, request) as cell:
        yield cell


@asynccontextmanager
async def running_cell(cell_name, site, fork, request):
    database = request.getfixturevalue("database") if site.url == site.store else None
    if database and ("own" in cell_name or "wal" in cell_name):
        sql = await database.connect()
        await sql.execute(";".join(TABLES["postgres"]))
        await sql.close()
    cell = Cell(cell_name, site, fork)
    try:
        async with cell.running():
            yield cell
    finally:
        if "wal" in cell_name:
            await database.administer(_END_READERS.format(database.database))
