"""Every background task has an owner, which hears of its failure and ends it."""

import asyncio
import logging
import os
import stat
import threading
import time
from contextlib import asynccontextmanager, suppress

import pytest

from streamfw import App, Limit
from streamfw.contracts import supervisor
from streamfw.inbox import Inbox
from streamfw.jobs import Jobs
from streamfw_sqlite import SqliteBroker
from tests.generated.combinations.ledger import MAIN_GROUP, Item
from tests.helpers import PATIENCE, eventually

from .cell import cells
from .forms import FORMS
from .service import BESIDE

EACH_BROKER = "memory-none sqlite_lease-key postgres_lease-key mysql_lease-key kafka_plain-key rabbit_quorum-key"
EACH_BROKER += " redis-key nats-key shared_log-key"


class Bug(Exception):
    def __str__(self):
        return f"bug <{self.args[0]}>"


@asynccontextmanager
async def busy_app(cell, on_failure=None):
    """Run an app with jobs. One handler waits with a message, a claim of the inbox and a permit."""
    form, site = FORMS[cell.form], cell.site
    brokers = form.brokers(site, 60)
    store = "default"
    if form.server not in ("memory", "sqlite", "postgres", "mysql"):
        store = BESIDE
        brokers[store] = SqliteBroker(f"sqlite:///{site.directory}/alone.db", busy_timeout=120, synchronous="normal")
    app = App(name=site.name, brokers=brokers, store=store, components=[Jobs()], drain_timeout=1)
    begun, gate = asyncio.Event(), asyncio.Event()

    @app.subscriber(
        form.source(site, MAIN_GROUP, 60),
        group=f"{MAIN_GROUP}_{site.name}",
        ordered_by="key" if cell.name.endswith("-key") else None,
        middleware=[Inbox(mode="claim", lease=3)],
        limit=Limit(100),
    )
    async def handle(item: Item) -> None:
        begun.set()
        await gate.wait()

    async with app.running(on_failure=on_failure):
        try:
            (item,) = cell.items(1)
            if cell.published_by_app:  # not by the cell's client, which would start tasks of its own
                await app.publish(site.name, item, key=item.key)
            else:
                await cell.publish(item)
            await eventually(begun.is_set)
            await eventually(lambda: app.health().ok)
            yield app
        finally:
            gate.set()


def is_background(task):
    """Return whether our code runs the task. The errors in a worker are those of its handler."""
    frame = getattr(task.get_coro(), "cr_frame", None)
    return frame is not None and frame.f_globals["__name__"].startswith("streamfw") and not hasattr(task, "worker")


def name_of(task):
    return task.get_coro().__qualname__ if task.get_name().startswith("Task-") else task.get_name()


def raise_in(task, error):
    """Raise an error where a task waits, and leave the awaited future to its other users. Return whether it waited."""
    awaited = task._fut_waiter
    if awaited is None or awaited.done():
        return False
    for wake, context in list(awaited._callbacks):
        if getattr(wake, "__self__", None) is task:
            awaited.remove_done_callback(wake)
            failed = asyncio.get_running_loop().create_future()
            failed.add_done_callback(wake, context=context)
            failed.set_exception(error)
    return True


def waits_in_asyncmy(task):
    """That driver raises errors of any type for a broken connection, so each of them counts as an outage."""
    coroutine = task.get_coro()
    while getattr(coroutine, "cr_frame", None) is not None:
        if coroutine.cr_frame.f_globals.get("__name__") in ("streamfw_mysql.link", "streamfw_mysql.login"):
            return True
        coroutine = coroutine.cr_await
    return False


async def lasting_tasks(before):
    tasks = set(filter(is_background, asyncio.all_tasks() - before))
    _, lasting = await asyncio.wait(tasks, timeout=0.3)
    return sorted(lasting, key=name_of)


async def assert_noticed(app, task, caplog):
    """Fail a task. Afterwards the app is well again, or has failed."""
    name = name_of(task)
    bug = Bug(name)
    caplog.clear()
    while waits_in_asyncmy(task) or not raise_in(task, bug):
        if task.done():
            return
        await asyncio.sleep(0)

    if name == "streamfw listing this process":  # its report only informs, so health must not depend on it
        await eventually(lambda: str(bug) in caplog.text)
        assert str(bug) not in repr(app.health())
        assert not task.done()
        return

    shown = "groups left behind" in name  # a failed look is only logged, because that search only informs too
    deadline = time.monotonic() + PATIENCE
    while not (shown and str(bug) in caplog.text) and time.monotonic() < deadline:
        await asyncio.sleep(0)  # one turn of the loop, because the next try may follow soon
        shown = shown or not app.health().ok
    assert str(bug) in caplog.text, f"{name}: nothing is logged"
    assert shown, f"{name}: health stays green"
    await eventually(lambda: app.health().ok or app.health().error, message=f"{name}: it recovers, or the app fails")


@pytest.mark.sampled
@pytest.mark.slow
@cells(EACH_BROKER)
async def test_an_unexpected_error_in_each_task_is_logged_shown_and_overcome(cell, caplog, monkeypatch):
    monkeypatch.setattr(supervisor, "RECOVERY_SECONDS", 0.5)
    caplog.set_level(logging.WARNING)
    tried = set()
    has_failed = True
    while has_failed:
        failures = []
        before = asyncio.all_tasks()
        try:
            async with busy_app(cell, failures.append) as app:
                untried = [task for task in await lasting_tasks(before) if name_of(task) not in tried]
                for task in untried:
                    if not failures and not task.done():
                        tried.add(name_of(task))
                        await assert_noticed(app, task, caplog)
        except Exception as error:
            if error not in failures:
                raise
        has_failed = bool(failures)
    assert tried >= {"streamfw fetching", "streamfw settling", "streamfw looking for stalls"}


def connections(directory):
    """Return the sockets of this process, and its open store. SQLite closes no file that the cell's client has too."""
    files = {path.stat().st_ino for path in directory.glob("alone.db")}
    found = set()
    for descriptor in map(int, os.listdir("/dev/fd")):
        with suppress(OSError):
            status = os.fstat(descriptor)
            if stat.S_ISSOCK(status.st_mode) or status.st_ino in files:
                found.add((descriptor, status.st_ino))
    return found


def threads():
    """The event loop keeps the threads of its default executor."""
    return {thread for thread in threading.enumerate() if not thread.name.startswith("asyncio_")}


@pytest.mark.sampled
@pytest.mark.parametrize("ending", ["stop", pytest.param("pause", marks=pytest.mark.slow), "failure"])
@cells(EACH_BROKER)
async def test_no_task_thread_or_connection_is_left_after_a_stop(cell, ending):
    tasks_before = asyncio.all_tasks()
    threads_before = threads()
    connections_before = connections(cell.site.directory)
    with suppress(Bug):
        async with busy_app(cell) as app:
            if ending == "pause":
                await app.pause("handle")
                await app.resume("handle")
            elif ending == "failure":
                fetcher = next(task for task in asyncio.all_tasks() - tasks_before if "fetching" in task.get_name())
                await eventually(lambda: raise_in(fetcher, Bug("fetching")))
                await asyncio.Event().wait()

    assert [name_of(task) for task in asyncio.all_tasks() - tasks_before if is_background(task)] == []
    await eventually(lambda: asyncio.all_tasks() <= tasks_before)  # those of the drivers
    await eventually(lambda: threads() <= threads_before)
    await eventually(lambda: connections(cell.site.directory) <= connections_before)
