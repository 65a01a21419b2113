"""Limits what aiokafka logs about our clients. The records of a program's own clients are left alone.

aiokafka retries ten times per second, and logs an error each time. A record that only says that a node is away is
dropped, because `Connector` reports that with its reason. Any other is shown once per minute. At level DEBUG of the
logger ``aiokafka``, all records are shown.
"""

from __future__ import annotations

import inspect
import logging
import time
from typing import Final
from weakref import WeakValueDictionary

from aiokafka.client import AIOKafkaClient
from aiokafka.errors import KafkaConnectionError, NodeNotReadyError

_LOGGERS: Final = ("", ".cluster", ".consumer.fetcher", ".consumer.group_coordinator", ".producer.sender")
_AWAY: Final = (KafkaConnectionError, NodeNotReadyError)
# These are normal in a group, or follow a record with the reason.
_ORDINARY: Final = (
    "Group Coordinator Request failed: %s",
    "Heartbeat failed for group %s because it is rebalancing",
    "Marking the coordinator dead (node %s)for group %s.",
)
_AGAIN: Final = 60.0  # seconds until the same text is shown again

_library: Final = logging.getLogger("aiokafka")
_clients: Final[WeakValueDictionary[int, AIOKafkaClient]] = WeakValueDictionary()


def quieten(client: AIOKafkaClient) -> None:
    """Note that this client is ours."""
    _clients[id(client)] = client


def _is_ours() -> bool:
    """Return whether a part of one of our clients is logging. A record does not name its client, so this looks at the
    objects whose methods are running."""
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_globals.get("__name__", "").startswith("aiokafka."):
            part = frame.f_locals.get("self")
            if any(id(one) in _clients for one in (part, *getattr(part, "__dict__", {}).values())):
                return True
        frame = frame.f_back
    return False


class _Filter(logging.Filter):
    def __init__(self) -> None:
        super().__init__()
        self._shown: set[str] = set()
        self._since = time.monotonic()

    def filter(self, record: logging.LogRecord) -> bool:
        if record.levelno < logging.WARNING or record.exc_info or _library.level == logging.DEBUG or not _is_ours():
            return True
        if record.msg in _ORDINARY or any(isinstance(argument, _AWAY) for argument in record.args or ()):
            return False
        if (now := time.monotonic()) - self._since >= _AGAIN:
            self._shown = set()
            self._since = now
        text = record.getMessage()
        is_new = text not in self._shown
        self._shown.add(text)
        return is_new


if _library.level == logging.NOTSET:
    _library.setLevel(logging.WARNING)  # an application that wants more sets the level itself
for _name in _LOGGERS:
    logging.getLogger(f"aiokafka{_name}").addFilter(_Filter())
