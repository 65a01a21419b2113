"""Lets a source forget what it knew about its server, because a new connection may lead to another one.

Theory of operation
    Connections are replaced within a call, so a source may see no error in a failover. The new server can lack the last
    commits, and gives their ids to new rows and groups. So `ServerWatch` looks at each new connection before its first
    statement. If an earlier connection was lost, or the server has another identity, it tells all sources.
    They then start over; see `leases.reconnection`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal, Protocol, TypeAlias

State: TypeAlias = Literal["open", "closed", "lost"]
"""Of a connection. ``closed``: this process has closed it while it worked."""


class Watched(Protocol):
    """A connection, as `ServerWatch` sees it."""

    @property
    def state(self) -> State:
        """Whether it is open, and otherwise how it has ended."""


class ServerWatch:
    """Watches the connections to one address. `listeners` are called like `TableSource.reconnected`."""

    def __init__(self) -> None:
        self.listeners: list[Callable[[bool], None]] = []
        self._open: list[Watched] = []
        self.identity: str | None = None

    def connected(self, connection: Watched, identity: str | None) -> None:
        """Note a new connection before it is used. `identity` tells its server from others, if the server has one."""
        was_lost = any(one.state == "lost" for one in self._open)
        self._open = [*(one for one in self._open if one.state == "open"), connection]
        self.reached(identity, was_lost)

    def reached(self, identity: str | None, was_lost: bool = False) -> None:
        """Note the server that a connection leads to now."""
        is_another = None not in (identity, self.identity) and identity != self.identity
        self.identity = identity
        if was_lost or is_another:
            for listener in self.listeners:
                listener(is_another)


class Moves:
    """Counts how often the server of a source has changed.

    A row of a service's table that a lock has held is settled by its id alone, also after the lock was lost. So such a
    row carries the `count` of its claim, and no statement gets it after a move.
    """

    count = 0
