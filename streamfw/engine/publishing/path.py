"""The way of published messages from an app to one broker: encoding, checks, and publish middleware.

Publish middleware is composed once, like the middleware of handlers:

    async def stamp(message: Outgoing, call_next: NextPublish) -> None:
        message.headers = message.headers.merged({"tenant": tenant.get()})
        await call_next(message)

    app = App(ship, publish_middleware=[stamp])

It sees everything that handlers and the app publish, including requests and replies, but not dead letters.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol, TypeVar, Unpack, cast

from streamfw.broker import REPLY_PREFIX, Capabilities, Connection, UnitOfWork
from streamfw.brokerkit.own_tables.options import needs_column
from streamfw.brokerkit.own_tables.publishing import ROWS, check_message, fields_of, rejected
from streamfw.brokerkit.own_tables.routes import TableRoutes
from streamfw.brokerkit.store.naming import SET_STORE
from streamfw.codec import Codec, decoded
from streamfw.contracts.slot import SLOT
from streamfw.contracts.unique import UniqueMessages
from streamfw.engine.runtime.reachability import Reachability
from streamfw.errors import (
    BrokerError,
    BrokerUnavailable,
    CodecUnavailable,
    DecodeError,
    Duplicate,
    OutcomeUnknown,
    PublishError,
    Rejected,
    TooLarge,
    Unavailable,
    Unsupported,
)
from streamfw.message import (
    CONTENT_TYPE,
    DUE,
    JOB,
    NO_HEADERS,
    TOMBSTONE,
    Headers,
    HeaderValues,
    IfWaiting,
    Outgoing,
    Placed,
    Unique,
    new_message_id,
    with_due,
)
from streamfw.outbox.outbox import Outbox, OutboxUnit
from streamfw.outbox.ownership import Origin
from streamfw.outbox.waiting import Waiting
from streamfw.unit_of_work import CURRENT_UNIT
from streamfw.vocabulary.middleware import NextPublish, PublishMiddleware, compose
from streamfw.vocabulary.publish_options import PublishOptions, encoded, outgoing
from streamfw.vocabulary.sizes import LONGEST, check_sizes

if TYPE_CHECKING:
    from .replies import ReplyInbox

__all__ = ["PublishOptions", "PublishPath", "outgoing", "send"]

R = TypeVar("R")


class _Away:
    """Stands for a broker that has been away since the app started. `connected` waits for it."""

    def __init__(self, connected: Callable[[], Awaitable[Connection]]) -> None:
        self._connected = connected

    async def publish(self, messages: Sequence[Outgoing]) -> Sequence[PublishError | None]:
        try:
            connection = await self._connected()
        except BrokerUnavailable as away:
            return [Unavailable(str(away), name=one.name, message_id=one.message_id) for one in messages]
        return await connection.publish(messages)


async def send(connection: Connection | UnitOfWork | _Away, message: Outgoing) -> None:
    """Publish one message. Raises the broker's answer if it is an error."""
    answers = await connection.publish((message,))
    if answers and answers[0] is not None:
        raise answers[0]


FEW, WAITING, WAITING_BYTES = 100, 100_000, 256 * 1024 * 1024
"""The largest number of messages that wait for a broker, and of bytes of their bodies. The first `FEW` are always
accepted. Without these limits, a slow or unreachable server would fill the memory of its publishers."""
AT_ONCE = 1000  # messages of `publish_many` that go through middleware at the same time


class JobPublishing(Protocol):
    """Keeps the records of jobs in step with their messages."""

    def expect(self, path: PublishPath, message: Outgoing) -> None:
        """Offer the record of a message to the caller's transaction, which may store both in one statement."""

    async def published(self, path: PublishPath, messages: Sequence[Outgoing]) -> None:
        """Add the records of accepted messages."""

    async def send_unique(self, path: PublishPath, message: Outgoing) -> None:
        """Send a unique message. Add its record, and end that of a message that it replaces."""

    async def forwarded(self, message: Outgoing, placed: Placed) -> None:
        """End the record of a unique message that the broker has discarded: this one, or the one that it replaces.
        If a cancelled job holds the key, clear `Unique.placed` instead, and the caller sends the message again."""

    async def removed(self, path: PublishPath, name: str, message_id: str | None, unique_key: str | None) -> None:
        """End the record of a message that `App.cancel` has removed."""


