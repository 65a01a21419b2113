"""The addresses under which a store has delayed and unique messages; see `streamfw.outbox.addresses`."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import NamedTuple


class UsedAddress(NamedTuple):
    """The address that an app has or had for its broker. `alive`: a relay with it runs."""

    app: str
    target: str
    alive: bool


def list_of(queue: str) -> str:
    """Return the name under which the table of relays has the addresses of apps without a relay."""
    return f"{queue} addresses"


class StoredAddresses(ABC):
    """`queue` is the common queue of the relays. Every method raises `BrokerError`.

    `BrokerRefused` means that a right or a table is missing. The caller's transaction goes on then.
    """

    @abstractmethod
    async def used(self, queue: str) -> Sequence[UsedAddress]:
        """Return the addresses of all relays and those of `note`, the oldest first."""

    @abstractmethod
    async def note(self, queue: str, app: str, target: str) -> None:
        """Add an address, unless it is there."""

    @abstractmethod
    async def latest_key(self, keys: Sequence[tuple[str, str]]) -> int | None:
        """Return the place of that one of these queues with a unique key which has had the latest message. None if the
        store knows none of them."""
