import asyncio
import sqlite3
from contextlib import closing

import pytest

# This must precede the imports of those modules. The fixtures of the guarantees are imported to be used here.
pytest.register_assert_rewrite(
    "tests.generated.operations.model", "tests.generated.operations.steps", "tests.generated.operations.views"
)

from streamfw.app import backlog_monitor  # noqa: E402
from tests.generated.guarantees.conftest import redis_server, site  # noqa: E402, F401
from tests.generated.guarantees.forms import TABLES  # noqa: E402

from .steps import History  # noqa: E402


@pytest.fixture
def kafka(own_kafka):
    """Kafka's status reads every group, so those of other tests would slow down each comparison."""
    return own_kafka.facts


@pytest.fixture
def new_history(cell_name, site, request, monkeypatch):  # noqa: F811
    """Return a function that makes a history. All share the site, and each has its own names."""
    monkeypatch.setattr(backlog_monitor, "MIN_INTERVAL_SECONDS", 0.05)
    monkeypatch.setattr(backlog_monitor, "_COOLDOWN_FACTOR", 2)
    monkeypatch.setattr("streamfw.administration.pausing.PAUSE_POLL_SECONDS", 0.1)
    monkeypatch.setattr("streamfw.administration.left_behind.TAKEN_WITHIN_SECONDS", 0)
    monkeypatch.setattr("streamfw_postgres.consume.depth._INTERVAL_SECONDS", 0.1)

    async def on_postgres(statement):
        sql = await request.getfixturevalue("database").connect()
        await sql.execute(statement)
        await sql.close()

    def new():
        if cell_name.startswith("postgres_own"):
            runner.run(on_postgres("delete from job"))
        elif cell_name.startswith("mysql_own"):
            request.getfixturevalue("mysql").sql("delete from job")
        elif cell_name.startswith("sqlite_own"):
            with closing(sqlite3.connect(site.directory / "queues.db", isolation_level=None)) as file:
                file.execute("delete from job")
        return History(cell_name, site, runner)

    with asyncio.Runner() as runner:
        if cell_name.startswith("postgres_own"):
            runner.run(on_postgres(";".join(TABLES["postgres"])))
        yield new
