"""Reads the name of a Django task from the start of its message, without Django.

The tasks of a queue share the message name ``tasks.ALIAS.QUEUE``, and each body begins with ``{"task":"NAME","args":``.
Every release writes that, and the stores index it. So no writer has to store the name a second time.
"""

from __future__ import annotations

import json
import re
from typing import Final

FIRINGS: Final = "schedule.tasks."  # begins the name of a periodic task's firings, whose result is the id of a task
HEAD: Final = 512  # bytes of a body that suffice for these functions. MySQL has them in an index.
_KEY: Final = 255  # bytes of a name that are in an index
_BEFORE_NAME: Final = b'{"task":"'
_START: Final = re.compile(rb'\{"task":"([^"]{1,490})","args":\[')


def is_task_queue(name: str) -> bool:
    """Return whether the messages with this name may be tasks."""
    return name.startswith("tasks.") and name.count(".") > 1


def task_in(name: str, body: object) -> str | None:
    """Return the task that a message calls, or None. `body` may be only its start. The result is users' text."""
    if not is_task_queue(name) or not isinstance(body, bytes) or (start := _START.match(body)) is None:
        return None
    try:
        return str(json.loads(b'"%b"' % start[1]))
    except ValueError:
        return None


def arguments_in(head: bytes) -> bytes:
    """Return the arguments in the start of a task's body: as in a call, or as they are stored if they are cut."""
    try:
        call = json.loads(head)
        parts = [json.dumps(value, ensure_ascii=False) for value in call["args"]]
        parts += [f"{name}={json.dumps(value, ensure_ascii=False)}" for name, value in call["kwargs"].items()]
    except (ValueError, LookupError, AttributeError, TypeError, RecursionError):
        return _START.sub(b"", head, count=1).removeprefix(b'],"kwargs":')
    return ", ".join(parts).encode(errors="backslashreplace")


def index_key(body: bytes) -> bytes | None:
    """Return what the stores' index has for the body of a task, as their migrations compute it."""
    if not body.startswith(_BEFORE_NAME):
        return None
    return body[len(_BEFORE_NAME) : len(_BEFORE_NAME) + _KEY].partition(b'"')[0]


def index_keys(task: str) -> list[bytes]:
    """Return the keys under which a task may be indexed. Earlier releases escape what is not ASCII."""
    spellings = {json.dumps(task, ensure_ascii=escapes)[1:-1] for escapes in (False, True)}
    return sorted({one.encode(errors="backslashreplace")[:_KEY] for one in spellings})
