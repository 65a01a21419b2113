"""Calls across the border to aiormq and asyncio, which would close a channel or a connection if such a call failed."""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from typing import Any

from streamfw.contracts.supervisor import Supervisor

log = logging.getLogger("streamfw.rabbit")


def call_listener(callback: Callable[..., object] | None, *arguments: object) -> None:
    """Call a listener, and log its exceptions.

    If they reached a callback of the asyncio protocol, asyncio would close the connection.
    """
    if callback is not None:
        try:
            callback(*arguments)
        except Exception:
            log.exception("a callback of a RabbitMQ channel failed: %r", callback)


async def run_shielded[T](call: Coroutine[Any, Any, T], supervisor: Supervisor) -> T:
    """Run a call of aiormq in a task of `supervisor`, so that it finishes even if the caller is cancelled.

    When aiormq closes a connection, its calls end with `CancelledError`. That becomes a `ConnectionError`, because the
    caller was not cancelled.
    """
    task = supervisor.call("calling RabbitMQ", call)
    await asyncio.wait({task})
    if task.cancelled():
        raise ConnectionError("the connection was closed during the call")
    return task.result()
