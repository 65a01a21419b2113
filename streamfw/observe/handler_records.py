"""Adds the subscriber and the message id to the log records that a handler writes, with any logger.

Theory of operation
    Nothing is prepared per message. When a record is made, the context tells which worker the code runs for, and the
    worker's `Slot` tells which message that worker has now. A child process gets the subscriber and the message ids
    with each handler call.

    A task that a handler starts inherits the context, and may outlive the handler. The slot then shows a later message.
    So the records of such a task get a message id only while something awaits the task.

    The fields are added after `logging.Logger.makeRecord`. A record factory would run before it, and `makeRecord` would
    then refuse a call whose ``extra=`` has a field of the same name.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from functools import cache, wraps
from typing import Any

from streamfw.contracts.slot import SLOT, Slot
from streamfw.util import handler_process

__all__ = ["is_labelled", "label_records"]


@cache
def label_records() -> None:
    """Add the fields from now on, in this process. Further calls do nothing."""
    make_record = logging.Logger.makeRecord

    @wraps(make_record)
    def make_labelled_record(*args: Any, **kwargs: Any) -> logging.LogRecord:
        record = make_record(*args, **kwargs)
        if (slot := SLOT.get(None)) is not None:
            _label(record, slot.subscriber, _message_ids(slot))
        elif handler_process.WORK is not None:
            _label(record, *handler_process.WORK)
        return record

    logging.Logger.makeRecord = make_labelled_record  # type: ignore[method-assign]


def is_labelled(logger: str | None) -> bool:
    """Return whether the records of a logger get the fields. Those of streamfw name their subscriber themselves, except
    for the records of ``streamfw.handler``."""
    return logger == "streamfw.handler" or str(logger).partition(".")[0] != "streamfw"


def _label(record: logging.LogRecord, subscriber: str, message_ids: Sequence[str]) -> None:
    if not is_labelled(record.name):
        return
    fields = vars(record)
    fields.setdefault("subscriber", subscriber)
    if message_ids:
        fields.setdefault("message_id", message_ids[0])
    if len(message_ids) > 1:
        fields.setdefault("message_ids", list(message_ids))


def _message_ids(slot: Slot) -> Sequence[str]:
    """Return the ids of the messages that the calling code works on, or nothing if they are unknown."""
    try:
        in_loop = asyncio.get_running_loop() is slot.task.get_loop()
    except RuntimeError:  # This is a thread without an event loop.
        in_loop = False
    if in_loop and not _is_awaited(asyncio.current_task(), slot):
        return ()
    return slot.handled_ids


def _is_awaited(task: asyncio.Task[Any] | None, slot: Slot) -> bool:
    """Return whether `task` is the worker, or is awaited by the worker or by a tool such as `asyncio.gather`."""
    seen: set[object] = set()
    waiters: list[object] = [task]
    while waiters:
        waiter = waiters.pop()
        if waiter is slot.task:
            return True
        seen.add(waiter)
        for callback, _ in getattr(waiter, "_callbacks", None) or ():
            owner = getattr(callback, "__self__", None)
            module = getattr(getattr(callback, "func", callback), "__module__", None)  # `func`: of a partial
            if isinstance(owner, asyncio.Task):  # Another task awaits this one directly.
                if owner not in seen:
                    waiters.append(owner)
            elif str(module).partition(".")[0] in ("asyncio", "anyio"):
                return True
    return False
