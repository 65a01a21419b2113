"""Django's connections in threads, children and async handlers."""

import pytest

PROGRAM = """
import asyncio

from django.db import connection, transaction

from shop.models import Order
from streamfw import App, Backoff, Message, subscriber

OPTIONS = {"workers": 1, "attempts": 2, "backoff": Backoff(first=0, max=0)}


def leave_a_transaction_open(n: int, message: Message) -> None:
    assert message.attempt == 1 or n == 3, "the ended session was noticed before the handler"
    if (n, message.attempt) == (3, 1):
        transaction.atomic().__enter__()
        connection.queries_log.clear()


@subscriber("thread", **OPTIONS)
def in_thread(n: int, message: Message) -> None:
    leave_a_transaction_open(n, message)
    Order.objects.create(item=f"thread {n}")
    assert len(connection.queries) == 1


@subscriber("child", run_in="process", **OPTIONS)
def in_child(n: int, message: Message) -> None:
    leave_a_transaction_open(n, message)
    Order.objects.create(item=f"child {n}")
    assert len(connection.queries) == 1


@subscriber("loop", **OPTIONS)
async def in_loop(n: int) -> None:
    await Order.objects.acreate(item=f"loop {n}")


def end_sessions() -> None:
    others = "datname = current_database() and pid <> pg_backend_pid()"
    connection.cursor().execute(f"select pg_terminate_backend(pid, 60000) from pg_stat_activity where {others}")
    connection.close()


async def main() -> None:
    app = App(in_thread, in_child, in_loop, broker="memory://")
    async with app.running():
        for n in range(1, 4):
            for name in ("thread", "child", "loop"):
                await app.publish(name, n)
            counters = [one.pump.counters for one in app.build().subscribers]
            while sum(one.acked + one.dead for one in counters) < 3 * n:
                await asyncio.sleep(0.01)
            if n == 1:
                await asyncio.to_thread(end_sessions)
    assert not any(one.dead for one in counters)


if __name__ == "__main__":
    asyncio.run(main())
"""


@pytest.mark.long
@pytest.mark.postgres
def test_handlers_get_a_new_connection_after_an_ended_session_or_an_open_transaction(make_project):
    project = make_project("postgres")
    project.settings("DEBUG = True\nDATABASES['default']['CONN_MAX_AGE'] = None")
    project.sql("create table shop_order (id serial primary key, item text, shipped boolean)")
    project.script(PROGRAM)
    items = [item for (item,) in project.sql("select item from shop_order order by item")]
    assert items == [f"{place} {n}" for place in ("child", "loop", "thread") for n in (1, 2, 3)]


BURSTS = """
import asyncio
import gc
import threading
import tracemalloc

import psutil
from anyio._backends import _asyncio as backend
from django.db import connection

from streamfw import App, subscriber

# anyio ends a thread after ten idle seconds. Its releases keep that time in different places.
backend.WorkerThread.MAX_IDLE_TIME = 0.1
if hasattr(backend, "_threadpool"):
    backend._threadpool.max_idle_time = 0.1
WORKERS = 6
together = threading.Barrier(WORKERS)


@subscriber("bursts", workers=WORKERS)
def query(n: int) -> None:
    connection.cursor().execute("select 1")
    together.wait(60)


async def burst(app: App) -> tuple[int, ...]:
    counters = app.build().subscribers[0].pump.counters
    total = counters.acked + WORKERS
    await app.publish_many("bursts", range(WORKERS))
    while counters.acked < total:
        await asyncio.sleep(0.01)
    await asyncio.sleep(0.4)
    process = psutil.Process()
    return len(process.net_connections("all")), process.num_fds(), process.num_threads()


def memory() -> int:
    gc.collect()
    # Connections are counted apart. An open one of PyMySQL has a buffer of 128 KiB.
    snapshot = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(False, "*/socket.py")])
    return sum(trace.size for trace in snapshot.traces)


async def main() -> None:
    async with App(query, broker="memory://").running() as app:
        await burst(app)
        gc.freeze()  # after a long collection, the report of the watchdog would take memory
        tracemalloc.start()
        first = await burst(app)
        before = memory()
        later = [await burst(app) for _ in range(4)]
        assert all(now <= then + WORKERS for now, then in zip(later[-1], first)), (first, later)
        assert memory() - before < 100_000


gc.disable()  # with sparse traffic, the collector may not run for hours
asyncio.run(main())
"""


@pytest.mark.repetition
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["sqlite", "postgres", "mysql"])
def test_connections_threads_descriptors_and_memory_stay_level_under_sparse_bursts(make_project, kind):
    project = make_project(kind)
    project.settings("DATABASES['default']['CONN_MAX_AGE'] = 600")
    project.script(BURSTS)
