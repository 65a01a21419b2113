"""Commands act on the broker that their options name."""

import json
from uuid import uuid4

import pytest

from tests.features.commands.cli_kit import commands_on

pytestmark = [pytest.mark.slow, pytest.mark.postgres]


@pytest.fixture
def two(databases, database, tmp_path, monkeypatch):
    """Commands, an app whose subscriber is on its second database, and the URLs of both, with a dead letter each."""
    other, module = databases.create(), f"shop_{uuid4().hex}"
    run = commands_on(database.dsn, tmp_path, monkeypatch, columns=300)
    (tmp_path / f"{module}.py").write_text(f"""
from streamfw import App, subscriber

@subscriber("orders", broker="other")
async def ship(order: int) -> None: ...

app = App(ship, name="default", brokers={{"default": {database.dsn!r}, "other": {other.dsn!r}}})
""")
    assert run("postgres", "migrate", "--app", f"{module}:app")[0] == 0
    for url in (database.dsn, other.dsn):
        assert run("publish", "orders.dead", "1", "--header", "streamfw-origin=orders", "--broker", url)[0] == 0
    yield run, f"{module}:app", database.dsn, other.dsn
    databases.drop(other)


def letters(run, *urls):
    return [len(json.loads(run("dlq", "--json", "list", "orders.dead", "--broker", url)[1])) for url in urls]


def test_options_before_the_subcommand_count(two):
    run, _, configured, staging = two
    purge = ("purge", "orders.dead", "--all", "--yes")
    assert run("dlq", "--broker", staging, *purge, "--broker", configured)[0] == 2
    assert run("dlq", "--json", *purge)[0] == 2
    assert letters(run, configured, staging) == [1, 1]
    assert run("dlq", "--broker", staging, *purge)[0] == 0
    assert letters(run, configured, staging) == [1, 0]


def test_the_named_broker_wins_over_those_of_the_app(two):
    run, app, first, second = two
    assert run("dlq", "purge", "orders.dead", "--all", "--yes", "--app", app, "--broker", first)[0] == 0
    assert letters(run, first, second) == [0, 1]
    assert "For 'other', give --broker" in run("postgres", "status", "--app", app)[2]
    assert json.loads(run("postgres", "inbox", "--prune", "1", "--json")[1]) == {"removed": 0}
