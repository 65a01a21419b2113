"""Lets anyio, asgiref and Django take the thread of a blocking test for a worker's thread. Neither asgiref nor Django
is needed."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Generator
from concurrent.futures import Executor
from contextlib import ExitStack, contextmanager
from importlib.util import find_spec

from streamfw.brokerkit.private import anyio, asgiref, django


def check_libraries() -> None:
    """Raise `BrokerRefused` if handlers would miss the transaction of Django's test. Otherwise warn of what is lost."""
    if _uses_django():
        django.TEST_CASES.require()
        asgiref.TEST_THREAD.require()
    asgiref.TEST_THREAD.warn_if_imported()
    anyio.WORKER_THREADS.warn()


def _uses_django() -> bool:
    return "django.db" in sys.modules and bool(sys.modules["django.conf"].settings.configured)


@contextmanager
def thread_sensitive_calls_to(executor: Executor, loop: asyncio.AbstractEventLoop) -> Generator[None, None, None]:
    """Let `executor` make the calls of ``sync_to_async`` in `loop`, as the thread in an ``async_to_sync`` does."""
    if find_spec("asgiref") is None or asgiref.TEST_THREAD.problem:
        yield
        return
    executors = asgiref.executors_of_loops()
    executors[loop] = executor
    try:
        yield
    finally:
        del executors[loop]


@contextmanager
def as_worker_thread(loop: asyncio.AbstractEventLoop) -> Generator[None, None, None]:
    """Let ``anyio.from_thread`` lead to `loop`. Afterwards neither anyio nor asgiref remembers that loop."""
    with ExitStack() as stack:
        if "asgiref.sync" in sys.modules and asgiref.TEST_THREAD.warn():
            stack.enter_context(_restored(asgiref.state_of_thread()))
        if anyio.WORKER_THREADS.warn():
            stack.enter_context(_restored(anyio.state_of_thread()))
            stack.enter_context(anyio.claimed_for(loop))
        yield


@contextmanager
def _restored(local: object) -> Generator[None, None, None]:
    before = dict(vars(local))
    try:
        yield
    finally:
        vars(local).clear()
        vars(local).update(before)


@contextmanager
def transactions_as_in_a_worker() -> Generator[None, None, None]:
    """Run the ``on_commit`` hooks of the block at its end, if the test's transaction of Django holds them back. On
    SQLite, let the block's transactions wait for a live broker."""
    with ExitStack() as stack:
        if _uses_django():
            from streamfw.integrations.django.write_locks import locking_in_test_thread
            from streamfw.orm.django_in_tests import hooks_afterwards

            stack.enter_context(locking_in_test_thread())
            stack.enter_context(hooks_afterwards())
        yield
