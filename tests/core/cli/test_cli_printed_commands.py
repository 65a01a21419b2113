"""The commands that we print, run as a shell would run them, in apps with several brokers."""

import asyncio
import logging
import re
import shlex
import sys
from pathlib import Path

import pytest

from streamfw import App, subscriber
from streamfw.app.suggested_commands import suggesting_options
from streamfw.config.brokers import make_broker
from streamfw.config.command_urls import broker_named_by, command_url, naming_broker_in_errors, with_broker
from streamfw.errors import BrokerRefused
from streamfw.errors.passwords import without_passwords
from streamfw.message import Outgoing
from tests.core.kept_broker import kept, kept_url, put, runner
from tests.helpers import eventually
from tests.local_brokers import waiting

OLD = "sqlite:///old.db"
NEW = "sqlite:///new.db"
run = runner()


@pytest.fixture(autouse=True)
def secret_url(tmp_path, monkeypatch):
    """The URL of a broker that can be reached only with its password."""
    monkeypatch.setattr("streamfw.administration.left_behind.TAKEN_WITHIN_SECONDS", 0.0)
    with kept_url(tmp_path, monkeypatch) as url:
        yield url
    sys.modules.pop("moved", None)


def write_app(arguments, options=""):
    Path("moved.py").write_text(
        "from streamfw import App, subscriber\n"
        f"@subscriber('orders', {options})\n"
        "async def ship(order: int) -> None: ...\n"
        f"app = App(ship, name='shop', {arguments})\n"
    )


def in_new_process(*words, stdin=""):
    """Run a command with a fresh import of the app."""
    sys.modules.pop("moved", None)
    return run(*words, stdin=stdin)


def paste(command, stdin=""):
    program, *words = shlex.split(command)
    assert program == "streamfw"
    return in_new_process(*words, stdin=stdin)


def fill(url, count, name="orders", group="shop"):
    @subscriber(name, group=group)
    async def ship(order: int) -> None: ...

    async def publish():
        await App(ship, name="shop", broker=url).create_groups()
        async with App(broker=url).running() as app:
            await app.publish_many(name, range(count))

    asyncio.run(publish())


def count_at(url, name="orders", group="shop"):
    async def count():
        async with App(broker=url).running() as app:
            return len(await waiting(app, name, group))

    return asyncio.run(count())


@pytest.mark.slow
@pytest.mark.parametrize("source", ["code", "file", "environment", "--broker"])
def test_the_advice_after_a_move_keeps_the_live_messages(source, monkeypatch):
    fill(OLD, 3)
    fill(NEW, 50)
    options = []
    write_app(f"broker={NEW!r}, brokers={{'db': {OLD!r}}}, store='db'" if source == "code" else "")
    if source == "file":
        Path("streamfw.toml").write_text(f'store = "db"\nbrokers.default.url = "{NEW}"\nbrokers.db.url = "{OLD}"')
    elif source != "code":
        monkeypatch.setenv("STREAMFW_STORE", "db")
        monkeypatch.setenv("STREAMFW_BROKERS__DB__URL", OLD)
        if source == "environment":
            monkeypatch.setenv("STREAMFW_BROKERS__DEFAULT__URL", NEW)
        else:
            options = ["--broker", NEW]

    (command,) = re.findall("`(streamfw forget .*?)`", in_new_process("status", "--app", "moved:app", *options)[1])
    code, out, _ = paste(command, stdin="y\n")
    assert (code, f"On {OLD}: Delete the 3 messages at orders" in out) == (0, True)
    assert count_at(NEW) == 50
    assert "forget" not in in_new_process("status", "--app", "moved:app", *options)[1]


def test_it_works_on_a_broker_where_the_subscribers_cannot_run(secret_url):
    fill(NEW, 2)
    put(secret_url, Outgoing(name="orders", body=b"1", message_id="a"))
    write_app(f"broker={NEW!r}, brokers={{'events': {secret_url!r}}}", "transactional=True")
    url = command_url(make_broker("broker", secret_url))
    assert paste(f"streamfw purge orders --broker {url} --app moved:app --yes")[:2] == (0, "1 message deleted.\n")
    assert count_at(NEW) == 2


@pytest.mark.parametrize("source", ["code", "file", "environment"])
def test_the_password_comes_from_the_configuration(secret_url, source, monkeypatch):
    put(secret_url, Outgoing(name="orders.dead", body=b"1", message_id="the-id"))
    options = []
    if source == "code":
        write_app(f"broker={NEW!r}, brokers={{'events': {secret_url!r}}}", "broker='events'")
        fill(NEW, 0)
        options = ["--app", "moved:app"]
    elif source == "file":
        Path("streamfw.toml").write_text(f'brokers.default.url = "{secret_url}"')
    else:
        monkeypatch.setenv("STREAMFW_BROKERS__DEFAULT__URL", secret_url)
    command = re.search("(streamfw .*) shows them", in_new_process("dlq", *options)[1])[1]
    assert "--broker kept://user@" in command
    assert "the-id" in paste(command)[1]
    assert len(kept(secret_url, "orders.dead")) == 1


