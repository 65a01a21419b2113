"""``streamfw status``, ``peek`` and ``dlq`` on each real server."""

from __future__ import annotations

import asyncio
import importlib
import json
import sys
from pathlib import Path
from types import SimpleNamespace
from uuid import uuid4

import pytest

from tests.brokers.cli_kit import Run, commands_on
from tests.helpers import eventually
from tests.services.rabbit import Rabbit

SHOP = """
from streamfw import App, subscriber

@subscriber("{name}", attempts=1)
async def ship(order: int) -> None:
    if not order:
        raise ValueError("no item")

app = App(ship, name="shop")
"""
OPTIONS = {
    "postgres": "&auto_migrate=true",
    "kafka": "?create_topics=true&partitions=2&session_timeout=6&commit_every=0.05",
    "rabbit": "",
    "redis": "",
    "sqlite": "",
}


@pytest.fixture
def sqlite(tmp_path):
    return SimpleNamespace(url=f"sqlite:///{tmp_path}/shop.db")


@pytest.mark.soak_for(kind=["kafka", "rabbit", "redis"])
@pytest.mark.parametrize(
    ("kind", "fixture"),
    [("postgres", "database"), ("kafka", "kafka"), ("rabbit", "rabbit"), ("redis", "own_redis"), ("sqlite", "sqlite")],
)
def test_what_waits_on_a_real_server(
    kind: str, fixture: str, request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = request.getfixturevalue(fixture)
    url = server.dsn if kind == "postgres" else server.url
    run: Run = commands_on(url + OPTIONS[kind], tmp_path, monkeypatch, columns=300)
    module, name = f"shop_{uuid4().hex[:8]}", f"orders-{uuid4().hex[:8]}"
    (tmp_path / f"{module}.py").write_text(SHOP.replace("{name}", name))
    asyncio.run(_fail_once(module, tmp_path, name))
    for body in ("1", "2"):
        assert run("publish", name, body, "--app", f"{module}:app")[0] == 0

    code, out, error = run("status", "--app", f"{module}:app", "--json")
    assert (code, error) == (0, "")
    found = {row["name"]: row for row in json.loads(out)}
    assert (found[name]["group"], found[name]["waiting"]) == ("shop", 2)
    assert (found[f"{name}.dead"]["waiting"], found[f"{name}.dead"]["dead_letters"]) == (1, True)

    code, out, error = run("peek", name, "--app", f"{module}:app", "--json")
    assert (code, error) == (0, "")
    assert sorted(message["body"] for message in json.loads(out)) == ["1", "2"]

    code, out, error = run("dlq", "--app", f"{module}:app")
    assert (code, error) == (0, "")
    assert f"{name}.dead" in out
    code, out, error = run("dlq", "list", f"{name}.daed", "--app", f"{module}:app")
    assert (code, out) == (1, "")
    assert f"{name}.daed" in error and ("no queue" in error or "does not exist" in error)


async def _fail_once(module: str, directory: Path, name: str) -> None:
    """Run the app until its first message has become a dead letter."""
    sys.path.insert(0, str(directory))
    app = importlib.import_module(module).app
    async with app.running():
        await app.publish(name, 0)
        await eventually(lambda: app.snapshot().subscribers[0].counters["dead"], 30, "the dead letter")


def test_rabbitmq_without_an_app(rabbit: Rabbit, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run = commands_on(rabbit.url, tmp_path, monkeypatch, columns=300)
    code, _, error = run("status")
    assert code == 1
    assert (
        "RabbitMQ does not list its queues over AMQP: name an app, whose queues are known (--app MODULE:APP)" in error
    )
