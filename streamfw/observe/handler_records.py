"""Adds the subscriber and the message id to the log records that a handler writes, with any logger.

Theory of operation
    When a record is made, the context tells which worker the code runs for, and the worker's `Slot` tells which message
    that worker has now. A child process gets the subscriber and the message ids with each handler call.

    A task or thread that a handler starts inherits the context, and may outlive the handler. The slot then shows a
    later message. `TURN` reveals that, and such records get no message id.

    The fields are added after `logging.Logger.makeRecord`. A record factory would run before it, and `makeRecord` would
    then refuse a call whose ``extra=`` has a field of the same name.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import cache, wraps
from typing import Any, Final

from streamfw.contracts.slot import SLOT
from streamfw.util import handler_process
from streamfw.util.printable import one_line
from streamfw.util.task_names import task_in

ORIGIN: Final = "_streamfw_origin"
"""The field with the text that `TextFormatter` shows. The other fields may have the user's values, of ``extra=``."""
_MOST_IDS: Final = 5  # of a batch


@cache
def label_records() -> None:
    """Add the fields from now on, in this process. Further calls do nothing."""
    make_record = logging.Logger.makeRecord

    @wraps(make_record)
    def make_labelled_record(*args: Any, **kwargs: Any) -> logging.LogRecord:
        record = make_record(*args, **kwargs)
        if (slot := SLOT.get(None)) is not None:
            messages = slot.own_messages()
            ids = [str(one.message_id) for one in messages[:_MOST_IDS]]
            task = task_in(messages[0].name, messages[0].body) if messages else None
            case = slot.case_of(messages[0]) if messages else None
            _label(record, slot.subscriber, ids, len(messages), task, case)
        elif (work := handler_process.WORK.get()) is not None:
            subscriber, message_ids = work
            _label(record, subscriber, message_ids[:_MOST_IDS], len(message_ids))
        return record

    logging.Logger.makeRecord = make_labelled_record  # type: ignore[method-assign]  # no hook runs later


def _label(
    record: logging.LogRecord,
    subscriber: str,
    first_ids: Sequence[str],
    count: int,
    task: str | None = None,
    case: str | None = None,
) -> None:
    if record.name != "streamfw.handler" and str(record.name).partition(".")[0] == "streamfw":
        return  # The other loggers of streamfw name their subscriber themselves.
    fields = vars(record)
    origin = subscriber
    fields.setdefault("subscriber", subscriber)
    if case is not None:
        fields.setdefault("case", case)
        origin += f", case {case}"
    if task is not None:
        fields.setdefault("task", task)
        origin += f", task {one_line(task)}"
    if first_ids:
        fields.setdefault("message_id", first_ids[0])
        origin += f", message {one_line(first_ids[0])}"
    if count > 1:
        fields.setdefault("message_ids", list(first_ids))
        fields.setdefault("message_count", count)
        origin += f" and {count - 1} more"
    fields[ORIGIN] = origin
