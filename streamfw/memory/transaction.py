"""A transaction of the memory broker. What is published in it is stored when it ends well."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from streamfw.broker import Connection, UnitOfWork
from streamfw.errors import BrokerUnavailable, PublishError
from streamfw.message import Outgoing
from streamfw.outcome import Ack, Outcome
from streamfw.unit_of_work import too_late

__all__ = ["MemoryTransaction"]


class MemoryTransaction(UnitOfWork):
    """Has no connection to write through, unless a test gives one."""

    publishes = True

    def __init__(self, publisher: Connection, connection: object = None) -> None:
        self.connection, self._publisher = connection, publisher
        self._published: list[Outgoing] = []
        self._effects: list[Callable[[], None]] = []
        self._over = False

    def belongs_to(self, connection: Connection) -> bool:
        """See `UnitOfWork.belongs_to`."""
        return connection is self._publisher

    def at_commit(self, effect: Callable[[], None]) -> None:
        """See `UnitOfWork.at_commit`."""
        self._effects.append(effect)

    async def publish(self, messages: Sequence[Outgoing]) -> Sequence[PublishError | None]:
        """See `UnitOfWork.publish`."""
        if self._over:
            return too_late(messages)
        self._published.extend(messages)
        return ()

    async def finish(self, outcome: Outcome) -> None:
        """See `UnitOfWork.finish`."""
        self._over = True
        if isinstance(outcome, Ack):
            for error in await self._publisher.publish(self._published) if self._published else ():
                if error is not None:
                    raise BrokerUnavailable(f"publishing at the end of a transaction: {error}") from error
            for effect in self._effects:
                effect()

    def end(self) -> None:
        """Refuse later publishes."""
        self._over = True
