"""An app is set up at its first use, which may come from several threads at once, or from a forked child."""

import asyncio
import linecache
import os
import sqlite3
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest

from streamfw import App, every, message
from streamfw.app import application, arguments
from streamfw.engine.assembly.builder import AppBuilder
from streamfw.errors import NotRunning
from streamfw.integrations.sync import SyncApp
from tests.helpers import eventually_blocking

forks = pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")


class Gate:
    """Holds the first call of a function until the gate opens, and counts the calls."""

    def __init__(self, monkeypatch, owner, name):
        self.calls, self.reached, self.open = 0, threading.Event(), threading.Event()
        original = getattr(owner, name)

        def held(*args, **kwargs):
            self.calls += 1
            if self.calls == 1:
                self.reached.set()
                assert self.open.wait(60)
            return original(*args, **kwargs)

        monkeypatch.setattr(owner, name, held)

    def race(self, first, second):
        """Run `second` while `first` is at the gate, as far as it gets. Return both results."""
        with ThreadPoolExecutor(2) as threads:
            held = threads.submit(first)
            assert self.reached.wait(60)
            thread = threads.submit(threading.current_thread).result()
            other = threads.submit(second)
            while not other.done() and not waits_for_setup(thread):
                time.sleep(0.001)
            self.open.set()
            return held.result(), other.result()


def waits_for_setup(thread):
    """Whether the thread stands at one of our locks, or waits for a start."""
    frame = sys._current_frames()[thread.ident]
    line = linecache.getline(frame.f_code.co_filename, frame.f_lineno or 0)
    return "lock.here()" in line or frame.f_code.co_name == "_running_loop"


def in_a_fork(action):
    """Return the exit code of a forked child that does `action`."""
    if not (child := os.fork()):
        try:
            action()
            os._exit(0)
        finally:
            os._exit(1)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


@pytest.fixture
def events():
    with closing(SyncApp(App(name="web", broker="memory://"), wait=60)) as events:
        yield events


@pytest.mark.parametrize("first", ["using", "plain"])
def test_first_calls_with_and_without_using_build_once(first, tmp_path, monkeypatch):
    url, path = f"sqlite:///{tmp_path}/shop.db", tmp_path / "shop.db"
    with closing(SyncApp(App(broker=url))) as earlier:
        earlier.publish("orders", 0)

    def using():
        with closing(sqlite3.connect(path, timeout=60)) as connection, connection:
            connection.execute("begin immediate")
            return events.publish("orders", 1, using=connection)

    def plain():
        return events.publish("orders", 2)

    def using_later():
        events.app.build()  # a transaction that waited for the build would block the start
        return using()

    gate = Gate(monkeypatch, AppBuilder, "build")
    with closing(SyncApp(App(broker=url))) as events:
        ids = gate.race(using_later, plain) if first == "using" else gate.race(plain, using)
        assert len({*ids, plain(), using()}) == 4
    assert gate.calls == 1


def test_settings_are_read_once(events, monkeypatch):
    one, other = Gate(monkeypatch, arguments, "read").race(*[lambda: events.app.settings] * 2)
    assert one is other


def test_two_objects_for_one_app_start_it_once(events, monkeypatch):
    gate = Gate(monkeypatch, application, "AppRun")
    with closing(SyncApp(events.app)) as other:
        gate.race(lambda: events.publish("orders", 1), lambda: other.publish("orders", 2))
    assert gate.calls == 1


def test_a_start_takes_over_from_a_first_publish_in_another_thread(events, monkeypatch):
    async def run():
        async with events.app.running():
            await events.app.publish("orders", 2)

    def publish():
        with suppress(NotRunning):  # the start may end the publish's run at once
            events.publish("orders", 1)

    gate = Gate(monkeypatch, application, "AppRun")
    with ThreadPoolExecutor(2) as threads:
        publishing = threads.submit(publish)
        assert gate.reached.wait(60)
        running = threads.submit(asyncio.run, run())
        eventually_blocking(lambda: events.app._background.is_giving_way)
        gate.open.set()
        publishing.result()
        running.result()
    assert gate.calls == 2


def test_of_two_threads_that_run_an_app_one_is_refused(events, monkeypatch):
    refused = threading.Event()

    async def first():
        async with events.app.running():
            assert await asyncio.to_thread(refused.wait, 60)

    async def second():
        with pytest.raises(NotRunning, match="runs already"):
            await events.app.running().__aenter__()
        refused.set()

    gate = Gate(monkeypatch, application, "AppRun")
    gate.race(lambda: asyncio.run(first()), lambda: asyncio.run(second()))
    assert gate.calls == 1


def test_a_first_call_waits_for_a_start_by_another_thread(events, monkeypatch):
    published = threading.Event()

    async def serve():
        async with events.app.running():
            await asyncio.to_thread(published.wait, 60)

    def publish():
        try:
            return events.publish("orders", 1)
        finally:
            published.set()

    gate = Gate(monkeypatch, events.app.broker(), "connect")
    assert gate.race(lambda: asyncio.run(serve()), publish)[1]
    assert gate.calls == 1


@pytest.mark.parametrize("first", ["publish", "fire"])
def test_a_call_that_needs_no_running_app_does_not_meet_a_half_started_one(first, monkeypatch):
    @every(hours=1)
    async def report(): ...

    with closing(SyncApp(App(report, broker="memory://"))) as events:
        calls = [lambda: events.publish("orders", 1), lambda: events.fire(report)]
        gate = Gate(monkeypatch, events.app.broker(), "connect")
        assert all(gate.race(*calls) if first == "publish" else gate.race(*reversed(calls)))


def test_a_subscriber_that_is_imported_late_leaves_publishing_alone_and_runs_after_the_next_start(events):
    handled = threading.Event()
    publisher = SyncApp(events.app, subscribe=False)
    publisher.publish("orders", 1)

    @events.app.subscriber("late")
    async def late(number: int):
        handled.set()

    publisher.publish("orders", 2)
    publisher.close()
    events.publish("late", 3)
    assert handled.wait(60)


@forks
@pytest.mark.parametrize("step", ["build", "start"])
def test_a_child_that_is_forked_during_the_first_call_publishes(step, events, monkeypatch):
    gate = Gate(monkeypatch, *((AppBuilder, "build") if step == "build" else (events.app.broker(), "connect")))
    codes = gate.race(lambda: events.publish("orders", 1), lambda: in_a_fork(lambda: events.publish("orders", 2)))
    assert codes[1] == 0


@forks
def test_other_threads_find_the_app_built_while_a_child_builds_it_again(events, monkeypatch):
    def child():
        gate = Gate(monkeypatch, AppBuilder, "build")
        gate.race(lambda: events.publish("orders", 2), lambda: events.app._publish_path("default"))
        assert gate.calls == 1

    events.publish("orders", 1)
    assert in_a_fork(child) == 0


def test_another_thread_may_take_the_last_prepared_id(monkeypatch):
    taken = []

    class Contended(list):
        def pop(self):
            taken.extend(self)
            self.clear()
            return super().pop()

    monkeypatch.setattr(message, "_id_suffixes", Contended(["last"]))
    assert len(message.new_message_id()) == 36
    assert taken == ["last"]
