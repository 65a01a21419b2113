"""``using=`` with a session that is a part of a handler's transaction in memory."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import TypeVar

from streamfw.brokerkit.store.callers import Drivers, callers_of
from streamfw.contracts.store.transactions import UnitOfWork
from streamfw.contracts.unique import UniqueMessages
from streamfw.errors import PublishError, Unsupported
from streamfw.message import Outgoing
from streamfw.outcome import Outcome

T = TypeVar("T")
_DRIVERS = Drivers(None, lambda driver: True, "", "")


class OfSession(UnitOfWork, UniqueMessages):
    """Passes its work to the handler's transaction, as the work of `using`. So that session's rollback undoes it."""

    publishes = True
    _cheap_savepoints = True

    def __init__(self, unit: UnitOfWork, using: object) -> None:
        self._unit = unit
        self._waiting = unit._waiting_messages()
        self._caller = callers_of(using, _DRIVERS)[0]

    def _as_own(self, work: Callable[[], Awaitable[T]]) -> Awaitable[T]:
        return self._caller.run_on_driver(lambda driver: work())

    async def publish(self, messages: Sequence[Outgoing]) -> Sequence[PublishError | None]:
        """See `UnitOfWork.publish`."""
        return await self._as_own(partial(self._unit.publish, messages))

    async def _keep(self, effect: Callable[[], None]) -> None:
        await self._as_own(partial(self._unit._keep, effect))

    def _waiting_messages(self) -> UniqueMessages:
        return self

    async def cancel(self, name: str, *, message_id: str | None = None, unique_key: str | None = None) -> bool:
        """See `UniqueMessages.cancel`."""
        return await self._as_own(partial(self._waiting.cancel, name, message_id=message_id, unique_key=unique_key))

    async def reschedule(
        self, name: str, delay: float, *, message_id: str | None = None, unique_key: str | None = None
    ) -> bool:
        """See `UniqueMessages.reschedule`."""
        change = partial(self._waiting.reschedule, name, delay, message_id=message_id, unique_key=unique_key)
        return await self._as_own(change)

    async def finish(self, outcome: Outcome) -> None:
        """Never called."""
        raise Unsupported("the handler's transaction ends by itself")
