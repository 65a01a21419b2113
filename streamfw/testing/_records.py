"""Records of received and published messages, for tests."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Generic, TypeVar

from streamfw.broker import Connection, Delivery, Source, Subscription, UnitOfWork
from streamfw.codec import decoded
from streamfw.contracts.broadcasts import is_broadcast
from streamfw.contracts.slot import SLOT
from streamfw.contracts.store.outbox import Emitting
from streamfw.contracts.store.transactions import Transactions
from streamfw.engine.assembly.built import BuiltSubscriber
from streamfw.engine.assembly.compiled import Compiled, Handler
from streamfw.errors import PublishError, Unroutable
from streamfw.errors.endings import ends_app
from streamfw.memory.broker import MemoryConnection
from streamfw.message import ORIGIN_GROUP, Message, MessageBatch, Outgoing
from streamfw.outbox.outbox import queue_of, restored, waits
from streamfw.outcome import ACK, SETTLED, Ack, Outcome, Release
from streamfw.outcome.deciding import Ending
from streamfw.vocabulary.declaration import Declaration
from streamfw.vocabulary.middleware import Call

from ._memory import StandInConnection

T_co = TypeVar("T_co", covariant=True)
Sent = tuple[str, Outgoing]  # the name of a broker, and a message that it has accepted
Publish = Callable[..., Awaitable[Sequence[PublishError | None]]]


@dataclass(frozen=True, slots=True)
class Received(Generic[T_co]):
    """One delivery to one subscriber. A retried message has several.

    - `value`: the decoded body, or its bytes if it could not be decoded.
    - `message`: key, headers, attempt and the rest, as they were when the handler began.
    - `outcome`: an `Ack`, `Retry`, `Drop` or `DeadLetter`. It is None while the handler runs. It stays None if the
      handler was cancelled or its transaction broke, in which case the message is delivered again.
    - `error`: what the handler raised, except outcomes.
    - `subscriber`: the name of the subscriber as in errors, with the case of a switch.
    """

    value: T_co
    message: Message
    outcome: Outcome | None
    error: BaseException | None
    subscriber: str

    def __str__(self) -> str:
        message = self.message
        key = f" key={message.key!r}" if message.key is not None else ""
        error = f" after {_short(self.error)}" if self.error is not None else ""
        end = "nothing decided" if self.outcome is None else _short(self.outcome)
        return f"message {message.message_id} attempt {message.attempt}{key}: {_short(self.value)} -> {end}{error}"


@dataclass(frozen=True, slots=True)
class Published(Generic[T_co]):
    """One message that a broker has accepted. `value` is its decoded body, and `message` has its headers, key and
    delay. `broker` is the app's name for the broker."""

    value: T_co
    message: Outgoing
    broker: str

    def __str__(self) -> str:
        message = self.message
        key = f" key={message.key!r}" if message.key is not None else ""
        delay = f" delay={message.delay:g}" if message.delay else ""
        return f"message {message.message_id}{key}{delay}: {_short(self.value)}"


def _short(value: object) -> str:
    text = repr(value)
    return text if len(text) <= 200 else f"{text[:197]}..."


class Entry:
    """An incomplete `Received`."""

    __slots__ = ("cancelled", "case", "decided", "delivery", "error", "message", "outcome", "value")

    def __init__(self, delivery: Message, value: Any) -> None:
        self.delivery = delivery  # kept, so that its id stays unique
        self.message = Message(
            name=delivery.name,
            body=delivery.body,
            message_id=delivery.message_id,
            key=delivery.key,
            attempt=delivery.attempt,
            timestamp=delivery.timestamp,
            raw_headers=delivery.headers,
        )
        self.value = self.message if value is delivery else value
        self.outcome: Outcome | None = None
        self.error: BaseException | None = None
        self.cancelled: BaseException | None = None
        self.decided = False
        self.case: Declaration | None = None


