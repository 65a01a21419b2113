"""The guide "Structure a service", followed to the letter in an empty folder, with the servers of the tests."""

import os
import re
import sys
from pathlib import Path

import psycopg
import pytest

from tests.services._homes import free_port

from .blocks import ROOT, Page
from .walk import Walk

GUIDE = Page(ROOT / "docs/how-to/service.md")
EXAMPLE = ROOT / "examples/fastapi_orders"
LAST_SECTION = "\n## Use Kafka or RabbitMQ\n"
DATABASE_URL = "postgresql://postgres:secret@localhost/shop"


@pytest.fixture
def database_of_its_tests(databases):
    made = databases.create()
    yield made
    databases.drop(made)


@pytest.fixture
def reader(tmp_path):
    inherited = ("STREAMFW_", "PYTEST_", "DATABASE_URL", "BROKER_URL", "CARRIER_URL")
    clean = {name: value for name, value in os.environ.items() if not name.startswith(inherited)}
    return Walk(tmp_path, clean | {"PATH": f"{Path(sys.executable).parent}:{clean['PATH']}"})


@pytest.fixture
def own_words(database, database_of_its_tests):
    """The ports, databases and names that replace those of the guide. Other tests use the same Kafka."""
    suffix = os.urandom(4).hex()
    return {
        f"{DATABASE_URL}_test": database_of_its_tests.dsn,
        DATABASE_URL: database.dsn,
        "8000": str(free_port()),
        "9000": str(free_port()),
        'name="shop"': f'name="shop_{suffix}"',
        "shop runs": f"shop_{suffix} runs",
        "orders.placed": f"orders_{suffix}.placed",
        "orders.shipped": f"orders_{suffix}.shipped",
        "orders.reminders": f"orders_{suffix}.reminders",
    }


def guide_with(words):
    return re.sub("|".join(map(re.escape, words)), lambda found: words[found[0]], GUIDE.path.read_text())


def orders_in(database):
    with psycopg.connect(database.dsn) as sql:
        return sql.execute("select city, parcel from orders order by id").fetchall()


def test_the_guide_shows_the_files_of_the_example():
    shown = {block.title: block.code for block in GUIDE.blocks if block.title not in (None, ".env")}
    assert shown == {file.name: file.read_text() for file in [*EXAMPLE.glob("*.py"), EXAMPLE / "pytest.ini"]}


@pytest.mark.slow
@pytest.mark.postgres
def test_the_service_runs_on_postgres(reader, own_words, database):
    reader.follow(guide_with(own_words).partition(LAST_SECTION)[0])
    assert reader.typed[-1].endswith("pytest -q")
    assert orders_in(database) == [("Berlin", "parcel-1")]


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.postgres
@pytest.mark.timeout(600)
@pytest.mark.parametrize("server", ["kafka", "rabbit"])
def test_the_service_moves_by_its_url(request, reader, own_words, database, server):
    url = request.getfixturevalue(server).url
    in_the_guide = {"kafka": "kafka://localhost:9092", "rabbit": "kafka://localhost:9092?create_topics=true"}
    reader.follow(guide_with(own_words | {in_the_guide[server]: url}))

    assert orders_in(database) == [("Berlin", "parcel-1"), ("Paris", "parcel-2")]
    logs = [log.read_text() for log in reader.folder.glob("*.log")]
    [worker_log] = [log for log in logs if "order 2 is in parcel-2" in log]
    assert f"'default' ({url.partition(':')[0]}://" in worker_log
    assert [line for log in logs for line in log.splitlines() if re.search("WARNING|ERROR|Traceback", line)] == []
