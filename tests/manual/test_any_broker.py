"""The example `any_broker` has the same effects on every broker with every store, also when a process is killed."""

import json
import os
import shutil
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.exc import DBAPIError

from tests.helpers import eventually_blocking

pytestmark = pytest.mark.timeout(400)
ROOT = Path(__file__).parents[2]
BROKERS = ("memory", "sqlite", "postgres", "mysql", "redis", "nats", "rabbit", "kafka")
DRIVERS = {
    "sqlite": ("sqlite+aiosqlite", "sqlite"),
    "postgres": ("postgresql+asyncpg", "postgresql+psycopg"),
    "mysql": ("mysql+asyncmy", "mysql+pymysql"),
}
NAMED = {"redis-sqlite"}
PAIRS = [
    pytest.param(broker, store, marks=() if f"{broker}-{store}" in NAMED else pytest.mark.repetition)
    for broker in BROKERS
    for store in DRIVERS
]
ORDERS = 30


class Shop:
    """A copy of the example. Only its configuration file and DATABASE_URL differ between the tests."""

    def __init__(self, request, directory, store):
        self._request, self._started = request, []
        self.folder = Path(shutil.copytree(ROOT / "examples" / "any_broker", directory / "shop"))
        self._log = directory / "log"
        self.store = self._url_of(store)
        url = make_url(request.getfixturevalue("database").dsn if store == "postgres" else self.store.partition("?")[0])
        for_the_shop, for_the_test = (url.set(drivername=driver) for driver in DRIVERS[store])
        if store == "sqlite":
            for_the_shop = for_the_shop.update_query_dict({"timeout": "120"})
        self._engine = create_engine(for_the_test)
        self._environ = {name: value for name, value in os.environ.items() if not name.startswith("STREAMFW_")}
        self._environ |= {"PYTHONPATH": str(ROOT), "DATABASE_URL": for_the_shop.render_as_string(hide_password=False)}

    def _url_of(self, kind):
        get = self._request.getfixturevalue
        match kind:
            case "memory":
                return "memory://"
            case "sqlite":
                return f"sqlite:///{self.folder}/shop.db?lease=3&busy_timeout=120"
            case "postgres":
                return f"{get('database').dsn}&lease=3&command_timeout=60"
            case "mysql":
                return f"{get('mysql').url}?lease=3&command_timeout=60&ssl_mode=disabled"
            case "redis" | "nats":
                return f"{get(f'own_{kind}').url}?lease=3"
            case "rabbit":
                return get("rabbit").url
        return f"{get('own_kafka').facts.url}?create_topics=true&partitions=2&session_timeout=6"

    def configure(self, broker):
        brokers = f'[brokers.default]\nurl = "{self._url_of(broker)}"\n[brokers.db]\nurl = "{self.store}"\n'
        (self.folder / "streamfw.toml").write_text(f'store = "db"\n{brokers}')

    def start(self, *command, **environ):
        with self._log.open("ab") as log:
            environ = {**self._environ, **environ}
            process = subprocess.Popen([sys.executable, *command], cwd=self.folder, env=environ, stdout=log, stderr=log)
        self._started.append(process)
        return process

    def run(self, *arguments):
        command = [sys.executable, "-m", "streamfw.cli", *arguments]
        done = subprocess.run(command, cwd=self.folder, env=self._environ, capture_output=True, text=True, timeout=120)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def start_worker(self):
        before = self.log().count("shop runs with")
        worker = self.start("-m", "streamfw.cli", "run", "shop:app")
        self.until(lambda: self.log().count("shop runs with") > before, worker)
        return worker

    def until(self, condition, *running):
        def reached():
            assert all(process.poll() is None for process in running), "a process has ended"
            return condition()

        eventually_blocking(reached, 200)

    def log(self):
        return self._log.read_text() if self._log.exists() else ""

    def steps(self, what):
        try:
            with self._engine.connect() as sql:
                return list(sql.scalars(text("select about from step where what = :what order by id"), {"what": what}))
        except DBAPIError:  # the table does not exist yet
            return []

    def close(self):
        for process in self._started:
            process.kill()
            process.wait()
        self._engine.dispose()
        print(self.log())  # shown if the test has failed


@pytest.fixture
def shop(request, tmp_path, store, migrated):
    made = Shop(request, tmp_path, store)
    yield made
    made.close()


def assert_sold_once_and_in_order(shop, orders):
    for rest, customer in enumerate(("ada", "bob", "eve")):
        sold = [step for step in shop.steps("sold") if step.startswith(customer)]
        assert sold == [f"{customer} {number}" for number in orders if number % 3 == rest]
    assert sorted(map(int, shop.steps("shipped"))) == list(orders)
    assert sorted(map(int, shop.steps("reminded"))) == list(orders[4::5])
    assert set(Counter(shop.steps("reported")).values()) == {1}


