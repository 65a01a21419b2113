"""Chooses what takes a message: a transaction, the outbox, or the connection to the broker."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TypeAlias

from streamfw.broker import Connection, UnitOfWork
from streamfw.engine.runtime.connecting.reachability import Reachability
from streamfw.errors import BrokerUnavailable, PublishError, Rejected, Unavailable
from streamfw.message import Outgoing
from streamfw.orm.current import OfHandler
from streamfw.orm.escapes import note_effect, note_using
from streamfw.outbox.unit import OutboxUnit
from streamfw.unit_of_work import CURRENT_UNIT

from .destination import Destination

_TO_JOIN = (
    "from a second App, pass using=current_transaction(), and for another broker, make the handler's database the "
    "app's `store`"
)


class AwaitedConnection:
    """Publishes on a broker that may not be connected yet. It first awaits the connection from `connected`. If the
    broker is still away, the answer for each message is `Unavailable`."""

    def __init__(self, connected: Callable[[], Awaitable[Connection]]) -> None:
        self._connected = connected

    async def publish(self, messages: Sequence[Outgoing]) -> Sequence[PublishError | None]:
        """See `Connection.publish`."""
        try:
            connection = await self._connected()
        except BrokerUnavailable as away:
            return [Unavailable(str(away), name=one.name, message_id=one.message_id) for one in messages]
        return await connection.publish(messages)


Target: TypeAlias = Connection | UnitOfWork | AwaitedConnection


class Targets:
    """Finds the target of each message for one broker. A target is an object whose `publish` takes the message.

    - `connection`: returns the open connection of any broker of the app, by its name.
    - `joins_handlers`: whether the transaction of a handler can take messages for this broker at all.
    """

    def __init__(
        self, destination: Destination, connection: Callable[[str], Connection], reachability: Reachability
    ) -> None:
        self._destination = destination
        self._reachability = reachability
        self.connection = connection
        self.joins_handlers = destination.capabilities.publishing_transactions or destination.outbox is not None

    def target_of(self, message: Outgoing) -> Target:
        """Return the first of these targets that applies to the message:

        1. the caller's transaction, given with ``using=``;
        2. the handler's transaction, if it runs on this broker;
        3. the outbox, if the handler's transaction runs in the outbox's database, if the message must wait in the
           store, or if the outbox takes all messages;
        4. the connection to the broker.
        """
        if message.using is not None:
            caller: UnitOfWork = message.using
            return caller
        connection = self._connection_if_any()
        unit = CURRENT_UNIT.get(None) if self.joins_handlers and not message.at_once else None
        if unit is not None and connection is not None and unit.belongs_to(connection):
            if message.delay or message.unique:
                self._refuse_if_store_needed(message)
            return unit
        if (outbox := self._outbox_for(message, unit)) is not None:
            return outbox
        if connection is None or self._reachability.arrival is not None:
            return AwaitedConnection(self.connected)
        return connection

    def of_handler(self) -> UnitOfWork | None:
        """Return the transaction of the calling handler, or its outbox, if that takes messages for this broker."""
        unit = CURRENT_UNIT.get(None)
        to = self._destination
        if unit is None or not self.joins_handlers:
            return None
        if (connection := self._connection_if_any()) is not None and unit.belongs_to(connection):
            return unit
        if to.outbox is not None and unit.belongs_to(self.connection(to.outbox.store)):
            return OutboxUnit(to.outbox, unit, to.broker, to.origin, to.waiting, to.stamps)
        return None

    def note_publish(self, name: str, using: object, caller: UnitOfWork | None) -> None:
        """Warn if a publish escapes the transaction around it. `caller`: the transaction of `using`."""
        what = f"a publish to {name!r}"
        unit = CURRENT_UNIT.get(None)
        if isinstance(using, OfHandler) and caller is None:  # the handler's own app ignores it
            using = None
        if using is not None:
            note_using(what, using)
        elif unit is None or not (self.of_handler() or self._is_tracked_in(unit, name)):
            note_effect(what, _TO_JOIN)

    def _is_tracked_in(self, unit: UnitOfWork, name: str) -> bool:
        return any(tracked._takes_in(unit, name) for tracked in self._destination.trackers)

    def _refuse_if_store_needed(self, message: Outgoing) -> None:
        """Raise `Rejected` for a message in a transaction of the broker, if only the store can make it wait."""
        to = self._destination
        lacks_delay = message.delay and to.capabilities.delay is None
        lacks_unique = message.unique and not to.has_unique
        if lacks_delay or lacks_unique:
            why = f"it would wait in the store, outside of the transaction of broker {to.broker!r}"
            raise Rejected(f"{why}: write transactional=True", name=message.name, message_id=message.message_id)

    def _outbox_for(self, message: Outgoing, unit: UnitOfWork | None) -> OutboxUnit | None:
        """Return the outbox if it takes the message. `unit` is the handler's transaction."""
        to = self._destination
        waits = to.waiting is not None and to.waiting.takes(message)
        if to.outbox is None or (message.at_once and not waits):
            return None
        store = self.connection(to.outbox.store)
        if unit is not None and unit.belongs_to(store):
            return OutboxUnit(to.outbox, unit, to.broker, to.origin, to.waiting, to.stamps)
        waits_in_store = waits and not self._broker_decides(message)
        takes_all = to.outbox.always and message.unique is None
        if waits_in_store or takes_all:
            return OutboxUnit(to.outbox, store, to.broker, to.origin, to.waiting, to.stamps)
        return None

    def _broker_decides(self, message: Outgoing) -> bool:
        """Return whether a unique message goes straight to the broker although the app has a store.

        If a message has no delay, only the broker knows whether an equal message still waits in its queue. But a
        message that replaces another, or that has a window, must be compared with the messages in the store.
        """
        unique = message.unique
        if unique is None or message.delay or not self._destination.has_unique:
            return False
        return unique.if_waiting != "replace" and not unique.window

    def _connection_if_any(self) -> Connection | None:
        try:
            return self.connection(self._destination.broker)
        except BrokerUnavailable:
            return None

    async def connected(self, wait: bool = True) -> Connection:
        """Return the connection to the broker.

        Raises `BrokerUnavailable` if the broker has been unreachable since the app started. With `wait`, first wait a
        limited time for such a broker to be connected.
        """
        if wait and self._reachability.arrival is not None:
            await self._reachability.arrival.wait()
        connection = self.connection(self._destination.broker)
        if self._reachability.arrival is not None:
            raise self._reachability.arrival.error()
        return connection
