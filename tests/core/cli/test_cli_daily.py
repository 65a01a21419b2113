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
from streamfw.jobs import Jobs
from tests.core.kept_broker import kept_url, runner
from tests.features.jobs.kit import reaches
from tests.helpers import eventually, pumps_of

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
        "from streamfw.jobs import Jobs\n"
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


@pytest.mark.slow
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


@pytest.mark.slow
def test_each_command_leaves_the_variable_out_beside_a_broker(monkeypatch):
    monkeypatch.setenv("STREAMFW_APP", "daily:app")
    apps = {}
    for words, command in commands_with_an_app(typer.main.get_command(make_program())):
        if any(parameter.name == "broker" for parameter in command.params):
            command.callback = lambda app, words=words, **options: apps.update({words: app})
            with command.make_context(words[-1], ["--broker", NEW], resilient_parsing=True) as context:
                command.invoke(context)
    assert apps.keys() >= {("run",), ("fire",), ("dlq",), ("jobs", "cancel"), ("postgres", "migrate"), ("pause",)}
    assert apps == dict.fromkeys(apps)


def test_a_job_is_cancelled_on_the_typed_broker_and_not_in_the_store_of_the_variable(monkeypatch):
    async def publish(url):
        async with App(name="shop", broker=url, components=[Jobs("orders")]).running() as app:
            await app.publish("orders", 1, message_id="a")

    def state(url):
        return json.loads(run("jobs", "show", "a", "--broker", url, "--json")[1])["state"]

    for url in (OLD, NEW):
        asyncio.run(publish(url))
    write_app(f"brokers={{'db': {OLD!r}}}, store='db', components=[Jobs('orders')]")
    monkeypatch.setenv("STREAMFW_APP", "daily:app")
    assert run("jobs", "cancel", "a", "--broker", NEW)[0] == 0
    monkeypatch.delenv("STREAMFW_APP")
    assert (state(OLD), state(NEW)) == ("waiting", "cancelled")


@pytest.mark.parametrize("words", ["dlq --broker URL list orders.dead", "dlq list orders.dead --broker URL"])
def test_a_broker_overrides_the_variable_in_a_group_too(monkeypatch, words):
    bury(NEW, 1)
    monkeypatch.setenv("STREAMFW_APP", "missing:app")
    assert f"refused on {NEW}" in run(*words.replace("URL", NEW).split())[1]


@pytest.mark.parametrize("words", ["run --until-empty", "check", "create-groups", "fire clean"])
@pytest.mark.parametrize("django_app", [None, "tasks:app"])
def test_a_command_that_needs_an_app_asks_for_it_beside_a_broker(monkeypatch, words, django_app):
    write_app(f"brokers={{'db': {OLD!r}}}, store='db'")
    monkeypatch.setattr("streamfw.cli.app_loading.django_tasks_app", lambda: django_app)
    monkeypatch.setenv("STREAMFW_APP", "daily:app")
    code, _, error = run(*words.split(), "--broker", NEW)
    assert (code, "STREAMFW_APP does not count beside --broker" in error, "daily:app" in error) == (1, True, True)
    assert not list(Path().glob("*.db"))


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


@pytest.mark.sampled
@pytest.mark.slow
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


@pytest.mark.slow
@pytest.mark.parametrize("name", ["orders.dead", "failed"])
def test_jobs_retry_names_the_letter_that_a_move_has_left_in_the_store(name):
    @subscriber("orders", dead_letter=name)
    async def ship(order: int) -> DeadLetter:
        return DeadLetter("refused before the move")

    async def fail():
        jobs = Jobs("orders")
        async with App(ship, name="shop", broker=OLD, components=[jobs]).running() as app:
            for id in ("left", "purged"):
                await reaches(jobs, await app.publish("orders", 1, message_id=id), "dead")

    asyncio.run(fail())
    assert run("dlq", "purge", name, "--id", "purged", "--broker", OLD, "--yes")[0] == 0
    options = f"broker={NEW!r}, brokers={{'db': {OLD!r}}}, store='db', components=[Jobs('orders')]"
    write_app(options, f"dead_letter={name!r}")
    assert run("create-groups", "daily:app")[0] == 0

    code, _, error = run("jobs", "retry", "left", "--app", "daily:app")
    assert (code, "its dead letter is in the store" in error) == (1, True)
    (command,) = re.findall("`streamfw (.*)`", error)
    assert "refused before the move" in run(*shlex.split(command))[1]
    assert "in the store" not in run("jobs", "retry", "purged", "--app", "daily:app")[2]
