"""What streamfw uses of asgiref beyond its documents. This module does not import asgiref."""

from __future__ import annotations

import asyncio
import sys
from contextvars import Context
from typing import Any, Final

from streamfw.brokerkit.private import PrivateParts

_WORKS: Final = "3.14.0"

LOCALS: Final = PrivateParts(
    "asgiref",
    _WORKS,
    "an on_commit hook may not see the language or the time zone that its handler has activated",
    {"asgiref.sync": "_restore_context"},
)
TEST_THREAD: Final = PrivateParts(
    "asgiref",
    _WORKS,
    "a SyncTestApp cannot run the calls of sync_to_async in the test's thread and transaction",
    {"asgiref.sync:AsyncToSync": "loop_thread_executors", "asgiref.sync:SyncToAsync": "threadlocal"},
)


def move_locals_here(context: Context) -> None:
    """asgiref hides the values of a ``Local`` from other threads until it has moved them."""
    if LOCALS.warn():
        sys.modules["asgiref.sync"]._restore_context(context)


def executors_of_loops() -> dict[asyncio.AbstractEventLoop, Any]:
    """Return what makes the thread-sensitive calls of each loop."""
    from asgiref.sync import AsyncToSync

    return AsyncToSync.loop_thread_executors


def state_of_thread() -> object:
    """Return the ``threading.local`` in which asgiref remembers the loop of a thread."""
    from asgiref.sync import SyncToAsync

    return SyncToAsync.threadlocal
