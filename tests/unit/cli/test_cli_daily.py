"""The variable ``STREAMFW_APP``, an app's version in ``status``, and the dead letters that a move has left."""

import asyncio
import json
import re
import shlex
import sys
from pathlib import Path

import pytest
import typer

from streamfw import App, DeadLetter, subscriber
from streamfw.cli.commands import make_program
from tests.helpers import eventually, pumps_of
from tests.unit.kept_broker import kept_url, runner

OLD = "sqlite:///old.db"
NEW = "sqlite:///new.db"


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    with kept_url(tmp_path, monkeypatch):
        yield
    sys.modules.pop("daily", None)


def run(*words):
    """Run a command with a fresh import of the app."""
    sys.modules.pop("daily", None)
    return runner()(*words)


def write_app(arguments, options=""):
    Path("daily.py").write_text(
        "from streamfw import App, subscriber\n"
        f"@subscriber('orders', {options})\n"
        "async def ship(order: int) -> None: ...\n"
        f"app = App(ship, name='shop', {arguments})\n"
    )


# ------------------------------------------------------------------ STREAMFW_APP


def commands_with_an_app(command, words=()):
    if any(parameter.name == "app" for parameter in command.params):
        yield words, command
    for name, subcommand in getattr(command, "commands", {}).items():
        yield from commands_with_an_app(subcommand, (*words, name))


def test_each_command_that_takes_an_app_reads_the_variable(monkeypatch):
    monkeypatch.setenv("STREAMFW_APP", '"daily:app"\r')  # as a file of variables may leave it
    apps = {}
    for words, command in commands_with_an_app(typer.main.get_command(make_program())):
        apps[" ".join(words)] = command.make_context(words[-1], [], resilient_parsing=True).params["app"]
    assert apps.keys() >= {
        "run",
        "check",
        "asyncapi",
        "fire",
        "status",
        "dlq",
        "dlq list",
        "postgres wal",
        "kafka seek",
    }
    assert apps == dict.fromkeys(apps, "daily:app")


@pytest.mark.parametrize(
    ("variable", "words"),
    [
        ("daily:app", "dlq list orders.dead"),
        ("missing:app", "dlq list orders.dead --app daily:app"),
        ("missing:app", "dlq --app daily:app list orders.dead"),
        ("", f"dlq list orders.dead --broker {NEW}"),
    ],
)
def test_the_command_line_overrides_the_variable(monkeypatch, variable, words):
    write_app(f"broker={NEW!r}")
    monkeypatch.setenv("STREAMFW_APP", "daily:app")
    assert run("create-groups")[0] == 0
    monkeypatch.setenv("STREAMFW_APP", variable)
    assert run(*words.split()) == (0, "orders.dead is empty.\n", "")


@pytest.mark.parametrize("target", ["dayly:app", "daily:ap", "daily"])
def test_an_error_names_the_variable(monkeypatch, target):
    write_app("")
    assert "STREAMFW_APP" not in run("status", "--app", target)[2]
    monkeypatch.setenv("STREAMFW_APP", target)
    code, _, error = run("status")
    assert (code, error.startswith("error: STREAMFW_APP: ")) == (1, True)


def test_a_new_table_is_designed_without_the_app(monkeypatch):
    monkeypatch.setenv("STREAMFW_APP", "missing:app")
    code, out, _ = run("postgres", "ddl", "mails", "--form", "rowlock")
    assert (code, "create table" in out) == (0, True)


@pytest.mark.parametrize(
    ("target", "advice"),
    [
        ("daily.py:bus", "as an import does: daily:bus"),
        ("daily.py", "as an import does: daily:bus"),
        ("dayly.py:bus", "did you mean 'daily'?"),
    ],
)
def test_the_app_that_is_suggested_for_a_path_exists(target, advice):
    Path("daily.py").write_text("from streamfw import App\nbus = App()")
    assert run("check", target)[2].strip().endswith(advice)


# ------------------------------------------------------------------ the version


async def test_status_shows_the_version_of_each_process(monkeypatch):
    monkeypatch.setattr("streamfw.app.process_report.CHECK_INTERVAL_SECONDS", 0.02)

    @subscriber("orders")
    async def ship(order: int) -> None: ...

    async def versions():
        out = (await asyncio.to_thread(run, "status", "--broker", NEW))[1]
        return sorted(re.findall(r"release-\d", out))

    monkeypatch.setenv("STREAMFW_VERSION", "release-0")  # of the image
    monkeypatch.setenv("STREAMFW_APP_VERSION", "release-1")
    old = App(ship, name="shop", broker=NEW)
    new = App(ship, name="shop", broker=NEW, version="release-2")
    async with old.running(), new.running():
        await eventually(lambda: _equals(versions(), ["release-1", "release-2"]))


async def _equals(awaitable, expected):
    return await awaitable == expected


# ------------------------------------------------------------------ dead letters after a move


def bury(url, count, **options):
    @subscriber("orders", **options)
    async def ship(order: int) -> DeadLetter:
        return DeadLetter(f"refused on {url}")

    async def fail():
        async with App(ship, name="shop", broker=url).running() as app:
            await app.publish_many("orders", range(count))
            await eventually(lambda: pumps_of(app)[0].counters.settled == count)

    asyncio.run(fail())


@pytest.mark.parametrize("name", ["orders.dead", "failed"])
@pytest.mark.parametrize("is_forgotten", [False, True])
@pytest.mark.parametrize("new_letters", [0, 1])
def test_dlq_and_status_agree_on_the_letters_in_the_store(name, is_forgotten, new_letters):
    bury(OLD, 3, dead_letter=name)
    bury(NEW, new_letters, dead_letter=name)
    if is_forgotten:
        assert run("forget", "orders", "--group", "shop", "--broker", OLD, "--yes")[0] == 0
    write_app(f"broker={NEW!r}, brokers={{'db': {OLD!r}}}, store='db'", f"dead_letter={name!r}")
    app = ("--app", "daily:app")

    def letters(command):
        queues = json.loads(run(command, *app, "--json")[1])
        return {(queue["broker"], queue["name"]): queue["waiting"] for queue in queues if queue["dead_letters"]}

    expected = {(OLD, name): 3} | ({(NEW, name): 1} if new_letters else {})
    assert letters("dlq") == letters("status") == expected

    # Each printed command shows the letters of its broker.
    commands = re.findall("streamfw (dlq list .*) shows", run("dlq", *app)[1])
    shown = [run(*shlex.split(command))[1] for command in commands]
    assert sorted(out.count(f"refused on {OLD}") for out in shown) == [0] * new_letters + [3]

    # A command for the app's own broker does not hide the others.
    (command,) = re.findall("`streamfw (.*)`", run("dlq", "list", name, *app)[2])
    assert run(*shlex.split(command))[1].count(f"refused on {OLD}") == 3
