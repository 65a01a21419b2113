"""Cancels and reschedules waiting messages, in any transaction."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from streamfw.contracts.unique import UniqueMessages

from .database import Dialect, Session, Work
from .queues import text_mistake
from .unique import UniqueKeys


class Changes(UniqueMessages):
    """Runs its statements with `write`, and passes the names of changed messages to `changed`."""

    def __init__(
        self,
        dialect: Dialect,
        write: Callable[[Work[bool]], Awaitable[bool]],
        changed: Callable[[list[str]], None] = lambda names: None,
    ) -> None:
        self._dialect = dialect
        self._write = write
        self._changed = changed

    async def cancel(self, name: str, *, message_id: str | None = None, unique_key: str | None = None) -> bool:
        """See `UniqueMessages.cancel`."""
        return await self._change(name, message_id, lambda keys: keys.cancel(message_id, unique_key))

    async def reschedule(
        self, name: str, delay: float, *, message_id: str | None = None, unique_key: str | None = None
    ) -> bool:
        """See `UniqueMessages.reschedule`."""
        return await self._change(name, message_id, lambda keys: keys.reschedule(message_id, unique_key, delay))

    async def _change(self, name: str, message_id: str | None, change: Callable[[UniqueKeys], Awaitable[bool]]) -> bool:
        async def work(session: Session) -> bool:
            return await change(UniqueKeys(session, self._dialect, name))

        if text_mistake(name + (message_id or "")) or not await self._write(work):
            return False
        self._changed([name])
        return True
