"""Mistakes of the first quarter of an hour: each error says what happened, where, and what to do."""

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from streamfw import App, Batch, subscriber
from streamfw.administration.left_behind import takeover_advice
from streamfw.broker import QueueStatus
from streamfw.cli.app_loading import load_app
from streamfw.cli.output import CommandError
from streamfw.config.brokers import make_broker
from streamfw.config.reading import read
from streamfw.errors import ConfigError, Unsupported
from streamfw.memory import MemoryBroker
from tests.conformance.synthetic import PositionalBroker
from tests.helpers import PATIENCE


def mistakes(app: App) -> str:
    with pytest.raises(ExceptionGroup) as caught:
        app.build()
    return str(caught.value)


@pytest.mark.parametrize(
    ("option", "said"),
    [
        ("max_retries", "max_retries: there is no such option; known are broker, "),
        ("atempts", "atempts: there is no such option; did you mean 'attempts'?"),
    ],
)
def test_options_under_other_names(option: str, said: str) -> None:
    options: Any = {option: 3}

    @subscriber("orders", **options)
    async def ship(order: int) -> None: ...

    text = mistakes(App(ship))
    assert said in text
    assert f"test_first_steps.py:{ship.__code__.co_firstlineno}" in text, "where it is"


def test_the_time_zone_of_a_broker_is_not_that_of_a_schedule() -> None:
    with pytest.raises(ConfigError, match="unknown option") as raised:
        make_broker("brokers.default", "sqlite:///shop.db", {"timezone": "UTC"})
    assert "@cron" not in str(raised.value)


def test_the_group_to_forget_after_a_renaming_is_not_the_one_with_the_backlog() -> None:
    advice = takeover_advice(
        QueueStatus(name="orders", group="shipping", waiting=1),
        ["billing", "dispatch"],
        lambda *words: " ".join(["streamfw", *words]),
    )
    assert "GROUP is the one that you have replaced by 'shipping'" in advice


def test_a_number_as_the_limit_of_a_batch() -> None:
    @subscriber("orders", limit=10, batch=Batch(5))
    async def ship(orders: list[int]) -> None: ...

    assert "limit: 10 is neither a Limit(count, per=seconds)" in mistakes(App(ship))


@pytest.mark.parametrize(
    ("variable", "said"),
    [
        (
            "STREAMFW_BROKERS__DEFAULT__URI",
            "brokers.default.uri: unknown option; did you mean 'url'? (set by STREAMFW_BROKERS__DEFAULT__URI)",
        ),
        (
            "STREAMFW_BROKER__DEFAULT__URL",
            "STREAMFW_BROKER__DEFAULT__URL: name the variable STREAMFW_BROKERS__DEFAULT__URL",
        ),
    ],
)
def test_misspelt_variables(variable: str, said: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    _, errors = read(environ={variable: "memory://"})
    assert [str(error) for error in errors] == [said]


async def test_an_app_with_one_broker() -> None:
    async with App(broker="memory://").running() as app:
        assert isinstance(app.broker(), MemoryBroker)
    assert "is the broker 'default', which brokers= names too" in mistakes(
        App(broker="memory://", brokers={"default": "memory://"})
    )


async def test_a_request_where_there_are_no_replies() -> None:
    async with App(broker=PositionalBroker()).running() as app:
        with pytest.raises(Unsupported, match=r"request\(\): broker 'default' has no replies; publish the answer"):
            await app.request("price", 1, int)


FACTORY = """
from streamfw import App

def make() -> App:
    return App(name="made")

def needs(url): ...

def fails():
    raise LookupError("no such table")
"""


def test_a_function_that_creates_the_app(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "factory_of_apps.py").write_text(FACTORY)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    assert load_app("factory_of_apps:make").settings.name == "made"
    with pytest.raises(CommandError, match=r"needs arguments \(url\)"):
        load_app("factory_of_apps:needs")
    with pytest.raises(CommandError, match=r"calling 'factory_of_apps:fails' failed: LookupError: no such table"):
        load_app("factory_of_apps:fails")


WITHOUT_CLIENT = """
import sys
sys.modules[{client!r}] = None
from streamfw.config.brokers import make_broker
try:
    import streamfw_{extra}
except ImportError as error:
    print(error)
make_broker("brokers.default", "{scheme}://host")
"""


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("scheme", "client", "extra"),
    [
        ("kafka", "aiokafka", "kafka"),
        ("amqp", "aiormq", "rabbit"),
        ("postgres", "asyncpg", "postgres"),
        ("mysql", "asyncmy", "mysql"),
        ("redis", "hiredis", "redis"),
        ("nats", "nats", "nats"),
    ],
)
@pytest.mark.slow
def test_a_missing_client_names_its_extra(scheme: str, client: str, extra: str) -> None:
    code = WITHOUT_CLIENT.format(scheme=scheme, client=client, extra=extra)
    run = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    package = {"nats": "nats-py"}.get(client, client)
    assert run.stdout == f"streamfw_{extra} needs {package}: pip install 'streamfw[{extra}]'\n"
    assert run.stderr.endswith(f" {client}; install it with: pip install 'streamfw[{extra}]'\n")


WINDOWS = """
import asyncio, logging, os, random, signal, threading, concurrent.futures.thread

class Loop(asyncio.SelectorEventLoop):
    def add_signal_handler(self, *arguments): raise NotImplementedError
    def remove_signal_handler(self, *arguments): raise NotImplementedError

asyncio.SelectorEventLoop = asyncio.new_event_loop = Loop
asyncio.events.new_event_loop = asyncio.runners.events.new_event_loop = Loop
del signal.SIGHUP, os.register_at_fork

from streamfw import App, subscriber

@subscriber("orders")
async def ship(order: int) -> None:
    print("shipped", order, flush=True)
    threading.Thread(target=os.kill, args=(os.getpid(), signal.SIGTERM)).start()

async def lifespan(app):
    task = asyncio.create_task(publish(app))
    yield

async def publish(app):
    while True:
        try:
            return await app.publish("orders", 1)
        except Exception:
            await asyncio.sleep(0.01)

app = App(ship, broker="memory://", lifespan=lifespan)
app.run()
print("drained", flush=True)
"""


@pytest.mark.slow
def test_it_runs_where_signals_are_those_of_windows(tmp_path: Path) -> None:
    """Without SIGHUP, and without an event loop that handles signals."""
    (tmp_path / "streamfw.toml").write_text("uvloop = false")
    command = [sys.executable, "-c", WINDOWS]
    run = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False, timeout=PATIENCE)
    assert run.stdout.split() == ["shipped", "1", "drained"], run.stderr
    assert run.returncode == 0