@pytest.mark.slow
def test_a_command_keeps_its_broker_in_a_shell_that_configures_another(monkeypatch):
    fill(OLD, 0)
    fill(NEW, 0)
    for url in (OLD, NEW):
        run("publish", "ordres", "1", "--broker", url)
    monkeypatch.setenv("STREAMFW_BROKERS__DEFAULT__URL", OLD)
    (command,) = re.findall("`(streamfw purge .*?)`", run("status")[1])
    monkeypatch.setenv("STREAMFW_BROKERS__DEFAULT__URL", NEW)
    assert f"On {OLD}: Delete the 1 message" in paste(command, stdin="y\n")[1]
    assert ["ordres" in run("status", "--broker", url)[1] for url in (OLD, NEW)] == [False, True]


@pytest.mark.slow
def test_the_printed_resume_ends_only_the_pause_that_it_follows(monkeypatch):
    monkeypatch.setattr("streamfw.administration.pausing.wait_until_noticed", lambda: asyncio.sleep(0))
    fill(OLD, 0, group="audit")
    fill(OLD, 0)
    run("pause", "orders", "--group", "audit", "--broker", OLD)
    command = run("pause", "orders", "--group", "shop", "--broker", OLD)[1].partition("To continue, run ")[2]
    assert paste(command)[1] == f"Resumed: orders for shop on {OLD}.\n"


def test_the_advice_in_the_log_of_a_run_names_broker_app_and_file(caplog, monkeypatch):
    fill(OLD, 3, group="former")
    fill(NEW, 50, group="former")
    write_app("")
    config = Path("live settings.toml")
    config.write_text(f'brokers.default.url = "{OLD}"')

    @subscriber("orders")
    async def ship(order: int) -> None: ...

    async def run_until_warned():
        async with App(ship, name="shop", config=config).running():
            await eventually(lambda: "left behind" in caplog.text)

    with caplog.at_level(logging.WARNING), suggesting_options("moved:app", None, config):
        asyncio.run(run_until_warned())
    variable, *words = shlex.split(re.search("If nobody needs them: `(.*?)`", caplog.text)[1])
    monkeypatch.setenv(*variable.split("="))
    monkeypatch.setenv("STREAMFW_BROKERS__DEFAULT__URL", NEW)
    assert variable == f"STREAMFW_CONFIG={config}"
    assert "3 messages deleted" in paste(shlex.join([*words, "--yes"]))[1]
    assert count_at(NEW, group="former") == 50


@pytest.mark.parametrize(
    ("url", "options", "printed"),
    [
        ("postgres://me:hidden@db/shop", {"schema": "jobs"}, "postgres://me@db/shop?schema=jobs"),
        ("postgres:///shop?host=/run/pg&password=hidden", {}, "postgres:///shop?host=/run/pg&schema=streamfw"),
        ("mysql://me:hidden@db/shop", {}, "mysql://me@db/shop"),
        ("amqps://me:hidden@mq/shop?heartbeat=5", {}, "amqps://me@mq/shop?heartbeat=5"),
        ("redis://:hidden@cache/2", {}, "redis://@cache/2"),
        ("nats://:hidden@mq:4222", {}, "nats://@mq:4222"),
        ("kafka://one:9092,two:9092", {}, "kafka://one:9092,two:9092"),
    ],
)
def test_a_url_loses_its_secrets_and_keeps_its_place(url, options, printed):
    broker = make_broker("broker", url, options)  # never connected
    assert command_url(broker) == printed
    assert broker_named_by(printed, {"default": make_broker("broker", NEW), "other": broker}) == "other"


def test_a_command_for_the_store_is_not_sent_to_the_broker():
    text = "run `streamfw postgres migrate`, and `streamfw jobs cancel ID`"
    assert with_broker(text, make_broker("broker", "kafka://one:9092")) == text


def test_an_error_of_a_broker_names_it_once():
    old, new = make_broker("broker", OLD), make_broker("broker", NEW)
    with pytest.raises(BrokerRefused) as refusal, naming_broker_in_errors(new), naming_broker_in_errors(old):
        raise BrokerRefused("run `streamfw forget jobs --group g`, and then `streamfw run shop:app`")
    assert (
        str(refusal.value) == f"run `streamfw forget jobs --group g --broker {OLD}`, and then `streamfw run shop:app`"
    )


def test_a_logged_command_keeps_the_options_of_its_broker():
    command = "`streamfw forget orders --group old --broker 'postgres://shop@db/shop?schema=staging'`"
    assert without_passwords(command) == command
    assert "s3cr3t" not in without_passwords(command.replace("shop@", "shop:s3cr3t@"))
    assert "s3cr3t" not in without_passwords(command.replace("staging", "staging&password=s3cr3t"))
