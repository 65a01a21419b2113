"""Follows docs/migrating/to-another-broker.md to the letter, there and back, with two groups in separate processes."""

import asyncio
import json
import os
import shlex
import signal
import subprocess
import sys
import tomllib
from functools import partial

import pytest

from streamfw import App, Retry, subscriber
from tests.features.commands.cli_kit import commands_on
from tests.helpers import eventually, eventually_blocking
from tests.manual.blocks import ROOT, Page

pytestmark = pytest.mark.timeout(400)
GUIDE = Page(ROOT / "docs/migrating/to-another-broker.md")
CHECK, CREATE, BEFORE_START, BEFORE_STOP = (shlex.split(one.code)[1:] for one in GUIDE.blocks if one.language == "sh")
STORE, PUBLISHERS, ALIAS = (one.code for one in GUIDE.blocks if one.language == "toml")
OLD, NEW = "postgres://localhost/shop", "kafka://localhost:9092"
NAMED = {"sqlite-redis"}
DATABASES = ("sqlite", "postgres", "mysql")
MOVES = [
    pytest.param(store, broker, marks=() if f"{store}-{broker}" in NAMED else pytest.mark.repetition)
    for store in DATABASES
    for broker in ("redis", "nats", "rabbit", "kafka", *DATABASES)
    if broker != store
]
SHOP = """
from typing import Annotated
from streamfw import App, Publisher, subscriber

def note(what, number):
    with open(what, "a") as file:
        print(number, file=file)

@subscriber("orders-ID", group="billing-ID", ordered_by="key", transactional=True)
async def bill(order: int, reminders: Annotated[Publisher[int], "reminders-ID"]) -> None:
    await reminders.publish(order, delay=3600, message_id=f"reminder-{order}")
    note("billed", order)

@subscriber("orders-ID", group="shipping-ID", ordered_by="key")
async def ship(order: int) -> None:
    note("shipped", order)

@subscriber("reminders-ID", group="reminding-ID")
async def remind(order: int) -> None:
    note("reminded", order)

def app(): return App(bill, ship, remind, name="shop-ID")
def billing(): return App(bill, remind, name="shop-ID")
def shipping(): return App(ship, name="shop-ID")
"""


def url_of(kind, request, directory):
    get = request.getfixturevalue
    match kind:
        case "sqlite":
            return f"sqlite:///{directory}/shop.db?busy_timeout=120"
        case "postgres":
            return get("database").dsn
        case "mysql":
            return f"{get('mysql').url}?ssl_mode=disabled"
        case "redis" | "nats":
            return get(f"own_{kind}").url
        case "rabbit":
            return get("rabbit").url
    return f"{get('kafka').url}?create_topics=true&partitions=2"


class Shop:
    """A service in `directory`, and its operator. Its names have an id, because other tests share the servers."""

    def __init__(self, directory, store, monkeypatch):
        self.directory, self.store, self.id = directory, store, os.urandom(4).hex()
        self.module = f"shop_{self.id}"
        (directory / f"{self.module}.py").write_text(SHOP.replace("ID", self.id))
        self._run = commands_on(store, directory, monkeypatch, columns=400)
        monkeypatch.delenv("STREAMFW_BROKERS__DEFAULT__URL")
        self.orders, self.workers = 0, []

    def configuration(self, broker, alias=None):
        """Write the guide's settings for a broker, and return the file."""
        settings = tomllib.loads(STORE.replace(OLD, self.store))
        settings["brokers"] |= tomllib.loads(PUBLISHERS.replace(NEW, broker))["brokers"]
        text = f'store = "{settings["store"]}"\n' + (ALIAS.replace(NEW, alias) if alias else "")
        text += "".join(f'[brokers.{name}]\nurl = "{one["url"]}"\n' for name, one in settings["brokers"].items())
        path = self.directory / f"{os.urandom(4).hex()}.toml"
        path.write_text(text)
        (self.directory / "streamfw.toml").write_text(text)
        return path

    def command(self, words, old, new, *more):
        own = {OLD: old, NEW: new, "shop:app": f"{self.module}:app"}
        return self._run(*[own.get(word, word) for word in words], *more)

    def start(self, app, configuration):
        command = [sys.executable, "-m", "streamfw.cli", "run", f"{self.module}:{app}", "--config", configuration]
        log = self.directory / f"{len(self.workers)}.log"
        with log.open("wb") as file:
            worker = subprocess.Popen(command, env=os.environ | {"PYTHONPATH": str(ROOT)}, stdout=file, stderr=file)
        self.workers.append(worker)
        self.until(lambda: f"shop-{self.id} runs with" in log.read_text())
        return worker

    def start_both(self, configuration):
        return [self.start("billing", configuration), self.start("shipping", configuration)]

    def stop(self, workers):
        for worker in workers:
            worker.send_signal(signal.SIGTERM)
        while workers:
            assert workers.pop().wait(120) == 0

    def until(self, condition):
        def reached():
            assert not any(worker.poll() for worker in self.workers), "a worker has failed"
            return condition()

        eventually_blocking(reached, 120)

    def as_publisher(self, configuration, work):
        async def run():
            async with App(name=f"shop-{self.id}", config=configuration).running() as app:
                await work(app)

        asyncio.run(run())

    def publish(self, configuration):
        async def publish(app):
            for order in range(self.orders, self.orders + 6):
                await app.publish(f"orders-{self.id}", order, key=str(order % 2))

        self.as_publisher(configuration, publish)
        self.orders += 6

    def remind_now(self, configuration, orders):
        async def reschedule(app):
            for order in orders:
                await eventually(partial(app.reschedule, f"reminders-{self.id}", 0, message_id=f"reminder-{order}"))

        self.as_publisher(configuration, reschedule)

    def noted(self, what):
        path = self.directory / what
        return [int(line) for line in path.read_text().split()] if path.exists() else []