class Watched:
    """One observed subscriber. Its plan uses `call` and `decided`.

    `failed` is called with each error of the handler. `ended` is called with the outcome of each delivery. None:
    undecided, and it will be delivered again.
    """

    def __init__(
        self,
        built: BuiltSubscriber,
        failed: Callable[[Watched, Entry, BaseException], None],
        ended: Callable[[Watched, Message, Outcome], None],
    ) -> None:
        self.built = built
        self._failed = failed
        self._ended = ended
        self.entries: list[Entry] = []
        self._current: dict[int, Entry] = {}
        if built.switching is not None:
            calls = built.switching.calls
            for name, case in zip(calls, built.handlers, strict=True):
                calls[name] = partial(self._call_case, case, calls[name])

    @property
    def where(self) -> str:
        return self.built.declaration.where

    @property
    def pump(self) -> Any:
        return self.built.pump

    def meant_by(self, who: object) -> list[str]:
        """Return the name of this subscriber if `who` means it, or else the names of the cases that `who` means."""
        if _means(who, self.built.declaration):
            return [self.where]
        return [case.where for case, _ in self.built.handlers if _means(who, case)]

    def was_for(self, who: object, entry: Entry) -> bool:
        """Return whether `who` is the whole subscriber, or the case that got this entry."""
        return _means(who, self.built.declaration) or (entry.case is not None and _means(who, entry.case))

    def where_of(self, entry: Entry) -> str:
        """Return the name of the subscriber, with the case that got this entry."""
        return self.where if entry.case is None else entry.case.where

    # -- what the pump does with it

    def call(self, inner: Call) -> Call:
        """Return `inner`, and record its arguments and results."""

        async def call_watched(message: Any) -> Any:
            entries = self._begin(message)
            try:
                result = await inner(message)
            except asyncio.CancelledError as error:
                for entry in entries:
                    entry.cancelled = error
                raise
            return ACK if result is None else result  # None would skip the policy

        return call_watched

    def _call_case(self, case: Handler, inner: Call, message: Message) -> Awaitable[object]:
        slot = SLOT.get()  # It has the delivery, even if middleware has passed on another message.
        entry = self._current[id(slot.handled or slot.message)]
        entry.case = case.declaration
        if (value := self._value(message, case.compiled)) is not message:
            entry.value = value
        return inner(message)

    def _begin(self, message: Any) -> list[Entry]:
        if isinstance(message, MessageBatch):
            pairs = zip(message.messages, message.values, strict=True)
            return [self._note(delivery, value) for delivery, value in pairs]
        return [self._note(message, self._value(message, self.built.compiled))]

    def _value(self, delivery: Message, compiled: Compiled) -> Any:
        if (decode := compiled.names.get("_decode")) is None:
            return delivery  # the handler takes only the message
        try:
            return decoded(decode, delivery.body, delivery.key)
        except Exception:  # the handler's own call will raise a DecodeError
            return delivery.body

    def _note(self, delivery: Message, value: Any) -> Entry:
        entry = Entry(delivery, value)
        self._current[id(delivery)] = entry
        self.entries.append(entry)
        return entry

    def decided(self, ending: Ending, outcome: Outcome) -> None:
        """See `Policy.witness`."""
        message = ending.message
        result = ending.error
        entry = self._current.get(id(message))
        if entry is None or entry.decided:  # an undecodable element, for which no handler was called
            entry = self._note(message, message.body)
        entry.decided = True
        if isinstance(result, BaseException) and _is_failure(result):
            entry.error = result
            if result.__cause__ is None and isinstance(result, TimeoutError) and entry.cancelled is not None:
                result.__cause__ = entry.cancelled  # its traceback shows the handler
        if not isinstance(outcome, Release):
            entry.outcome = ACK if outcome is SETTLED else outcome
            self._ended(self, entry.message, entry.outcome)
        if entry.error is not None:
            self._failed(self, entry, entry.error)


def _means(who: object, d: Declaration) -> bool:
    if isinstance(who, str):
        return who in (getattr(d.handler, "__name__", None), d.name, d.where)
    return who == d.handler or (d.switch is not None and who is d.switch.owner)


def _is_failure(error: BaseException) -> bool:
    """The test learns of an error that ends the app from the app itself."""
    return not isinstance(error, Outcome | asyncio.CancelledError) and not ends_app(error)