class PublishPath:
    """Publishes on one broker of an app.

    - `connection`, `inbox`: available while the app runs.
    - `published`, `refused`: counts of accepted and refused messages.
    - `reachability`: shared with the broker's subscribers.
    - `outbox`: stores messages which are published in a transaction of its store. `origin` goes with them.
    - `waiting`: keeps delayed and unique messages in the app's store.
    - `may_be_away`: a store takes messages for this broker, so the app starts without it.
    - `timed`: a subscriber of the app has a timeout, so the time of a publish matters.
    - `routes`: the broker's routes to tables, if it has any.
    - `strict_names`: messages to a name without subscribers are refused, also by brokers that would keep them.
    - `job_names`: the names whose messages have records, which `jobs` makes.
    - `foreign_jobs`: `JobPublishing.forwarded` for the jobs of other apps that share the outbox.
    """

    job_names: frozenset[str] = frozenset()
    jobs: JobPublishing
    foreign_jobs: Callable[[Outgoing, Placed], Awaitable[None]] | None = None

    def __init__(
        self,
        broker: str,
        codec: Codec,
        capabilities: Capabilities,
        middleware: Sequence[PublishMiddleware],
        connection: Callable[[str], Connection],
        inbox: Callable[[str], ReplyInbox],
        around: Callable[[NextPublish], NextPublish],
        caller_transaction: Callable[[object], UnitOfWork | None],
        strict_names: bool = False,
        outbox: Outbox | None = None,
        unique: bool = False,
    ) -> None:
        self._outbox, self._has_unique = outbox, unique
        self._stores_all = outbox is not None and outbox.always
        self.origin: Origin | None = None
        self.waiting: Waiting | None = None
        self.routes: TableRoutes | None = None
        self.may_be_away = self._stores_all
        self.timed = False
        self._strict_names = strict_names
        self.broker, self.codec, self._capabilities = broker, codec, capabilities
        self._connection, self._inbox, self.caller_transaction = connection, inbox, caller_transaction
        self._transactions = capabilities.publishing_transactions or outbox is not None
        self._headers = NO_HEADERS if codec.content_type is None else Headers({CONTENT_TYPE: codec.content_type})
        self._decoders: dict[Any, Callable[[bytes], Any]] = {}
        self.published = self.refused = 0
        self._waiting = self._waiting_bytes = 0
        self.reachability = Reachability()
        # Messages are checked before middleware, so that everything an outbox stores can be sent. Without middleware,
        # `_send` checks them, which saves a call.
        self._checks_late, self.has_middleware = not middleware, bool(middleware)
        layers = [layer for one in middleware for layer in (one, _with_headers)]
        self.send: NextPublish = around(self._checking(compose(self._send, layers)) if middleware else self._send)

    def _checking(self, send: NextPublish) -> NextPublish:
        def check_and_send(message: Outgoing) -> Awaitable[object]:
            try:
                self.check(message)
            except Rejected:
                self.refused += 1
                raise
            return send(message)

        return check_and_send

    def _outgoing(self, name: str, payload: object, options: PublishOptions) -> Outgoing:
        """Like `outgoing`. A message that is a row of a table is JSON with any codec."""
        table = self.routes.table_of(name) if self.routes is not None and isinstance(name, str) else None
        message = outgoing(self.codec if table is None or table.payload else ROWS, name, payload, **options)
        if table is not None and table.message_id is None and options.get("message_id"):
            raise rejected(table, message, needs_column("message_id=", "message_id", "text"))
        return message

    def inherited_key(self, name: str, payload: object, key: str) -> str | None:
        """Return the key of a handled message for its result, unless that is a row with no key or one of its own."""
        table = None if self.routes is None else self.routes.table_of(name)
        if table is None or (table.key and table.payload):
            return key
        return key if table.key and fields_of(table, outgoing(ROWS, name, payload)).get(table.key) is None else None

    def check(self, message: Outgoing) -> None:
        """Raise `Rejected` for a message that this broker can never take."""
        capabilities, broker = self._capabilities, f"broker {self.broker!r}"
        why, kind = "", Rejected
        if self.routes is not None and (table := self.routes.table_of(message.name)) is not None:
            check_message(table, message)
        if message.priority and not capabilities.priorities:
            option = capabilities.priorities_option
            how = "" if option is None else f"; its option {option}= (brokers.{self.broker}.{option}) gives them"
            why = f"priority={message.priority}: {broker} has no priorities{how}"
        elif message.delay and capabilities.delay is None and self.waiting is None:
            why = f"delay={message.delay:g}: {broker} has no delayed publishing{SET_STORE}"
        elif message.unique is not None and not self._has_unique and self.waiting is None:
            why = f"unique_key={message.unique.key!r}: {broker} has no unique messages{SET_STORE}"
        elif message.body is TOMBSTONE:
            if not capabilities.tombstones:
                why = f"a tombstone: {broker} keeps no keys that it could delete"
        elif capabilities.max_body is not None and len(message.body) > capabilities.max_body:
            why, kind = f"{len(message.body)} bytes; {broker} takes at most {capabilities.max_body}", TooLarge
        if why:
            raise kind(why, name=message.name, message_id=message.message_id)

    async def _send(self, message: Outgoing) -> None:
        size, began = 0, time.monotonic() if self.timed else None
        self._waiting += 1
        try:
            if self._waiting > FEW:
                size = len(message.body) if type(message.body) is bytes else 0
                self._waiting_bytes += size
                if self._waiting > WAITING or self._waiting_bytes > WAITING_BYTES:
                    raise Unavailable(
                        f"{self._waiting - 1} messages wait already for broker {self.broker!r} to accept them: publish "
                        "less at the same time, or see why it is slow",
                        name=message.name,
                        message_id=message.message_id,
                    )
            if self._strict_names:
                message.kept = False
            if self._checks_late and (message.priority or message.delay or message.body is TOMBSTONE or self.routes):
                self.check(message)
            in_unit = self._transactions and CURRENT_UNIT.get(None) is not None
            if message.using is not None or in_unit or self.may_be_away or message.delay or message.unique:
                target = self._target(message)
            else:  # the same for the most common case
                target = self._connection(self.broker)
            answers = await target.publish((message,))
            if answers and answers[0] is not None:
                raise answers[0]
        except Exception as error:
            self.refused += 1
            self.reachability.publish_failed(error)
            self._note_unanswered(message, began)
            raise
        except asyncio.CancelledError:
            self._note_unanswered(message, began)
            raise
        finally:
            self._waiting -= 1
            self._waiting_bytes -= size
        self.published += 1
        if self.reachability.refusal is not None and message.using is None:
            self.reachability.publish_worked()

    def _note_unanswered(self, message: Outgoing, began: float | None) -> None:
        """Blame the broker for a handler's timeout, if this publish has taken most of the time."""
        if began is None or (slot := SLOT.get(None)) is None or not slot.mostly_waited(time.monotonic() - began):
            return
        why = f"broker {self.broker!r} has not accepted the message within the handler's timeout"
        slot.unanswered = OutcomeUnknown(why, name=message.name, message_id=message.message_id)
        self.reachability.publish_failed(slot.unanswered)

    async def publish(self, name: str, payload: object, **options: Unpack[PublishOptions]) -> str:
        """Publish, and return the message id when the broker has accepted the message. Raises `PublishError`."""
        using = options.pop("using") if "using" in options else None
        key = options["key"] if "key" in options else None  # noqa: SIM401 - `get` costs a call
        is_plain = not options or (type(key) is str and len(options) == 1 and not key[LONGEST:])
        if self.routes is not None:
            message = self._outgoing(name, payload, options)
        elif not is_plain or type(name) is not str or not name or name[LONGEST:]:
            message = outgoing(self.codec, name, payload, **options)
        else:  # the same for the most common cases
            identity = new_message_id()
            body = encoded(self.codec, name, payload, identity)
            message = Outgoing(name=name, body=body, message_id=identity, key=key, headers=self._headers)
        if using is not None:
            message.using = self.caller_transaction(using)
            if name in self.job_names:
                self.jobs.expect(self, message)
        await self.send(message)
        if name in self.job_names:
            await self.jobs.published(self, [message])
        return message.message_id

    async def publish_unique(
        self, name: str, payload: object, key: str, if_waiting: IfWaiting, window: float, options: PublishOptions
    ) -> Placed:
        """See `App.publish_unique`."""
        if not key or not isinstance(key, str):
            raise ValueError(f"unique_key={key!r}: text is needed, and it is not empty")
        if if_waiting not in ("keep", "replace", "reject") or not 0 <= window < 10**9:
            raise ValueError(f"if_waiting={if_waiting!r}, window={window!r}: keep, replace or reject, and seconds")
        using = options.pop("using", None)
        message = self._outgoing(name, payload, options)
        message.using = None if using is None else self.caller_transaction(using)
        message.unique = unique = Unique(key, if_waiting, window)
        check_sizes(message)
        self.check(message)
        await (self.jobs.send_unique(self, message) if name in self.job_names else self.send(message))
        if unique.placed is None:  # publish middleware has stored or replaced the message
            return Placed("new", message.message_id)
        if if_waiting == "reject" and unique.placed.how == "kept":
            why = f"a message with the unique key {key!r} waits already"
            raise Duplicate(why, name=name, message_id=unique.placed.message_id)
        return unique.placed

    async def publish_many(
        self, name: str, payloads: Iterable[Any], key_of: Callable[[Any], str | None] | None, options: PublishOptions
    ) -> list[str | PublishError]:
        """See `Publisher.publish_many`."""
        using = options.pop("using", None)
        unit = None if using is None else self.caller_transaction(using)
        answers: list[str | PublishError] = []
        messages: list[Outgoing] = []
        places: list[int] = []
        for payload in payloads:
            if key_of is not None:
                options["key"] = key_of(payload)
            try:
                message = self._outgoing(name, payload, options)
                self.check(message)
            except (Rejected, Unavailable) as error:
                self.refused += 1
                answers.append(error)
                continue
            message.using = unit
            message.kept = not self._strict_names
            places.append(len(answers))
            answers.append(message.message_id)
            messages.append(message)
        for place, answer in zip(places, await self.send_all(messages), strict=True):
            if answer is not None:
                answers[place] = answer
        if messages and name in self.job_names:
            accepted = [one for one, place in zip(messages, places, strict=True) if isinstance(answers[place], str)]
            if accepted:
                await self.jobs.published(self, accepted)
        return answers

    def prepared(self, name: str, payload: object, options: PublishOptions, using: UnitOfWork | None) -> Outgoing:
        """Return a message for `send_all`. Raises `PublishError`."""
        message = self._outgoing(name, payload, options)
        self.check(message)
        message.using, message.kept = using, not self._strict_names
        return message

    async def send_all(self, messages: list[Outgoing]) -> Sequence[PublishError | None]:
        """Send messages with the same name and options, and return an answer for each."""
        if not messages:
            return ()
        if self.send != self._send:  # middleware and tracers see each message
            if messages[0].using is not None:  # a connection runs one statement at a time, in the caller's task
                return [await self._send_one(message) for message in messages]
            answers: list[PublishError | None] = []
            for start in range(0, len(messages), AT_ONCE):
                some = messages[start : start + AT_ONCE]
                for result in await asyncio.gather(*map(self._send_one, some), return_exceptions=True):
                    if isinstance(result, BaseException) and not isinstance(result, PublishError):
                        raise result
                    answers.append(result)
            return answers
        began = time.monotonic() if self.timed and len(messages) <= FEW else None  # many take long on any broker
        try:
            told = await self._target(messages[0]).publish(messages) or [None] * len(messages)
        finally:
            self._note_unanswered(messages[0], began)
        self._count(told)
        return told

    async def _send_one(self, message: Outgoing) -> PublishError | None:
        try:
            await self.send(message)
        except PublishError as error:
            return error
        return None

    def _target(self, message: Outgoing) -> Connection | UnitOfWork | _Away:
        """Return the caller's transaction, the handler's if it publishes on this broker or stores for it, or the
        connection."""
        if message.using is not None:
            caller: UnitOfWork = message.using
            return caller
        connection = self._reached()
        unit = CURRENT_UNIT.get(None) if self._transactions and not message.at_once else None
        if unit is not None and connection is not None and unit.belongs_to(connection):
            if (message.delay and self._capabilities.delay is None) or (message.unique and not self._has_unique):
                why = f"it would wait in the store, outside of the transaction of broker {self.broker!r}"
                raise Rejected(f"{why}: write transactional=True", name=message.name, message_id=message.message_id)
            return unit
        waits = self.waiting is not None and self.waiting.takes(message)
        if self._outbox is not None and (waits or not message.at_once):
            store = self._connection(self._outbox.store)
            if unit is not None and unit.belongs_to(store):
                return OutboxUnit(self._outbox, unit, self.broker, self.origin, self.waiting)
            if (waits and not self._broker_decides(message)) or (self._stores_all and message.unique is None):
                return OutboxUnit(self._outbox, store, self.broker, self.origin, self.waiting)
        return _Away(self.connected) if connection is None or self.reachability.arrival is not None else connection

    def _broker_decides(self, message: Outgoing) -> bool:
        """A broker with unique messages knows better whether one that is due still waits. But a replacement and a
        window must meet those in the store."""
        unique = message.unique
        if unique is None or message.delay or not self._has_unique:
            return False
        return unique.if_waiting != "replace" and not unique.window

    def _reached(self) -> Connection | None:
        try:
            return self._connection(self.broker)
        except BrokerUnavailable:
            return None

    async def connected(self, wait: bool = True) -> Connection:
        """Return the connection, when a broker that was away at the start is ready. Raises `BrokerUnavailable`."""
        if wait and self.reachability.arrival is not None:
            await self.reachability.arrival.wait()
        connection = self._connection(self.broker)
        if self.reachability.arrival is not None:
            raise self.reachability.arrival.error()
        return connection

    def _count(self, answers: Sequence[PublishError | None]) -> None:
        failed = [error for error in answers if error is not None]
        self.published += len(answers) - len(failed)
        self.refused += len(failed)
        for error in failed:
            self.reachability.publish_failed(error)
        if not failed and self.reachability.refusal is not None:
            self.reachability.publish_worked()

    async def change(self, name: str, delay: float | None, message_id: str | None, unique_key: str | None) -> bool:
        """Cancel a waiting message, or give it a new `delay`. See `App.cancel`."""
        if (message_id is None) == (unique_key is None):
            raise ValueError("which message? Give message_id= or unique_key=")
        if self.routes is not None and (table := self.routes.table_of(name)) is not None:
            raise Unsupported(f"the messages of {name!r} are rows of table {table.table!r}: change them with SQL")

        def method(connection: Connection) -> Callable[..., Awaitable[bool]]:
            messages = UniqueMessages.of(connection)
            return messages.cancel if delay is None else partial(messages.reschedule, delay=delay)

        if self.waiting is None and not self._has_unique:
            await self.connected()
            raise Unsupported(f"broker {self.broker!r} cannot cancel or reschedule its messages{SET_STORE}")
        found = False
        if self.waiting is not None:
            found = await self.waiting.change(
                method(self._connection(self.waiting.store)), name, message_id, unique_key
            )
        if self._has_unique:
            found |= await method(await self.connected())(name, message_id=message_id, unique_key=unique_key)
        if found and delay is None and name in self.job_names:
            await self.jobs.removed(self, name, message_id, unique_key)
        return found

    async def request(
        self, name: str, payload: object, reply: type[R], timeout: float, **options: Unpack[PublishOptions]
    ) -> R:
        """Publish, and wait at most `timeout` seconds for the reply. Raises `ReplyTimeout`, `PublishError`,
        `Unsupported`, or `DecodeError` if the reply has another type."""
        if self.reachability.arrival is not None:
            timeout -= await self.reachability.arrival.wait(timeout)
        await self.connected(wait=False)
        decode = self._decoders.get(reply)
        if decode is None:
            decode = self._decoders[reply] = self.codec.decoder(reply)
        message = self._outgoing(name, payload, options)
        message.at_once = True
        answer = await self._inbox(self.broker).ask(self.send, message, timeout, f"the request to {name!r}")
        try:
            value: R = decoded(decode, answer.body)
        except CodecUnavailable:
            raise
        except Exception as error:
            raise DecodeError(f"the reply to the request to {name!r} cannot be decoded: {error}"[:1024]) from error
        return value

    async def forward(self, messages: Sequence[Outgoing], ordered: bool) -> list[PublishError | None]:
        """See `App.forward`."""
        answers: list[PublishError | None] = [None] * len(messages)
        for message in messages if self._strict_names else ():
            message.kept = False
        for message in () if self._has_unique else messages:
            message.unique = None
        for message in messages:
            if message.delay and DUE not in message.headers:
                message.headers = with_due(message.headers, message.delay)
        target = _Away(partial(self.connected, wait=False))
        tried: list[int] = []
        for indices in _rounds(messages) if ordered else [range(len(messages))]:
            stopped = {messages[i].key for i, error in enumerate(answers) if error is not None and ordered}
            stopped.discard(None)
            sent = [i for i in indices if messages[i].key not in stopped]
            tried += sent
            for i in indices if stopped else ():
                if messages[i].key in stopped:
                    why = "an earlier message of its key was not published"
                    answers[i] = Unavailable(why, name=messages[i].name, message_id=messages[i].message_id)
            told = await target.publish([messages[i] for i in sent]) if sent else ()
            for i, error in zip(sent, told, strict=False):  # an empty answer: all went well
                answers[i] = error
            for i in sent:
                if messages[i].unique is not None and answers[i] is None:
                    answers[i] = await self._end_discarded(target, messages[i])
        self._count([answers[i] for i in tried])  # the others say nothing about the broker
        return answers

    async def _end_discarded(self, target: _Away, one: Outgoing) -> PublishError | None:
        """End the job that the broker has discarded for a forwarded unique message. Return the message's answer."""
        if (unique := one.unique) is None or (placed := unique.placed) is None:
            return None
        try:
            if one.name in self.job_names:
                await self.jobs.forwarded(one, placed)
            elif self.foreign_jobs is not None and JOB in one.headers:
                await self.foreign_jobs(one, placed)
        except BrokerError as failure:
            return OutcomeUnknown(f"its record: {failure}", name=one.name, message_id=one.message_id)
        if unique.placed is placed:
            return None
        return (await target.publish([one]) or [None])[0] or await self._end_discarded(target, one)

    async def reply(self, address: str, value: object, headers: Headers) -> None:
        """Send a reply. It is dropped if its inbox is gone."""
        message = self._outgoing(address, value, {"headers": headers})
        message.kept, message.is_reply = not address.startswith(REPLY_PREFIX), True
        await self.send(message)


def _with_headers(message: Outgoing, call_next: NextPublish) -> Awaitable[object]:
    """Middleware may have set a plain mapping. A broker would fail on it, with all messages of that call."""
    headers = cast("Headers | HeaderValues", message.headers)
    if not isinstance(headers, Headers):
        message.headers = Headers(headers)
    return call_next(message)


def _rounds(messages: Sequence[Outgoing]) -> list[list[int]]:
    """Split the messages into rounds with at most one message per key, in their order. Those without a key are in the
    first round."""
    if len({message.key for message in messages}) == len(messages):
        return [list(range(len(messages)))]
    counts: Counter[str] = Counter()
    rounds: list[list[int]] = [[]]
    for index, message in enumerate(messages):
        place = 0
        if message.key is not None:
            place = counts[message.key]
            counts[message.key] += 1
        if place == len(rounds):
            rounds.append([])
        rounds[place].append(index)
    return rounds
