"""The README's example does what it says on each broker, and its claims agree with the recorded results."""

import asyncio
import importlib
import json
import os
import re
import sqlite3
import sys
from contextlib import closing
from pathlib import Path
from uuid import UUID

import httpx
import pytest
from sqlalchemy import text

from tests.faults.soak_page import GUARANTEES
from tests.helpers import PATIENCE, eventually, eventually_blocking
from tests.services import rabbit as rabbit_services
from tests.services._homes import free_port
from tests.services._rabbit_vhosts import ByControl

from .blocks import ROOT, Page
from .stores import STORES, engine_of, url_of
from .test_docs import empty_directory  # noqa: F401
from .walk import Walk, commands

README = Page(ROOT / "README.md")
TEXT = README.path.read_text()
ONE_SALE = ["ordered billed"]


def ledger(folder):
    """Return the steps of each order."""
    with closing(sqlite3.connect(folder / "shop.db", timeout=PATIENCE)) as db:
        steps = "select group_concat(step, ' ') from (select * from ledger order by rowid) group by id"
        return [row[0] for row in db.execute(steps)]


class Reader(Walk):
    """A reader who has saved the example, installed its packages and exported its variable."""

    def __init__(self, folder):
        clean = {name: value for name, value in os.environ.items() if not name.startswith("STREAMFW_")}
        super().__init__(folder, clean | {"PATH": f"{Path(sys.executable).parent}:{clean['PATH']}"})
        README.write(folder)
        console = next(block for block in README.blocks if "$ export" in block.code)
        _venv, _install, (export, _), (self.command, self.output) = commands(console.code)
        self.variable, _, url = export.removeprefix("export ").partition("=")
        self.environment[self.variable] = url

    def run(self):
        """Run the example until it has billed and is ready, and return its log."""
        self.environment["STREAMFW_HTTP"] = f"127.0.0.1:{free_port()}"
        self.follow(f"```console background\n$ {self.command}\n{self.output}\n```\n<!-- ready -->\n")
        return (self.folder / f"{len(self.typed)}.log").read_text()

    def ready(self):
        url = f"http://{self.environment['STREAMFW_HTTP']}/health/ready"
        eventually_blocking(lambda: httpx.get(url, timeout=PATIENCE, trust_env=False).is_success)

    def change_to(self, broker, address):
        """Follow a row of the table of brokers. Only the host and the port of its URL are replaced."""
        url, step = re.search(rf"^\| {broker} \| `(.*?)` \| (.*) \|$", TEXT, re.M).groups()
        self.environment[self.variable] = re.sub(r"localhost(:\d+)?", address, url)
        for command in re.findall("`(.*?)`", step):
            self._type(command, "")


@pytest.fixture
def reader(tmp_path):
    return Reader(tmp_path)


@pytest.fixture
def postgres_address(own_postgres, reader):
    """A server with an empty database `shop`, and the reader's login in the usual variables."""
    server = own_postgres.facts

    async def create_database():
        connection = await server.connect()
        await connection.execute("create database shop")
        await connection.close()

    asyncio.run(create_database())
    reader.environment |= {"PGUSER": server.user, "PGPASSWORD": server.password}
    return f"127.0.0.1:{server.port}"


@pytest.fixture
def kafka_address(own_kafka):
    return own_kafka.facts.bootstrap


@pytest.fixture
def rabbit_address(services_directory):
    """A new server with the default login, which the servers of other tests must not have."""
    with rabbit_services.own(services_directory) as server:
        ByControl(server.facts.home).create("/", "guest", "guest")
        yield f"127.0.0.1:{server.facts.port}"


def test_the_example_bills_its_order(reader):
    reader.run()
    assert ledger(reader.folder) == ONE_SALE


@pytest.mark.slow
@pytest.mark.parametrize(("server", "row"), [("postgres", "Postgres"), ("kafka", "Kafka"), ("rabbit", "RabbitMQ")])
def test_the_example_moves_to_a_broker_of_the_table(request, reader, server, row):
    address = request.getfixturevalue(f"{server}_address")
    reader.run()
    reader.change_to(row, address)
    assert address in reader.run()
    assert ledger(reader.folder) == 2 * ONE_SALE


@pytest.mark.slow
@pytest.mark.parametrize(("server", "fixture"), [("mysql", "mysql"), ("redis", "own_redis"), ("nats", "own_nats")])
def test_the_example_runs_on_the_other_brokers(request, reader, server, fixture):
    reader.environment[reader.variable] = request.getfixturevalue(fixture).url
    assert f"{server}://" in reader.run()
    assert ledger(reader.folder) == ONE_SALE


@pytest.mark.usefixtures("empty_directory")
@pytest.mark.parametrize("store", STORES)
async def test_an_order_that_arrives_twice_is_billed_once(request, migrated, monkeypatch, tmp_path, store):
    url = url_of(request, store)
    monkeypatch.setenv("STREAMFW_BROKERS__DEFAULT__URL", "sqlite:///queues.db")
    async with engine_of(url) as engine:
        code = README.file("shop.py").replace('"sqlite:///shop.db"', repr(url))
        code = code.replace("sqlite+aiosqlite:///shop.db", engine.url.render_as_string(hide_password=False))
        (tmp_path / "shop.py").write_text(code)
        sys.modules.pop("shop", None)
        shop = importlib.import_module("shop")
        tea, milk, rice = [str(UUID(int=number)) for number in range(3)]

        async def billed():
            async with engine.connect() as db:
                return sorted(await db.scalars(text("select id from ledger where step = 'billed'")))

        async def has_billed_all():
            return set(await billed()) == {tea, milk, rice}

        await shop.place(shop.Order(id=tea, price=1))
        async with shop.app.running() as app:
            for order in (milk, milk, rice):
                await app.publish("orders", shop.Order(id=order, price=1), message_id=order)
            await eventually(has_billed_all)
        assert await billed() == [tea, milk, rice]


def test_the_headline_of_the_fault_tests_agrees_with_their_results():
    suites = json.loads((ROOT / "docs/project/reliability/results.json").read_text())["suites"]
    runs = [suites[name] for names in GUARANTEES["Exactly once"].values() for name in names]
    totals = [run["total"] for run in runs]
    kills, messages = re.search(r"over (\d+) processes .*? over ([\d,]+) messages", TEXT).groups()

    assert sum(total.get("kills", 0) for total in totals) > int(kills)
    assert sum(total["published"] for total in totals) > int(messages.replace(",", ""))
    assert {(total["lost"], total["duplicates"]) for total in totals} == {(0, 0)}
    assert not any(run["failures"] for run in runs)