class Outbox:
    """Messages published by the app's connections.

    - `sending`: called with each message before it is sent, because it may be handled before its publisher gets the
      answer.
    - `refused`: called with each message that was not accepted.
    - `asides`: brokers and names to which the runtime itself publishes dead letters.
    """

    def __init__(
        self,
        sending: Callable[[str, Outgoing], None],
        refused: Callable[[str, Outgoing], None],
        asides: set[tuple[str, str | None]],
    ) -> None:
        self.messages: list[Sent] = []
        self.under_way = 0
        self._stored: set[tuple[str, str, str]] = set()
        self._sending = sending
        self._refused = refused
        self._asides = asides

    def watch(self, broker: str, connection: Connection) -> None:
        """Record everything published on `connection` from now on."""

        async def watched(publish: Publish, messages: Sequence[Outgoing], *more: str) -> Sequence[PublishError | None]:
            for message in messages:
                self._sending(broker, message)
            self.under_way += 1
            answers: Sequence[PublishError | BaseException | None] = [asyncio.CancelledError()] * len(messages)
            try:
                answers = await publish(messages, *more)
                given = answers
                return given
            finally:
                self.under_way -= 1
                for index, message in enumerate(messages):
                    answer = answers[index] if answers else None
                    is_unheard = isinstance(answer, Unroutable) and is_broadcast(message.name)
                    self._answered(broker, message, answer is None or is_unheard)

        vars(connection)["publish"] = partial(watched, connection.publish)
        if type(Emitting.of(connection)).emit is not vars(Connection)["emit"]:  # the default publishes
            vars(connection)["emit"] = partial(watched, Emitting.of(connection).emit)
        if not isinstance(connection, StandInConnection):  # its transactions publish with `connection.publish`
            self._watch_transactions(broker, connection)

    def _watch_transactions(self, broker: str, connection: Connection) -> None:
        """Record what transactions of `connection` publish, after the commit, because it is invisible before."""
        open_ = connection.open

        async def open_watched(subscription: Subscription) -> Source:
            source = await open_(subscription)
            begin = source.transaction
            if not subscription.transactional:
                return source

            def begin_watched(deliveries: Sequence[Delivery]) -> AbstractAsyncContextManager[UnitOfWork]:
                return self._noting(broker, begin(deliveries))

            vars(source)["transaction"] = begin_watched
            return source

        vars(connection)["open"] = open_watched
        if not isinstance(connection, MemoryConnection):  # its transactions publish with `connection.publish`
            transaction = Transactions.of(connection).transaction
            vars(connection)["transaction"] = lambda: self._noting(broker, transaction())

    def _noting(
        self, broker: str, entered: AbstractAsyncContextManager[UnitOfWork]
    ) -> AbstractAsyncContextManager[UnitOfWork]:
        if isinstance(entered, UnitOfWork) and entered.publishes:  # not wrapped, because it still gets its terms
            self._note_with_commit(broker, entered)
            return entered
        return self._noting_inside(broker, entered)

    @asynccontextmanager
    async def _noting_inside(
        self, broker: str, entered: AbstractAsyncContextManager[UnitOfWork]
    ) -> AsyncIterator[UnitOfWork]:
        async with entered as unit:
            if unit.publishes:
                self._note_with_commit(broker, unit)
            yield unit

    def _note_with_commit(self, broker: str, unit: UnitOfWork) -> None:
        finish = unit.finish
        published: list[tuple[Outgoing, Callable[[], bool]]] = []

        async def watched(publish: Publish, messages: Sequence[Outgoing], *more: str) -> Sequence[PublishError | None]:
            answers = await publish(messages, *more)
            stands = unit.watch.point() if unit.watch is not None else lambda: True
            published.extend((m, stands) for index, m in enumerate(messages) if not answers or answers[index] is None)
            return answers

        async def finish_watched(outcome: Outcome) -> None:
            accepted = [message for message, stands in published if stands()]
            for message in accepted:
                self._sending(broker, message)
            committed = False
            try:
                await finish(outcome)
                committed = isinstance(outcome, Ack)
            finally:
                for message in accepted:
                    self._answered(broker, message, committed)

        vars(unit).update(publish=partial(watched, unit.publish), finish=finish_watched)
        if type(unit).emit is not UnitOfWork.emit:
            vars(unit)["emit"] = partial(watched, unit.emit)

    def _answered(self, broker: str, message: Outgoing, accepted: bool) -> None:
        if not accepted:
            self._refused(broker, message)
        elif (broker, message.name) not in self._asides or message.headers.raw(ORIGIN_GROUP) is None:
            self.note(broker, message)

    def note(self, broker: str, message: Outgoing) -> None:
        """Record an accepted message. One that waits in a store counts as published now, and not when it is relayed."""
        if waits(message):
            broker, message = as_published(broker, message)
            self._stored.add((broker, message.name, message.message_id))
        elif (identity := (broker, message.name, message.message_id)) in self._stored:
            self._stored.remove(identity)
            return
        self.messages.append((broker, message))


def as_published(broker: str, message: Outgoing) -> Sent:
    """Return a message that waits in a store as its publisher knows it, with the broker that it is meant for."""
    if not waits(message):
        return broker, message
    original = restored(message)
    original.delay = message.delay
    return message.name.removeprefix(queue_of("")).partition(".to-")[0], original


def deliveries_of(slot_message: object) -> Sequence[Delivery | Message]:
    """Return the deliveries of a worker's `Slot.message`."""
    if isinstance(slot_message, MessageBatch):
        return slot_message.messages
    return [slot_message] if isinstance(slot_message, Message) else []
