"""The contracts by which several relays share the outbox of one store.

An outbox holds messages as rows in a database, the store, until a *relay* forwards them to their broker. Several apps
may share one store, and their brokers may differ. So each relay announces itself in the `RelayRegistry`, with the
address of its broker, its *target*.

The rows are in queues of three kinds:

- The *common queue*, which the relays of all apps share.
- ``<common queue>.to-<target>``, for the rows of one target.
- ``<common queue>.to-<target>.<more>``, for the *held* rows. A relay sets these aside because it cannot forward them
  yet, as when the broker refuses them. `HeldRows` reads them.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

from streamfw.contracts.optional import Contract
from streamfw.message import Message

from .addresses import StoredAddresses

__all__ = ["HeldRows", "KnownRelay", "RelayRegistry", "RelayStore"]

ALL_ROWS: Final = 2**31 - 1  # as the `limit` of `HeldRows.oldest`, it means no limit


class KnownRelay(msgspec.Struct, frozen=True):
    """The relay of one app for one broker.

    - `target`: the address of the broker. `aliases`: other addresses of it, and the names of the apps whose stored
      messages this relay also forwards.
    - `group`: its consumer group at the common queue. With `emit`, it is the group that reads the database's
      write-ahead log.
    - `since`: its group has a copy of each row from this time on, by the store's clock. None: it has no such group.
    - `alive`: a process has announced it lately.
    """

    app: str
    target: str
    aliases: Sequence[str] = ()
    group: str = "relay"
    emit: bool = False
    since: float | None = None
    alive: bool = True


class HeldRows(ABC):
    """Reads and removes the outbox rows that a relay has set aside. They wait in queues that have no subscriber.
    `RelayRegistry.held` returns this object. Every method raises `BrokerError`."""

    @abstractmethod
    async def listed(self, targets: Sequence[str]) -> Sequence[tuple[int, str, str | None]]:
        """Return the id, queue and key of all rows in the queues ``<target>.*``, in one snapshot, the oldest first."""

    @abstractmethod
    async def oldest(
        self, targets: Sequence[str], limit: int, without: Sequence[str]
    ) -> Sequence[tuple[int, str, str | None]]:
        """Like `listed`, with at least the oldest `limit` rows of each queue that is not in `without`.

        The cost of this method and the next two must not depend on the length of the queues.
        """

    @abstractmethod
    async def counted(self, queues: Sequence[str], after: int) -> Sequence[tuple[str, int, int]]:
        """Return each queue that has rows with ids above `after`, as (queue, number of those rows, highest id)."""

    @abstractmethod
    async def held_keys(self, queues: Sequence[str], keys: Sequence[str]) -> Sequence[str]:
        """Return the subset of `keys` that have rows in these queues.

        A store may add new rows to an index meanwhile.
        """

    @abstractmethod
    async def read(self, ids: Sequence[int]) -> Mapping[int, Message]:
        """Return the rows that still exist, by id."""

    @abstractmethod
    async def remove(self, ids: Sequence[int]) -> None:
        """Delete rows."""

    async def remove_read(self, rows: Mapping[int, Message]) -> None:
        """Remove rows that `read` has returned, if their ids still belong to these messages. After a failover, a server
        may have given an id to another message. The default knows only the ids."""
        await self.remove(list(rows))

    @abstractmethod
    async def take_turn(self, name: str, token: int, seconds: float) -> bool:
        """Take or extend the lock `name` for `seconds`, as the owner `token`.

        With 0 seconds, release it. Return False if another token has it.
        """


class RelayRegistry(ABC):
    """A store's list of the relays that use it. `queue` is the common queue of the relays. Every method raises
    `BrokerError`."""

    @abstractmethod
    async def announce(self, queue: str, relay: KnownRelay, seconds: float) -> None:
        """Register a relay and its group. It counts as alive for `seconds`."""

    @abstractmethod
    async def look(self, queue: str) -> tuple[Sequence[KnownRelay], Sequence[str]]:
        """Return the relays, the latest first, and the queues ``<queue>.to-*`` that have due messages."""

    @abstractmethod
    async def find(self, queues: Sequence[str], keys: Sequence[str]) -> Sequence[tuple[str, str]]:
        """Return each of these keys that has messages in `queues`, with the first such queue."""

    @abstractmethod
    async def move(self, source: str, destination: str) -> int:
        """Move the due messages of a queue to another one in their order, unless one is being handled.

        Return their number. A delayed message stays in `source`, so that it can still be found by its unique key.
        """

    def held(self) -> HeldRows | None:
        """Return the rows that relays have set aside, or None if the store cannot set rows aside. In that case, a
        refused row delays the later messages of its key to all names."""
        return None

    def addresses(self) -> StoredAddresses | None:
        """Return the addresses that apps have used. Without them, an app knows only those of its configuration."""
        return None


class RelayStore(Contract):
    """For a connection: keeps the outboxes of several apps apart."""

    @abstractmethod
    def relays(self) -> RelayRegistry:
        """Return the registry for one relay of an outbox."""
