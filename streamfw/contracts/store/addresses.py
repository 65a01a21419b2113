"""The broker addresses under which a store keeps delayed and unique messages; see `streamfw.outbox.addresses`.

A *relay* forwards an app's stored messages to their broker, which it knows by its address.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import NamedTuple


class UsedAddress(NamedTuple):
    """The address that an app has or had for its broker. `alive`: a relay with it runs."""

    app: str
    target: str
    alive: bool


def address_list_name(queue: str) -> str:
    """Return the name under which the table of relays has the addresses of apps without a relay."""
    return f"{queue} addresses"


class StoredAddresses(ABC):
    """A store's list of the broker addresses that apps have used. `queue` is the common queue of the relays. Every
    method raises `BrokerError`.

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
        """Return the index of the pair in `keys` that has had the latest message. None if the store knows none of them.

        Each pair is a queue and a unique key.
        """
