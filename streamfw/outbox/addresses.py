"""Finds the addresses under which the store may have the delayed and unique messages for a broker.

Theory of operation
    The id and the unique key of such a row have a digest of an address, which cannot be compared as `serves` compares
    addresses. So this module lists the addresses that `serves` accepts, and each is digested in turn. They are the
    app's own address and aliases, their parts, and the matching ones of the table of relays. An app with several
    servers adds its address to that table, because others could not derive it from their own.

    A unique key stays with the address that has it. A new key gets the oldest address of a running relay, so that the
    old and the new processes of a deployment lock the same row of the store.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Sequence
from typing import Final

from streamfw.broker import Connection, UnitOfWork
from streamfw.brokerkit.store.caller_unit import CallerUnit
from streamfw.contracts.store.addresses import StoredAddresses
from streamfw.contracts.store.relays import KnownRelay, RelayStore
from streamfw.errors import BrokerRefused
from streamfw.unit_of_work import CURRENT_UNIT
from streamfw.util.addresses import parts_of, same_broker

from .ownership import Origin, serves

logger = logging.getLogger("streamfw")
FRESH = 3.0  # seconds for which the table is not read again
_ADVICE: Final = "%s. Until then, this app may miss unique and delayed messages that were stored with another URL"


class Addresses:
    """The addresses of one broker. `queue`: the common queue of its relays. `store` returns the app's connection.

    `known`: all addresses, the app's own first. `for_new_keys`: one of them. Methods raise `BrokerError`, and take the
    caller's transaction or a connection if the app may not be running.
    """

    def __init__(self, queue: str, origin: Origin, aliases: Sequence[str], store: Callable[[], Connection]) -> None:
        self._queue = queue
        self._store = store
        self._me = KnownRelay(origin.app, origin.target, aliases)
        given = [origin.target, *(one for one in aliases if "://" in one)]
        self._derived = list(dict.fromkeys([*given, *(part for one in given for part in parts_of(one))]))
        self.known: Sequence[str] = self._derived
        self.for_new_keys = origin.target
        self._is_noted = not parts_of(origin.target)
        self._has_warned = False
        self._read_at = -math.inf

    def _table(self, through: Connection | UnitOfWork | None) -> StoredAddresses | None:
        if isinstance(through, CallerUnit):
            return through.addresses()
        if isinstance(through, UnitOfWork) and through is not CURRENT_UNIT.get(None):
            return None  # a test's stand-in for a caller's transaction
        store = through if isinstance(through, Connection) else self._store()
        return store.relays().addresses() if isinstance(store, RelayStore) else None

    async def read(self, through: Connection | UnitOfWork | None = None, *, at_once: bool = False) -> None:
        """Update the addresses from the store, unless they are fresh."""
        if not at_once and time.monotonic() < self._read_at + FRESH:
            return
        if not self._me.target or (table := self._table(through)) is None:
            return
        try:
            used = await table.used(self._queue)
        except BrokerRefused as error:
            self._warn(error)
            used = ()
            self._is_noted = True
        served = [one.target for one in used if one.target and serves(self._me, Origin(one.app, one.target))]
        running = [one.target for one in used if one.alive and same_broker(one.target, self._me.target)]
        # An app with the servers a and b may have stored a key under a, which an app with b alone must find.
        linked = [one.target for one in used if any(same_broker(one.target, other) for other in served)]
        self.known = list(dict.fromkeys([*self._derived, *served, *linked]))
        self.for_new_keys = running[0] if running else self._me.target
        self._is_noted = self._is_noted or self._me.target in served
        self._read_at = time.monotonic()

    async def note(self, through: Connection | UnitOfWork) -> None:
        """Make the app's address known before a row gets it. A later `read` tells whether that was committed."""
        if self._is_noted:
            return
        await self.read(through, at_once=True)
        if not self._is_noted and (table := self._table(through)) is not None:
            try:
                await table.note(self._queue, self._me.app, self._me.target)
            except BrokerRefused as error:
                self._warn(error)
                self._is_noted = True

    async def of_key(self, through: Connection | UnitOfWork, key_at: Callable[[str], tuple[str, str]]) -> str:
        """Return the address for a unique message. `key_at` returns its queue and key for an address."""
        await self.read(through)
        known = self.known
        if len(known) == 1 or (table := self._table(through)) is None:
            return self._me.target
        try:
            place = await table.latest_key([key_at(address) for address in known])
        except BrokerRefused as error:
            self._warn(error)
            return self._me.target
        return self.for_new_keys if place is None else known[place]

    def _warn(self, error: BrokerRefused) -> None:
        """An app with one server and no alias stays silent, because a role that only publishes lacks these rights."""
        if len(self.known) > 1 and not self._has_warned:
            self._has_warned = True
            logger.warning(_ADVICE, error)