class Move:
    """One move from the broker `old` to `new`."""

    def __init__(self, shop, old, new, configuration, workers):
        self.shop, self.old, self.new = shop, old, new
        self.old_configuration, self.old_workers = configuration, workers

    def remaining(self, words, names=""):
        code, text, error = self.shop.command(words, self.old, self.new, "--json")
        assert text, error
        found = json.loads(text)
        assert code == (1 if found else 0)
        return [one["what"] for one in found if one["name"].startswith(names)]

    def wait_for(self, words, names=""):
        """Return when the command lists none of these names."""

        def is_empty():
            found = self.remaining(words, names)
            if found and not self.old_workers:
                self.old_workers += self.shop.start_both(self.old_configuration)
            elif found and all(one.startswith("the broker does not tell") for one in found):
                self.shop.stop(self.old_workers)
            return not found

        self.shop.until(is_empty)

    def follow_the_guide(self):
        """Return the new configuration and its workers."""
        shop, old, new = self.shop, self.old, self.new
        reminded = len(shop.noted("reminded"))
        assert shop.command(CHECK, old, new)[0] == 0  # step 1
        code, text, error = shop.command(CREATE, old, new)  # step 2
        assert code == 0 and "left out" not in text, error
        shop.publish(self.old_configuration)
        on_old = shop.orders

        shop.publish(shop.configuration(new))  # step 3

        self.wait_for(BEFORE_START, ("orders", "outbox"))  # step 4
        assert len(shop.noted("billed")) == len(shop.noted("shipped")) == on_old
        configuration = shop.configuration(new, alias=None if old == shop.store else old)
        workers = [shop.start("billing", configuration)]
        shop.until(lambda: len(shop.noted("billed")) == shop.orders)
        workers.append(shop.start("shipping", configuration))
        shop.until(lambda: len(shop.noted("shipped")) == shop.orders)

        if old == shop.store:  # step 5; the reminders of the new side wait in the same database, and do not count
            shop.until(lambda: self.remaining(BEFORE_STOP) == [f"{on_old - reminded} delayed"])
            shop.remind_now(configuration, range(reminded, on_old))
        self.wait_for(BEFORE_STOP)
        while self.old_workers:
            shop.stop(self.old_workers)
            self.wait_for(BEFORE_STOP)
        return configuration, workers


@pytest.mark.parametrize(("store", "broker"), MOVES)
def test_the_guide_moves_two_groups_there_and_back(store, broker, request, tmp_path, monkeypatch, migrated):
    store, broker = (url_of(kind, request, tmp_path) for kind in (store, broker))
    shop = Shop(tmp_path, store, monkeypatch)
    try:
        configuration = shop.configuration(store)
        workers = shop.start_both(configuration)
        configuration, workers = Move(shop, store, broker, configuration, workers).follow_the_guide()
        configuration, workers = Move(shop, broker, store, configuration, workers).follow_the_guide()
        shop.remind_now(configuration, range(len(shop.noted("reminded")), shop.orders))
        shop.until(lambda: len(shop.noted("reminded")) >= shop.orders)
        shop.stop(workers)
    finally:
        for worker in shop.workers:
            worker.kill()
            worker.wait()
        for log in sorted(tmp_path.glob("*.log")):
            print(log.read_text())  # shown if the test has failed
    orders = list(range(shop.orders))
    assert sorted(shop.noted("reminded")) == orders
    for what in ("billed", "shipped"):
        assert sorted(shop.noted(what), key=lambda order: order % 2) == orders[::2] + orders[1::2]


@subscriber("mails")
async def postpone(number: int) -> None:
    raise Retry(after=3600)


def postponing():
    return App(postpone, name="shop")


@pytest.mark.rabbit
async def test_a_retry_remains_on_rabbitmq(rabbit, tmp_path, monkeypatch):
    run = commands_on(rabbit.url, tmp_path, monkeypatch, columns=200)
    async with postponing().running() as app:
        await app.publish("mails", 1)
        await eventually(lambda: app.snapshot().subscribers[0].counters["retried"])
    code, text, _ = await asyncio.to_thread(run, "status", "--app", f"{__name__}:postponing", "--remaining", "--json")
    assert (code, json.loads(text)) == (1, [{"name": "mails", "group": "shop", "what": "1 delayed"}])
