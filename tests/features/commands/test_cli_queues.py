"""``streamfw status``, ``peek`` and ``dlq`` on each real server."""

import asyncio
import importlib
import json
import sys
from pathlib import Path
from types import SimpleNamespace
from uuid import uuid4

import pytest

from tests.features.commands.cli_kit import Run, commands_on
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
    "nats": "",
    "sqlite": "",
}


@pytest.fixture
def sqlite(tmp_path):
    return SimpleNamespace(url=f"sqlite:///{tmp_path}/shop.db")


on_each_server = pytest.mark.parametrize(
    ("kind", "fixture"),
    [
        ("postgres", "database"),
        ("kafka", "kafka"),
        ("rabbit", "rabbit"),
        ("redis", "own_redis"),
        ("nats", "own_nats"),
        ("sqlite", "sqlite"),
    ],
)


@pytest.mark.cases("repetition", kind=["kafka", "rabbit", "redis"])
@on_each_server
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
        await eventually(lambda: app.snapshot().subscribers[0].counters["dead"], message="the dead letter")


FIRST_HOUR = """
import logging
from streamfw import App, subscriber

async def send(order): ...

@subscriber("{name}", attempts=1)
async def ship(order: int):
    return send(order)

@subscriber("{name}-ping")
def ping() -> None:
    logging.getLogger("shop").warning("ping")

app = App(ship, ping, name="shop")
"""


@pytest.mark.slow
@pytest.mark.cases("repetition", kind=["kafka", "postgres", "rabbit", "redis", "nats"])
@on_each_server
def test_the_mistakes_of_a_first_hour(
    kind: str,
    fixture: str,
    request: pytest.FixtureRequest,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    server = request.getfixturevalue(fixture)
    url = (server.dsn if kind == "postgres" else server.url) + OPTIONS[kind]
    run: Run = commands_on(url, tmp_path, monkeypatch, columns=300)
    module, name = f"shop_{uuid4().hex[:8]}", f"orders-{uuid4().hex[:8]}"
    (tmp_path / f"{module}.py").write_text(FIRST_HOUR.replace("{name}", name))
    sys.path.insert(0, str(tmp_path))
    app = importlib.import_module(module).app

    async def handle_both() -> str:
        async with app.running():
            await app.publish(name, 1)
            message_id: str = await app.publish(f"{name}-ping", b"any body")
            await eventually(lambda: all(one.counters["settled"] for one in app.snapshot().subscribers))
        return message_id

    message_id = asyncio.run(handle_both())
    (record,) = [vars(one) for one in caplog.records if one.name == "shop"]
    assert (record["subscriber"], record["message_id"]) == (f"ping('{name}-ping')", message_id)

    for command in (["list"], ["show"], ["errors"], ["requeue", "--all"], ["purge", "--all"]):
        for options in ([], ["--app", f"{module}:app"]):
            _, out, error = run("dlq", *command, name, *options)
            assert f"the dead letters of {name} are at {name}.dead" in error, command
            assert "Delete every" not in out
    assert "returned the coroutine of send()" in run("dlq", "list", f"{name}.dead", "--json")[1]

    monkeypatch.setattr("streamfw.app.missing_handlers.MARKED", ())  # the handlers of other tests in this process
    code, out, error = run("check", f"{module}:app", "--broker", url)
    assert (code, error) == (0, "")
    assert len(out.splitlines()) < 40


@pytest.mark.rabbit
def test_rabbitmq_without_an_app(rabbit: Rabbit, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run = commands_on(rabbit.url, tmp_path, monkeypatch, columns=300)
    code, _, error = run("status")
    assert code == 1
    assert (
        "RabbitMQ does not list its queues over AMQP: name an app, whose queues are known (--app MODULE:APP)" in error
    )
