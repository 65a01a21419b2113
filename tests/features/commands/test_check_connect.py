"""``streamfw check --connect`` without a server. `generated/guarantees/test_preflight.py` has it on every broker."""

import asyncio
import socket
import sys
from types import SimpleNamespace

import pytest

from streamfw import App, QueueTable, subscriber
from streamfw_sqlite.connection import SqliteConnection
from tests.features.commands.cli_kit import commands_on
from tests.features.store.store_kit import sql

TABLE = QueueTable("mail", id="id", form="lease", leased_until="locked_until")
MAIL = "create table mail (id integer primary key, number integer, locked_until integer)"


def reader(source, **options):
    async def send(mail: dict) -> None: ...

    return subscriber(source, **options)(send)


@pytest.fixture
def check(tmp_path, monkeypatch):
    run = commands_on("", tmp_path, monkeypatch, columns=2000, secret="hunter2")
    monkeypatch.delenv("STREAMFW_BROKERS__DEFAULT__URL")

    def check(app, *words):
        monkeypatch.setitem(sys.modules, "checked", SimpleNamespace(app=app))
        code, _, errors = run("check", "checked:app", *words)
        return code, errors

    return check


@pytest.mark.parametrize("scheme", ["sqlite", "postgres+embedded"])
def test_a_database_that_the_start_would_create_stays_missing(check, tmp_path, scheme):
    url = f"{scheme}:///{tmp_path}/data"
    assert check(App(reader("orders"), name="shop", broker=url), "--connect") == (0, "")
    code, errors = check(App(reader(TABLE), name="shop", broker=url), "--connect")
    assert code == 1
    assert "'mail'" in errors
    assert list(tmp_path.iterdir()) == []


def test_a_file_that_cannot_be_created_is_refused(check, tmp_path):
    code, errors = check(App(name="shop", broker=f"sqlite:///{tmp_path}/missing/shop.db"), "--connect")
    assert code == 1
    assert "its directory must exist" in errors


@pytest.mark.long
def test_only_the_start_needs_a_url(check, tmp_path):
    assert check(App(reader("orders"), name="shop")) == (0, "")
    code, errors = check(App(reader("orders"), name="shop"), "--connect")
    assert code == 1
    assert "STREAMFW_BROKERS__DEFAULT__URL" in errors
    assert check(App(reader("orders"), name="shop"), "--connect", "--broker", f"sqlite:///{tmp_path}/a.db") == (0, "")


def test_a_configuration_file_names_the_servers(check, tmp_path, monkeypatch):
    monkeypatch.setenv("STREAMFW_CONFIG", "")  # the command sets it
    (tmp_path / "production.toml").write_text('brokers.default.url = "sqlite:///missing/shop.db"')
    code, errors = check(App(reader("orders"), name="shop"), "--connect", "--config", "production.toml")
    assert code == 1
    assert "missing/shop.db" in errors


def test_the_refusals_of_the_build_and_the_start_come_in_one_run(check, tmp_path):
    for name in ("a", "b"):
        sql(tmp_path / f"{name}.db", MAIL)
    brokers = {"default": f"sqlite:///{tmp_path}/a.db", "db": f"sqlite:///{tmp_path}/b.db"}
    missing = QueueTable("missing", id="id", form="lease", leased_until="locked_until")
    nameless = App(reader("orders"), reader(TABLE), reader(missing), brokers=brokers, store="db")
    code, errors = check(nameless, "--connect")
    assert code == 1
    for text in ('name="default"', "table 'mail': both", "'missing'"):
        assert text in errors


def test_a_table_that_only_the_store_has_is_checked_there(check, tmp_path):
    sql(tmp_path / "b.db", MAIL)
    brokers = {"default": f"sqlite:///{tmp_path}/a.db", "db": f"sqlite:///{tmp_path}/b.db"}
    assert check(App(reader(TABLE), name="shop", brokers=brokers, store="db"), "--connect") == (0, "")
    assert [path.name for path in tmp_path.iterdir()] == ["b.db"]


@pytest.mark.slow
def test_each_unreachable_server_is_named(check):
    with socket.socket() as closed:  # it has the port, and does not listen
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        brokers = {name: f"{name}://shop:hunter2@{address}/0" for name in ("postgres", "mysql", "amqp", "redis")}
        brokers |= {"default": "memory://", "nats": f"nats://{address}", "kafka": f"kafka://{address}"}
        code, errors = check(App(name="shop", brokers=brokers), "--connect")
    assert code == 1
    for name in brokers.keys() - {"default"}:
        assert f"broker {name!r}: " in errors


def test_a_server_that_does_not_answer_ends_its_checks(check, tmp_path, monkeypatch):
    monkeypatch.setattr("streamfw.app.preflight.STEP_TIMEOUT_SECONDS", 0.01)
    monkeypatch.setattr(SqliteConnection, "begin_read_only", lambda _: asyncio.Event().wait())
    code, errors = check(App(reader(TABLE), name="shop", broker=f"sqlite:///{tmp_path}/a.db"), "--connect")
    assert code == 1
    assert "no answer from sqlite" in errors
    assert "'mail'" not in errors


@pytest.fixture
def command(tmp_path, monkeypatch):
    run = commands_on("", tmp_path, monkeypatch, columns=2000, secret="hunter2")
    monkeypatch.delenv("STREAMFW_BROKERS__DEFAULT__URL")

    def command(app, *words):
        monkeypatch.setitem(sys.modules, "checked", SimpleNamespace(app=app))
        code, output, errors = run(*words, "checked:app")
        return code, output + errors

    return command


def test_a_missing_url_does_not_hide_the_missing_name(check):
    code, errors = check(App(reader("orders")), "--connect")
    assert code == 1
    assert "STREAMFW_BROKERS__DEFAULT__URL" in errors
    assert "unless the URL is memory://" in errors
    assert "has no name" not in check(App(reader("orders", group="shop")), "--connect")[1]


@pytest.mark.parametrize("options", [[], ["--all"]])
def test_a_broker_without_a_url_has_no_guarantees(command, options):
    code, output = command(App(reader("orders")), "check", *options)
    assert code == 0
    assert "memory" not in output
    assert "--broker URL" in output


@pytest.mark.parametrize("words", ["publish orders 1 --app", "create-groups", "status --app", "peek orders --app"])
def test_a_command_names_the_missing_url(command, words):
    code, output = command(App(reader("orders"), name="shop"), *words.split())
    assert code == 1
    assert "STREAMFW_BROKERS__DEFAULT__URL" in output
    assert "memory://" not in output


@pytest.mark.long
@pytest.mark.parametrize("scheme", ["sqlite", pytest.param("postgres+embedded", marks=pytest.mark.slow)])
@pytest.mark.parametrize(("name", "queue"), [("shop", "orders"), ("default", "sales")], ids=["group", "queue"])
def test_messages_that_would_be_left_behind_are_reported(command, tmp_path, monkeypatch, scheme, name, queue):
    monkeypatch.setattr("streamfw.administration.left_behind.TAKEN_WITHIN_SECONDS", 0.0)
    url = f"{scheme}:///{tmp_path}/data"
    former = App(reader("orders"), name="default", broker=url)

    async def fill():
        await former.create_groups()
        async with former.running(subscribe=False):
            await former.publish("orders", {})

    asyncio.run(fill())
    code, output = command(App(reader(queue), name=name, broker=url), "check", "--connect")
    assert code == 0
    assert "are left behind" in output
    assert "forget orders --group default --broker" in output
    assert "left behind" not in command(former, "check", "--connect")[1]
