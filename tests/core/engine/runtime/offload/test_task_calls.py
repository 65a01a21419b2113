"""An interruption reaches the code of its task, and nothing else."""

import asyncio
import logging
import subprocess
import sys
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from queue import Queue

import pytest
from asgiref.sync import async_to_sync

from streamfw.engine.runtime.offload.task_calls import TaskCall, _raise_if_still_in
from streamfw.util.sync_bridge import run_in_this_thread
from tests.helpers import PATIENCE, eventually_blocking


async def awaited(block):
    block()


def in_streamfw(block):
    run_in_this_thread(awaited(block), needs_loop=False)


def in_logging(block):
    handler = logging.Handler()
    handler.emit = lambda record: block()
    handler.handle(logging.makeLogRecord({}))


def in_loguru(block):
    exec("block()", {"__name__": "loguru._handler", "block": block})


def in_finalizer(block):
    weakref.finalize(set(), block)


def in_destructor(block):
    class Garbage:
        def __del__(self):
            block()

    Garbage()


def error_after_interruption(task, work):
    """Interrupt `task` while `work` is in the function that it gets. Return the class of its error."""
    arrived = threading.Event()
    gate = threading.Lock()

    def block():
        arrived.set()
        gate.acquire()

    with ThreadPoolExecutor(1) as pool:
        with gate:
            future = pool.submit(work, block)
            arrived.wait()
            task.interrupt()
        return future.exception() and type(future.exception())


def test_a_task_is_interrupted_once():
    task = TaskCall("a")
    errors = [error_after_interruption(task, task.call) for _ in range(2)]
    assert errors == [TimeoutError, None]


def test_a_blocking_async_task_is_interrupted():
    task = TaskCall("a")
    assert error_after_interruption(task, lambda block: asyncio.run(task.acall(lambda: awaited(block)))) is TimeoutError


@pytest.mark.parametrize(
    "shared", [in_streamfw, in_logging, in_loguru, in_finalizer, in_destructor, async_to_sync(awaited)]
)
def test_shared_code_is_not_interrupted(shared):
    task = TaskCall("a")
    assert error_after_interruption(task, lambda block: task.call(partial(shared, block))) is None
    assert not task.interrupted


def interrupt_in(function, task, thread):
    eventually_blocking(lambda: sys._current_frames()[thread].f_code is function.__code__)
    task.interrupt()


def test_an_interruption_leaves_no_queue_locked():
    task = TaskCall("a")
    shared = Queue()
    with ThreadPoolExecutor(1) as pool, shared.mutex:
        thread = pool.submit(threading.get_ident).result()
        pool.submit(task.call, partial(shared.put, 1))
        interrupt_in(threading.Condition.__enter__, task, thread)
    assert not shared.mutex.locked()


def test_a_task_that_waits_for_a_queue_is_interrupted():
    task = TaskCall("a")
    shared = Queue()
    with ThreadPoolExecutor(1) as pool:
        thread = pool.submit(threading.get_ident).result()
        future = pool.submit(task.call, shared.get)
        eventually_blocking(lambda: shared.not_empty._waiters and not shared.mutex.locked())
        interrupt_in(threading.Condition.wait, task, thread)
        shared.put(1)
    assert isinstance(future.exception(), TimeoutError)
    assert not shared.mutex.locked()


def test_the_next_task_of_the_thread_is_not_interrupted():
    task = TaskCall("a")
    assert error_after_interruption(task, lambda block: (task.call(dict), TaskCall("b").call(block))) is None


def test_a_thread_that_has_moved_on_is_not_interrupted():
    assert not _raise_if_still_in(sys._getframe(), threading.get_ident())


@pytest.mark.slow
def test_no_interruption_escapes_from_tasks_that_end_at_any_moment():
    current = [TaskCall("a")]

    def count(most):
        for _ in range(most):
            pass

    def work():
        interruptions = 0
        while interruptions < 50:
            task = current[0] = TaskCall("a")
            with suppress(TimeoutError):
                task.call(partial(count, 1000))
            count(1000)
            interruptions += task.interrupted

    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(work)
        while not future.done():
            current[0].interrupt()
    assert future.exception() is None


TRACED = """
import cProfile, queue, sys, threading, time
from concurrent.futures import ThreadPoolExecutor
from streamfw.engine.runtime.offload.task_calls import TaskCall

def trace(*event):
    return trace

def read_all():
    list(iter(items.get, None))  # C code that takes the GIL for each item, and blocks again

def feed(item):
    items.put(item)
    time.sleep(0.05)

exec(sys.argv[1])
task = TaskCall("a")
items = queue.SimpleQueue()
with ThreadPoolExecutor(1) as pool:
    future = pool.submit(task.call, read_all)
    while not task.interrupted:
        feed(1)
        task.interrupt()
    for item in 2, 3, None:
        feed(item)
assert isinstance(future.exception(), TimeoutError)
"""


@pytest.mark.slow
@pytest.mark.parametrize("tool", ["cProfile.Profile().enable()", "sys.settrace(trace); threading.settrace(trace)"])
def test_other_threads_go_on_under_a_profiler_or_tracer(tool):
    subprocess.run([sys.executable, "-c", TRACED, tool], check=True, timeout=PATIENCE)