@pytest.mark.parametrize(("broker", "store"), PAIRS)
def test_the_effects_are_the_same(shop, broker):
    shop.configure(broker)
    if broker == "memory":  # its messages end with the process
        customers = shop.start("customers.py", str(ORDERS))
    else:
        first = shop.start_worker()
        customers = shop.start("customers.py", str(ORDERS), STREAMFW_ONLY="pay")
        shop.until(lambda: len(shop.steps("sold")) >= 5, first, customers)
        first.kill()
        second = shop.start_worker()
    assert customers.wait(300) == 0
    if broker != "memory":
        shop.until(lambda: shop.log().count("a newsletter for") >= 3, second)
        second.send_signal(signal.SIGTERM)
        assert second.wait(60) == 0
        assert shop.log().count("a newsletter for") == 3
    assert_sold_once_and_in_order(shop, range(1, ORDERS + 1))
    assert sorted(shop.steps("invoiced")) == ["ada", "bob", "eve"]
    assert shop.start("-m", "pytest", "-q", "-o", "asyncio_mode=auto", "-p", "no:cacheprovider").wait(200) == 0
    assert "5 passed" in shop.log()


TRAFFIC = """
import asyncio, itertools, pathlib, sys
from customers import CUSTOMERS, place
from shop import Order
from tables import engine

async def main(first, stop):
    for number in itertools.count(first):
        if stop.exists():
            return await engine.dispose()
        await place(Order(number, CUSTOMERS[number % 3]))
        await asyncio.sleep(0.2)

asyncio.run(main(int(sys.argv[1]), pathlib.Path(sys.argv[2])))
"""
CLOSING = """
import asyncio, sys
from customers import CUSTOMERS
from shop import app

async def main(count):
    async with app.running():
        for number in range(1, count + 1):
            if number % 5:
                assert await app.cancel("reminders", message_id=f"reminder-{number}")
            else:
                assert await app.reschedule("reminders", 0, message_id=f"reminder-{number}")
        for customer in CUSTOMERS:
            while await app.cancel("invoices", unique_key=customer):
                pass

asyncio.run(main(int(sys.argv[1])))
"""


@pytest.mark.long
@pytest.mark.kafka
@pytest.mark.parametrize("store", ["postgres"])
def test_the_guide_moves_the_shop_from_postgres_to_kafka_under_traffic(shop):
    def publisher(name):
        before = len(shop.steps("ordered"))
        process = shop.start("-c", TRAFFIC, str(before + 1), name)
        shop.until(lambda: len(shop.steps("ordered")) >= before + 10, process)
        return process

    def stop_publisher(process, name):
        (shop.folder / name).touch()
        assert process.wait(60) == 0

    def left_in_postgres(*names):
        queues = json.loads(shop.run("status", "--broker", shop.store, "--json"))
        return sum(one["waiting"] + one["delayed"] + one["in_work"] for one in queues if one["name"] in names)

    shop.configure("postgres")  # step 1
    old_worker, old_publisher = shop.start_worker(), publisher("old")
    assert "could move" in shop.run("check", "shop:app", "--broker", "kafka://127.0.0.1:1")

    shop.configure("kafka")
    shop.run("create-groups", "shop:app")  # step 2
    stop_publisher(old_publisher, "old")  # step 3
    on_postgres = len(shop.steps("ordered"))
    new_publisher = publisher("new")

    shop.until(lambda: not left_in_postgres("orders"), old_worker)  # step 4
    assert len(shop.steps("sold")) == left_in_postgres("reminders") == on_postgres
    new_worker = shop.start_worker()
    shop.until(lambda: len(shop.steps("sold")) >= on_postgres + 15, new_worker)
    stop_publisher(new_publisher, "new")
    orders = range(1, len(shop.steps("ordered")) + 1)
    shop.until(lambda: len(shop.steps("shipped")) >= len(orders), old_worker, new_worker)
    assert shop.start("-c", CLOSING, str(len(orders)), STREAMFW_ONLY="pay").wait(120) == 0

    shop.until(lambda: not left_in_postgres("parcels", "reminders", "invoices"), old_worker)  # step 5
    old_worker.send_signal(signal.SIGTERM)
    assert old_worker.wait(60) == 0
    reports = len(shop.steps("reported"))
    shop.until(lambda: len(shop.steps("reported")) > reports, new_worker)
    shop.until(lambda: len(shop.steps("reminded")) >= len(orders) // 5, new_worker)
    assert_sold_once_and_in_order(shop, orders)
