"""`SyncApp`: publishing from a program without an event loop."""

import asyncio
import contextlib
import inspect
import os
import sqlite3
import subprocess
import sys
import threading
from functools import partial
from pathlib import Path
from typing import Annotated

import pytest

from streamfw import App, Message, Publisher, SyncPublisher, subscriber
from streamfw.broker import Connection
from streamfw.errors import BrokerUnavailable, NotRunning, PublishError, Unsupported
from streamfw.integrations.sync import SyncApp
from streamfw.jobs import Jobs
from streamfw.memory.broker import MemoryBroker
from streamfw.message import Outgoing
from tests.helpers import PATIENCE, eventually_blocking


def made(seen: list[int], strict_names: bool = False) -> SyncApp:
    @subscriber("orders")
    async def ship(order: int) -> int:
        seen.append(order)
        return 2 * order

    return SyncApp(App(ship, broker=MemoryBroker(), strict_names=strict_names))


def test_from_several_threads() -> None:
    seen: list[int] = []
    events = made(seen)
    threads = [threading.Thread(target=events.publish, args=("orders", number)) for number in range(20)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(events.publish_many("orders", [20, 21], key_of=str)) == 2
    assert events.request("orders", 22, int) == 44
    eventually_blocking(lambda: sorted(seen) == list(range(23)))
    events.close()
    assert not events.app.health().ok
    events.publish("orders", 23)
    eventually_blocking(lambda: 23 in seen, message="the next publish starts it again")
    events.close()


def test_a_call_that_outlasts_the_app_says_so() -> None:
    events = made([])
    closing = threading.Thread(target=events.close)

    async def wait() -> None:
        closing.start()
        await asyncio.Event().wait()

    with pytest.raises(NotRunning, match="has ended"):
        events.call(wait)
    closing.join()


def test_errors_reach_the_caller() -> None:
    events = made([], strict_names=True)
    with pytest.raises(PublishError):
        events.publish("ordres", 1)
    events.close()


async def test_its_advice_to_async_code_works_wherever_the_app_runs() -> None:
    app = App(broker="memory://", components=[Jobs("orders")])
    events = SyncApp(app)
    in_thread = r"would block the event loop.*`await asyncio.to_thread\(sync_app.publish, ..\)`"
    with pytest.raises(RuntimeError, match=in_thread):
        events.publish("orders", 1)
    job = await asyncio.to_thread(events.publish, "orders", 1)
    with pytest.raises(RuntimeError, match=in_thread):  # now the app has a loop of its own
        events.jobs.get(job)
    await asyncio.to_thread(events.close)
    async with app.running():
        with pytest.raises(RuntimeError, match="await the method of the app itself"):
            events.publish("orders", 1)
        await app.publish("orders", 1)


def test_a_broker_that_is_away() -> None:
    class Away(MemoryBroker):
        def new_connection(self) -> Connection:
            raise BrokerUnavailable("nobody answers")

    with pytest.raises(BrokerUnavailable, match="nobody answers"):
        SyncApp(App(broker=Away()), wait=0.1).publish("orders", 1)


@pytest.mark.parametrize(("awaited", "blocking"), [(App, SyncApp), (Publisher, SyncPublisher)])
def test_every_async_method_has_a_blocking_one(awaited: type, blocking: type) -> None:
    for name, method in inspect.getmembers(awaited, inspect.iscoroutinefunction):
        if name.startswith("_"):
            continue
        wanted, found = (inspect.signature(one).parameters.values() for one in (method, getattr(blocking, name)))
        assert [(p.name, p.kind, p.default) for p in found] == [(p.name, p.kind, p.default) for p in wanted], name


def run(tmp_path: Path, source: str, *arguments: str) -> list[str]:
    (script := tmp_path / "program.py").write_text(source)
    command = [sys.executable, "-Wignore:This process", str(script), *arguments]  # forks with threads
    done = subprocess.run(command, capture_output=True, text=True, timeout=80, env=dict(os.environ), cwd=tmp_path)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.splitlines()


FORKING = """
import os, sys
if sys.argv[1] == "gevent":
    from gevent import monkey; monkey.patch_all()
from streamfw import App, subscriber
from streamfw.errors import NotRunning
from streamfw.integrations.sync import SyncApp

@subscriber("double")
async def double(number: int) -> int:
    return 2 * number

events, filed = SyncApp(App(double, broker="memory://")), SyncApp(App(broker="sqlite:///queue.db"))
assert events.request("double", 1, int) == 2
filed.publish("orders", 1)
if os.fork() == 0:
    print(events.request("double", 2, int))
    try:
        filed.publish("orders", 2)
    except NotRunning as error:
        print(error, flush=True)
    os._exit(0)
os.wait()
print(events.request("double", 3, int))
"""


@pytest.mark.slow
@pytest.mark.cases("repetition", threads="gevent")
@pytest.mark.parametrize("threads", ["plain", "gevent"])
def test_after_a_fork_it_starts_again_except_on_sqlite(tmp_path: Path, threads: str) -> None:
    child, refusal, parent = run(tmp_path, FORKING, threads)
    assert (child, parent) == ("4", "6")
    assert refusal.startswith("this process was forked from one that had already published")


GREENLETS = """
import os, sqlite3, sys
from streamfw import App, current_transaction
from streamfw.integrations.sync import SyncApp
from streamfw.jobs import Jobs

async def yielding(message, call_next):
    if message.using is not None:
        gevent.sleep(0.001)  # like a driver that waits for its server
    await call_next(message)

events = SyncApp(App(broker="sqlite:///queue.db", publish_middleware=[yielding], components=[Jobs("pages")]))
if os.fork():  # gunicorn with preload: import, fork, patch
    sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))
import gevent.monkey; gevent.monkey.patch_all(ssl=False)
import django, django.conf, django.db
django.conf.settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "queue.db"}})
django.setup()

def view(number):
    events.publish("orders", number, using=current_transaction())
    django.db.connection.cursor().execute("select 1")  # refused if Django sees an event loop

def atomic_view(number):
    with django.db.transaction.atomic():
        events.publish("orders", number, using=current_transaction())
        django.db.transaction.set_rollback(number % 2 == 1)

for one in (view, atomic_view):
    gevent.joinall([gevent.spawn(one, number) for number in range(100)], raise_error=True)
with django.db.transaction.atomic():
    both = events.jobs.publish_all("pages", [1, 2], then="merge", using=current_transaction())
assert events.jobs.get(both).members == {"waiting": 2}
events.close()
events.publish("orders", 0)
print(sqlite3.connect("queue.db").execute("select count(*) from streamfw_message").fetchone()[0])
"""


@pytest.mark.long
def test_many_greenlets_of_gevent(tmp_path: Path) -> None:
    assert run(tmp_path, GREENLETS) == ["153"]


CHILDREN = """
import asyncio, os, sqlite3
from streamfw import App, Message, current_transaction, subscriber
from streamfw.errors import Duplicate
from streamfw.integrations.sync import SyncApp
from streamfw.testing import TestApp

@subscriber("documents", run_in="process", jobs_per_process=2)
def split(number: int) -> None:
    own.publish("pages", os.getpid(), using=current_transaction())
    own.publish_many("keyed", [1, 2], key_of=lambda payload: f"key {payload}")
    other.publish("audit", number)
    own.publish_unique("unique", 1, str(number), delay=60)
    try:
        own.publish_unique("unique", 1, str(number), if_waiting="reject", delay=60)
    except Duplicate as error:
        assert error.name == "unique" and own.cancel("unique", unique_key=str(number))
    else:
        raise AssertionError

@subscriber("pages")
def page(pid: int) -> None:
    own.publish("pids", pid)

@subscriber("pids")
async def note(pid: int) -> None:
    pids.append(pid)

@subscriber("keyed")
async def keyed(number: int, message: Message) -> None:
    assert message.key == f"key {number}"

pids, app = [], App(split, page, note, keyed)
own, other = SyncApp(app), SyncApp(App(broker="sqlite:///queue.db"))

async def main():
    async with TestApp(app, timeout=70) as tb:
        for number in range(3):
            await tb.publish("documents", number)
        await tb.settle()
        tb.assert_acked(keyed, times=6)
    print([pids.index(pid) for pid in pids])
    print(sqlite3.connect("queue.db").execute("select count(*) from streamfw_message").fetchone()[0])

if __name__ == "__main__":
    asyncio.run(main())
"""


@pytest.mark.long
def test_handlers_in_children_and_threads_publish_and_children_are_replaced(tmp_path: Path) -> None:
    assert run(tmp_path, CHILDREN) == ["[0, 0, 2]", "3"]


PASSING_ON = """
import asyncio, sqlite3
from streamfw import App, Message, subscriber
from streamfw.errors import Rejected
from streamfw.integrations.sync import SyncApp
from streamfw.testing import TestApp

@subscriber("documents", run_in="process")
def split(message: Message) -> None:
    own.publish("pages", 1, headers=message.headers)
    other.publish("audit", 1, headers=message.headers)
    try:
        own.publish_many("pages", [2, object()])
    except Rejected as error:
        own.publish("results", [type(result).__name__ for result in error.results])

app = App(split)
own, other = SyncApp(app), SyncApp(App(name="audit", broker="sqlite:///queue.db"))

async def main():
    async with TestApp(app, timeout=70) as tb:
        await tb.publish("documents", 1, headers={"tenant": "acme"}, expires=3600)
        await tb.settle()
        print([dict(published.message.headers) for published in tb.published("pages")])
        print(tb.published("results")[0].value)
    print(sqlite3.connect("queue.db").execute("select cast(headers as text) from streamfw_message").fetchone()[0])

if __name__ == "__main__":
    asyncio.run(main())
"""


@pytest.mark.slow
def test_a_child_passes_on_no_deadline_and_gets_the_results_of_many(tmp_path: Path) -> None:
    assert run(tmp_path, PASSING_ON) == ["[{'tenant': 'acme'}]", "['Unavailable', 'Rejected']", '{"tenant":"acme"}']


SHARED_MODEL = """
import asyncio, contextlib, sqlite3
import django, django.conf, django.db
django.conf.settings.configure(
    INSTALLED_APPS=["streamfw.integrations.django"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "queue.db"}},
)
django.setup()
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session
from streamfw import App, Drop, current_transaction, subscriber
from streamfw.integrations.sync import SyncApp
from streamfw.testing import TestApp

def model(word, session=None):
    for door in (own, other):
        door.publish("saved", word, using=current_transaction(session))
    return Drop() if "lost" in word else None

@subscriber("django", transactional=True)
def with_django(word: str) -> Drop | None:
    return model(word)

@subscriber("session", transactional=True)
def with_session(word: str, session: Session) -> Drop | None:
    model(word, session)
    return model(word)

@subscriber("async", transactional=True)
async def with_async(word: str) -> Drop | None:
    for door in (own, other):
        await door.app.publish("saved", word, using=current_transaction())
    return await asyncio.to_thread(model, word)

@subscriber("plain")
def without(word: str) -> Drop | None:
    return model(word.replace("lost", "early")) or Drop()

app = App(with_django, with_session, with_async, without, name="default", broker="sqlite:///queue.db")
own, other = SyncApp(app), SyncApp(App(broker="sqlite:///queue.db"))

def views():
    with Session(create_engine("sqlite:///queue.db")) as session:
        model("idle", session)
        for word, end in (("view", session.commit), ("view lost", session.rollback)):
            session.execute(text("select 1"))
            model(word, session)
            end()

async def main():
    async with TestApp(app, live=True, timeout=60) as tb:
        for name in ("django", "session", "async", "plain"):
            for word in (name, f"{name} lost"):
                await tb.publish(name, word)
                await tb.settle()
        await asyncio.to_thread(views)

asyncio.run(main())
for body, count in sqlite3.connect("queue.db").execute("select body, count(*) from streamfw_message group by 1"):
    print(body.decode().strip('"'), count)
"""


@pytest.mark.slow
def test_model_code_publishes_in_the_current_transaction_or_at_once(tmp_path: Path) -> None:
    kept = {"async 4", "django 2", "session 4", "plain 2", "plain early 2", "idle 2", "view 2"}
    assert set(run(tmp_path, SHARED_MODEL)) == kept


def test_unique_messages_and_using_none() -> None:
    events = SyncApp(App(broker="memory://"))
    try:
        events.publish("orders", 0, using=None)
        first, second = (events.publish_unique("orders", n, "key", using=None) for n in (1, 2))
    finally:
        events.close()
    assert (second.how, second.message_id) == ("kept", first.message_id)


@pytest.mark.parametrize("door", ["SyncApp", "SyncPublisher", "SyncJobs"])
def test_payloads_and_keys_are_read_in_the_callers_thread(door):
    """A cursor of sqlite3 works only in its own thread, much like a query set of Django."""
    seen = []

    @subscriber("documents", attempts=1)
    def split(document: int, pages: Annotated[SyncPublisher[int], "pages"]) -> None:
        publish = {
            "SyncApp": partial(events.publish_many, "pages"),
            "SyncPublisher": pages.publish_many,
            "SyncJobs": partial(events.jobs.publish_all, "pages", then="merge"),
        }[door]
        with contextlib.closing(sqlite3.connect(":memory:")) as database:
            numbers = (number for (number,) in database.execute("values (1), (2)"))
            publish(numbers, key_of=lambda number: database.execute("select 'key ' || ?", [number]).fetchone()[0])

    @subscriber("pages")
    async def read(page: int, message: Message) -> None:
        seen.append((page, message.key))

    events = SyncApp(App(split, read, broker=MemoryBroker(), components=[Jobs("documents", "pages")]))
    with contextlib.closing(events):
        events.jobs.result(events.publish("documents", 1), type(None), timeout=PATIENCE)
        eventually_blocking(lambda: len(seen) == 2)
    assert sorted(seen) == [(1, "key 1"), (2, "key 2")]


def test_groups_pauses_and_prepared_messages() -> None:
    seen: list[int] = []
    events = made(seen)
    assert [group.name for group in events.create_groups()] == ["orders"]
    assert not events.app.health().ok, "creating groups does not start the app"
    try:
        events.pause("ship")
        assert not any(events.forward([Outgoing(name="orders", body=b"1", message_id="m1")]))
        assert [one.state for one in events.app.health().states.values()] == ["paused"] and not seen
        events.resume("ship")
        eventually_blocking(lambda: seen == [1])
        with pytest.raises(Unsupported, match="cannot seek"):
            events.seek("ship", "earliest")
        with pytest.raises(NotRunning, match="keeps no records of jobs"):
            events.jobs.get("m1")
    finally:
        events.close()
