"""A transaction of the memory broker. What is published in it is stored when it ends well."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from streamfw.broker import Connection, UnitOfWork
from streamfw.contracts.store.sql import Undo
from streamfw.contracts.store.watch import StatementWatch, outlived
from streamfw.contracts.unique import UniqueMessages
from streamfw.errors import BrokerUnavailable, PublishError
from streamfw.message import Outgoing, Placed
from streamfw.outcome import Ack, Outcome
from streamfw.unit_of_work import refusals, too_late

from .of_session import OfSession
from .store import Store


class _Change(NamedTuple):
    """A new delay for a waiting message, or its cancellation if `delay` is None."""

    name: str
    delay: float | None
    message_id: str | None
    unique_key: str | None

    def cancels(self, name: str, message_id: str | None, unique_key: str | None) -> bool:
        return self.delay is None and self.names(name, message_id, unique_key)

    def names(self, name: str, message_id: str | None, unique_key: str | None) -> bool:
        if self.unique_key is None:
            return (self.name, self.message_id) == (name, message_id)
        return (self.name, self.unique_key) == (name, unique_key)


def _identity(message: Outgoing) -> tuple[str, str, str | None]:
    return message.name, message.message_id, None if message.unique is None else message.unique.key


class MemoryTransaction(UnitOfWork, UniqueMessages):
    """Has no connection to write through, unless a test gives one. `preview` answers a publish without
    storing it. Each publish and effect is kept with its `StatementWatch.point`. `store` has the messages that it can
    cancel."""

    publishes = True
    _cheap_savepoints = True
    _statements = ("publish", "execute", "_change")
    watch: StatementWatch  # pyright: ignore[reportIncompatibleVariableOverride]
    savepoint: Callable[[str], Awaitable[Undo]] | None = None
    """Like `Loan.savepoint`, on the test's connection."""

    def __init__(
        self,
        publisher: Connection,
        connection: object = None,
        preview: Callable[[Outgoing], PublishError | None] = lambda message: None,
        store: Store | None = None,
    ) -> None:
        self._preview = preview
        self._store = store
        self.connection = connection
        self._publisher = publisher
        self.watch = StatementWatch()
        self._published: list[tuple[Outgoing | _Change, Callable[[], bool]]] = []
        self._effects: list[tuple[Callable[[], None], Callable[[], bool]]] = []
        self._undo: dict[str, Undo] = {}
        self._over = False

    def belongs_to(self, connection: object) -> bool:
        """See `UnitOfWork.belongs_to`."""
        return connection is self._publisher

    def at_commit(self, effect: Callable[[], None]) -> None:
        """See `UnitOfWork.at_commit`."""
        self._effects.append((effect, self.watch.point()))

    async def execute(self, sql: str, values: Sequence[object]) -> None:
        """Take a savepoint, or roll back to one, on the connection of the ORM or the test."""
        command, _, name = sql.rpartition(" ")
        if command not in ("savepoint", "rollback to savepoint"):
            return await super().execute(sql, values)
        await self.join()
        savepoint = self.savepoint if self.loan is None else self.loan.savepoint
        if savepoint is None:
            return
        if command == "savepoint":
            self._undo[name] = await savepoint(name)
        else:
            await self._undo[name]()

    async def publish(self, messages: Sequence[Outgoing]) -> Sequence[PublishError | None]:
        """See `UnitOfWork.publish`."""
        if self._over:
            return too_late(messages)
        if refused := await refusals(self, messages):
            return refused
        answers = [self._preview(message) for message in messages]
        placed = [one for one, error in zip(messages, answers, strict=True) if not error and self._place(one)]
        self._published += [(message, self.watch.point()) for message in placed]
        return answers if any(answers) else ()

    def _of_session(self, using: object) -> UnitOfWork | None:
        is_of_django = hasattr(using, "vendor")  # its commit hooks tell the same
        if self.loan is None or is_of_django or not self.loan._covers(using):
            return None
        return OfSession(self, using)

    def _waiting_messages(self) -> UniqueMessages:
        return super()._waiting_messages() if self._store is None else self

    async def cancel(self, name: str, *, message_id: str | None = None, unique_key: str | None = None) -> bool:
        """See `UniqueMessages.cancel`."""
        return await self._change(_Change(name, None, message_id, unique_key))

    async def reschedule(
        self, name: str, delay: float, *, message_id: str | None = None, unique_key: str | None = None
    ) -> bool:
        """See `UniqueMessages.reschedule`."""
        return await self._change(_Change(name, delay, message_id, unique_key))

    async def _change(self, change: _Change) -> bool:
        if self._over:
            raise outlived()
        await self.join()
        assert self._store is not None
        which = change.name, change.message_id, change.unique_key
        is_stored = self._store.waiting(change.name, self._store.chosen(*which)) and not self._has_cancelled(*which)
        if not is_stored and not any(change.names(*_identity(message)) for message in self._messages()):
            return False
        self._published.append((change, self.watch.point()))
        return True

    def _standing(self) -> list[Outgoing | _Change]:
        return [step for step, stands in self._published if stands()]

    def _has_cancelled(self, name: str, message_id: str | None, unique_key: str | None) -> bool:
        return any(
            isinstance(step, _Change) and step.cancels(name, message_id, unique_key) for step in self._standing()
        )

    def _messages(self) -> list[Outgoing]:
        messages: list[Outgoing] = []
        for step in self._standing():
            if isinstance(step, _Change):
                messages = [message for message in messages if not step.cancels(*_identity(message))]
            else:
                messages.append(step)
        return messages

    def _place(self, message: Outgoing) -> bool:
        """Apply a unique key to the earlier messages of this transaction. Return False if another message is kept."""
        unique = message.unique
        if unique is None:
            return True
        if unique.placed is not None and self._has_cancelled(message.name, unique.placed.message_id, unique.key):
            unique.placed = Placed("new", message.message_id)
        for earlier in self._messages():
            if earlier.name == message.name and earlier.unique is not None and earlier.unique.key == unique.key:
                replaces = unique.if_waiting == "replace"
                unique.placed = (
                    Placed("replaced", message.message_id) if replaces else Placed("kept", earlier.message_id)
                )
                if replaces:
                    unique.replaced += (earlier.message_id,)
        return unique.placed is None or unique.placed.how != "kept"

    async def finish(self, outcome: Outcome) -> None:
        """See `UnitOfWork.finish`."""
        self._over = True
        if isinstance(outcome, Ack):
            messages: list[Outgoing] = []
            for step in self._standing():
                if isinstance(step, _Change):
                    await self._store_all(messages)
                    messages = []
                    self._apply(step)
                else:
                    messages.append(step)
            await self._store_all(messages)
            for effect, stands in self._effects:
                if stands():
                    effect()

    async def _store_all(self, messages: list[Outgoing]) -> None:
        for error in await self._publisher.publish(messages) if messages else ():
            if error is not None:
                raise BrokerUnavailable(f"publishing at the end of a transaction: {error}") from error

    def _apply(self, change: _Change) -> None:
        assert self._store is not None
        name, delay, message_id, unique_key = change
        if delay is None:
            self._store.cancel(name, message_id, unique_key)
        else:
            self._store.reschedule(name, self._store.chosen(name, message_id, unique_key), delay)

    def end(self) -> None:
        """Refuse later publishes."""
        self._over = True
