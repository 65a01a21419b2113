"""Remembers the hosts that did not answer, so that a new connection begins with one that does.

A silent host takes the whole ``connect_timeout``. Callers that connect for a moment, such as the upkeep and the
dashboard, wait no longer than that. If each began with the URL's first host, none would ever reach the second.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final, TypeAlias

from streamfw.errors import BrokerUnavailable

Host: TypeAlias = tuple[str, int]

SILENT = 1.0  # seconds after which an attempt that its caller gives up counts as failed

_failed_at: Final[dict[Host, float]] = {}


def best_first(hosts: Sequence[Host]) -> list[Host]:
    """Return the hosts in their order, but those whose last attempt failed at the end, the latest failure last."""
    return sorted(hosts, key=lambda host: _failed_at.get(host, 0.0))


@contextmanager
def trying(host: Host) -> Iterator[None]:
    """Record the result of an attempt to connect."""
    began = time.monotonic()
    try:
        yield
    except (BrokerUnavailable, OSError):
        _failed_at[host] = time.monotonic()
        raise
    except asyncio.CancelledError:
        if time.monotonic() - began >= SILENT:
            _failed_at[host] = time.monotonic()
        raise
    _failed_at.pop(host, None)
