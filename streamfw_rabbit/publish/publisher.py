"""Publishing to RabbitMQ, with one answer per message.

The `routing` module finds the exchange. For the routing key, see `routing_key_of`. Everything is mandatory
(`Unroutable` if no queue accepts it) and confirmed. The exception are replies to ``amq.rabbitmq.reply-to.*``, because
the server reports them as unroutable even when they arrive; see `reply_addresses`.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Coroutine, Sequence
from typing import Any, Final

import msgspec

from streamfw.contracts.routing import routing_key_of
from streamfw.errors import (
    Blocked,
    BrokerClosed,
    OutcomeUnknown,
    PublishError,
    Rejected,
    TooLarge,
    Unavailable,
    Unroutable,
)
from streamfw.message import NO_HEADERS, ON_DEAD_LETTER, Outgoing
from streamfw_rabbit.amqp.channel import NACKED, OPEN, Answer, Channel, Properties, Receipts, Returned
from streamfw_rabbit.amqp.frame_writer import DoesNotFit
from streamfw_rabbit.amqp.message_headers import FROM, LETTER_FROM, properties_of
from streamfw_rabbit.amqp.supervisor import ConnectionSupervisor
from streamfw_rabbit.errors import ChannelGone, Closed
from streamfw_rabbit.settings import Settings
from streamfw_rabbit.topology.keeper import QueueKeeper

from .confirm_channel import ConfirmChannel, NotSent
from .letters import Original, keep_properties, routing_keys, unrouted
from .refusals import is_refused, refused
from .reply_addresses import ReplyAddresses
from .routing import REPLY_TO, Route, Routing, failure

_TOO_LATE: Final = "publish_timeout passed before it could be sent"
_NOT_SENT: Final = (PublishError, NotSent, ChannelGone, BrokerClosed, ValueError, TypeError)
_SIZE: Final = re.compile(r"message size (\d+) is larger than configured max size (\d+)")
_EXCHANGE: Final = re.compile(r"exchange '([^']*)' in vhost")


class PublishCall(msgspec.Struct):
    """One call of `RabbitPublisher.publish`. `began` and `deadline` are loop time, `stamp` is wall-clock time."""

    receipts: Receipts
    began: float
    deadline: float
    stamp: int
    ways: dict[int, tuple[str, str]] = msgspec.field(default_factory=dict)
    """Exchange and routing key of the sent messages, by place."""
    letter_key: str | None = None
    """The routing key for an exchange, if the call publishes a dead letter."""


class RabbitPublisher:
    """Publishes for one connection. `asking` is the connection of the consumers. Lookups and declarations use it,
    because they would hang on this one while the server blocks publishers."""

    def __init__(self, supervisor: ConnectionSupervisor, asking: ConnectionSupervisor, settings: Settings) -> None:
        self._supervisor = supervisor
        self._settings = settings
        self._confirm_channel = ConfirmChannel(supervisor, settings, ended=self._note_end)
        self._unconfirmed_channel = ConfirmChannel(supervisor, settings, ended=self._note_end)
        """For names whose publishes are not confirmed, so that they do not fill the window of the others."""
        self._priorities = settings.priorities
        self.keeper = QueueKeeper(asking, settings.keep_queues)
        """Keeps the queues in which published messages wait without a consumer."""
        self._names = Routing(asking, supervisor, settings, self.keeper)
        self._routes = self._names.known
        self._inboxes: dict[str, ConfirmChannel] = {}
        self._apart: set[ConfirmChannel] = set()  # each serves one call of `send`
        self._addresses = ReplyAddresses(settings, supervisor.tasks)
        self.calls = 0
        """How many calls of `publish` wait for answers."""
        self._quiet: asyncio.Future[None] | None = None
        self._closed = False
        self._loop = asyncio.get_running_loop()
        supervisor.blocked_changed = self._blocked_changed

    @property
    def confirm_channel(self) -> ConfirmChannel:
        """The channel for everything except requests."""
        return self._confirm_channel

    def add_inbox(self, address: str, confirm_channel: ConfirmChannel) -> None:
        """Publish requests with the reply address `address` on that channel, because the replies arrive there."""
        self._inboxes[address] = confirm_channel

    def remove_inbox(self, address: str) -> None:
        self._inboxes.pop(address, None)

    def learn(self, exchange: str) -> None:
        """Note that we have just declared this exchange."""
        self._names.learn(exchange)

    # Publishing

    def publish(self, messages: Sequence[Outgoing]) -> Coroutine[Any, Any, Sequence[PublishError | None]]:
        """See `Connection.publish`. The answer comes within `publish_timeout`."""
        return self._publish_one(messages[0]) if len(messages) == 1 else self._publish(messages)

    async def _publish_one(self, message: Outgoing) -> Sequence[PublishError | None]:
        """Publish a message that does not have to wait for anything, in fewer steps."""
        if self._closed:
            self._check_open()
        if message.original is not None and isinstance(message.original, Original):
            return await self._publish_letter(message, message.original)
        began = self._loop.time()
        body = message.body
        route = self._routes.get(message.name)
        if route is None or (channel := self._channel_at_once(message, route, began)) is None:
            return await self._publish((message,))

        receipts = Receipts(1, self._loop)
        try:
            if message.headers is NO_HEADERS and message.key is None and not self._priorities:
                key = message.name if route.key is None else route.key
                channel.publish_plain(route.exchange, key, message.message_id, int(time.time()), body, receipts)
            else:
                properties = properties_of(message, int(time.time()), self._priority(message))
                if properties.reply_to is not None:  # requests of our own inboxes use another channel
                    return await self._publish((message,))
                key = routing_key_of(message.name, message.key, message.headers) if route.key is None else route.key
                channel.publish(route.exchange, key, properties, body, receipts)
        except (ValueError, TypeError) as error:
            return (_unfit(message, error),)
        except ChannelGone as error:
            return (_caused(Unavailable, message, error),)

        self.calls += 1
        self._confirm_channel.watch(receipts, began + self._settings.publish_timeout)
        try:
            if receipts.left:
                await receipts.waiting()
        finally:
            self._call_ended(receipts)
        answer = receipts.answers[0]
        return () if answer is None else (self._error(message, answer, route.exchange, key),)

    def _channel_at_once(self, message: Outgoing, route: Route, now: float) -> Channel | None:
        """Return the channel that takes this message without a wait, or None if it needs the steps of `_send`."""
        size = len(message.body)
        needs_lookup = route.until < now or message.delay
        may_need_other_channel = route.silent or not route.mandatory
        is_too_large = size > self._settings.max_body and not message.stored
        if needs_lookup or may_need_other_channel or is_too_large:
            return None
        return self._confirm_channel.free(size)

    async def _publish_letter(self, letter: Outgoing, original: Original) -> Sequence[PublishError | None]:
        """Publish a dead letter with the first routing key that leads to a queue."""
        keys = routing_keys(original, letter.name, routing_key_of(letter.name, letter.key, letter.headers))
        for key in keys:
            answers = await self._publish((letter,), key)
            route = self._routes.get(letter.name)
            if not answers or not isinstance(answers[0], Unroutable) or route is None or not route.exchange:
                return answers
        return (unrouted(letter, keys),)

    async def _publish(
        self, messages: Sequence[Outgoing], letter_key: str | None = None
    ) -> Sequence[PublishError | None]:
        self._check_open()
        if not messages:
            return ()
        call, receipts = self._begun(len(messages))
        call.letter_key = letter_key
        errors: dict[int, PublishError] = {}
        try:
            for place, message in enumerate(messages):
                try:
                    await self._send(call, place, message)
                except _NOT_SENT as error:
                    errors[place] = _why_not_sent(message, error, is_late=receipts.answers[place] is not OPEN)
                    receipts.answer(place, None)
            answers = await receipts.wait()
        finally:
            self._call_ended(receipts)
        if self._unconfirmed_channel.channel is not None:
            self._note_confirmed(messages, answers)
        if not errors and not any(answers):
            return ()
        return [
            errors.get(place) or self._error(messages[place], answer, *call.ways[place])
            for place, answer in enumerate(answers)
        ]

    def _begun(self, count: int) -> tuple[PublishCall, Receipts]:
        began = self._loop.time()
        call = PublishCall(Receipts(count, self._loop), began, began + self._settings.publish_timeout, int(time.time()))
        self.calls += 1
        self._confirm_channel.watch(call.receipts, call.deadline)
        return call, call.receipts

    async def _send(self, call: PublishCall, place: int, message: Outgoing) -> None:
        """Send a message. Raises one of `_NOT_SENT` if it was certainly not sent."""
        body = message.body
        if len(body) > self._settings.max_body and not message.stored:
            text = f"its body of {len(body)} bytes is larger than max_body={self._settings.max_body}"
            raise failure(TooLarge, message, text)
        properties = properties_of(message, call.stamp, self._priority(message))
        if message.original is not None and isinstance(message.original, Original):
            keep_properties(properties, message.original)
            if message.name.startswith(ON_DEAD_LETTER):  # its handler, and the next letter, need the first route
                properties.headers[FROM] = properties.headers[LETTER_FROM]

        route = self._routes.get(message.name)
        if route is None or route.until < call.began:
            route = await self._names.find(message, call.deadline)
        exchange = route.exchange
        key = route.key
        if key is None:
            key = (
                routing_key_of(message.name, message.key, message.headers)
                if call.letter_key is None
                else call.letter_key
            )
        if message.delay > 0:
            exchange, key = await self._names.delayed(message, route, key, properties)
        call.ways[place] = exchange, key

        is_reply_to_new_address = not route.mandatory and not self._addresses.knows(key)
        if is_reply_to_new_address:
            await self._reply(call, place, message, properties)
            return
        confirm_channel = self._unconfirmed_channel if route.silent else self._confirm_channel
        if properties.reply_to is not None and (asking := self._inboxes.get(properties.reply_to)) is not None:
            confirm_channel = asking
            properties.reply_to = REPLY_TO

        channel = confirm_channel.free(len(body))
        if channel is not None:
            channel.publish(exchange, key, properties, body, call.receipts, place, mandatory=route.mandatory)
        else:
            await confirm_channel.send(
                exchange, key, properties, body, call.receipts, place, mandatory=route.mandatory, until=call.deadline
            )

    async def _reply(self, call: PublishCall, place: int, message: Outgoing, properties: Properties) -> None:
        error = await self._addresses.send(message, properties, call.deadline)
        if error is not None:
            raise error
        call.receipts.answer(place, None)

    def _priority(self, message: Outgoing) -> int | None:
        """Convert a priority to AMQP's, where larger numbers come first. Priority 0 is the middle of the range."""
        most = self._priorities
        return max(0, min(most, most // 2 - message.priority)) if most else None

    async def send(
        self, exchange: str, key: str, message: Outgoing, properties: Properties, apart: bool = False
    ) -> PublishError | None:
        """Publish a body with exactly these properties to an exchange. `message` provides the body, and its name for
        errors. With `apart`, it gets a channel of its own, so that a broken queue holds up no other publish."""
        self._check_open()
        way = self._confirm_channel
        if apart:
            way = ConfirmChannel(self._supervisor, self._settings)
            self._apart.add(way)
        call, receipts = self._begun(1)
        try:
            await way.send(exchange, key, properties, message.body, receipts, 0, until=call.deadline)
            (answer,) = await receipts.wait()
        except NotSent as error:
            return failure(error.kind, message, str(error))
        except (ValueError, TypeError) as error:
            return _unfit(message, error) if receipts.left else failure(Unavailable, message, _TOO_LATE)
        finally:
            self._call_ended(receipts)
            self._apart.discard(way)
            if apart and way.channel is not None:
                self._supervisor.tasks.spawn("closing a channel", way.channel.close())
        return self._error(message, answer, exchange, key)

    # Answers

    def _error(self, message: Outgoing, answer: Answer, exchange: str, key: str) -> PublishError | None:
        if answer is None:
            return None
        if isinstance(answer, Returned):
            route = self._routes.get(message.name)
            if route is not None and not route.exchange:
                route.until = float("-inf")  # the exchange may be created any moment
                if route.refusal:
                    return refused(message, f"there is no queue of this name; {route.refusal}")
            return failure(Unroutable, message, f"no queue takes it, and nothing is kept for later ({answer.text})")
        if answer is NACKED:
            text = "the server did not take it: a queue is full, or has no leader (other queues may have it)"
            blocked = Blocked(text, name=message.name, message_id=message.message_id)
            blocked.of_queue = True
            return blocked
        if isinstance(answer, Closed):
            is_forbidden = is_refused(answer, exchange, key)
            if (answer.kind == "local" or is_forbidden) and (silent := self._routes.get(message.name)) is not None:
                silent.silent = True  # its next tries do not close the channel of other names
            if is_forbidden:
                route = None if exchange else self._routes.get(message.name)
                first = f"{route.refusal}; as a queue: " if route and route.refusal else ""
                return refused(message, f"{first}{answer}")
            return self._closed_error(message, answer)
        return failure(OutcomeUnknown, message, "no answer came")

    def _note_confirmed(self, messages: Sequence[Outgoing], answers: Sequence[Answer]) -> None:
        """Use the normal channel again for names that are confirmed again, once none of their earlier messages is
        open."""
        channel = self._unconfirmed_channel.channel
        if channel is None or not channel.unconfirmed:
            for message, answer in zip(messages, answers, strict=True):
                if answer is None and (route := self._routes.get(message.name)) is not None:
                    route.silent = False

    def _closed_error(self, message: Outgoing, closed: Closed) -> PublishError:
        """Some reasons for a closed channel name the message that was refused."""
        found = _SIZE.search(closed.text)
        if closed.code == 406 and found is not None and len(message.body) > int(found[2]):
            return failure(TooLarge, message, f"its body of {len(message.body)} bytes: {closed}")
        return failure(OutcomeUnknown, message, f"it may be stored: {closed}")

    def _note_end(self, closed: Closed) -> None:
        exchange = _EXCHANGE.search(closed.text)
        if closed.code == 404 and exchange is not None:
            self._routes.pop(exchange[1], None)
        self._addresses.forget()

    def _confirm_channels(self) -> list[ConfirmChannel]:
        return [self._confirm_channel, self._unconfirmed_channel, *self._inboxes.values(), *self._apart]

    def _blocked_changed(self, blocked: bool, text: str) -> None:
        for confirm_channel in self._confirm_channels():
            confirm_channel.wake()

    # Closing

    def _check_open(self) -> None:
        if self._closed:
            raise BrokerClosed("the connection to RabbitMQ was closed")

    def _call_ended(self, receipts: Receipts) -> None:
        if receipts.left:
            receipts.abandon()
        self.calls -= 1
        if not self.calls and self._quiet is not None and not self._quiet.done():
            self._quiet.set_result(None)

    async def close(self, deadline: float) -> None:
        """Accept no more messages, and wait until `deadline` (loop time) for open answers."""
        self._closed = True
        if self.calls:
            self._quiet = self._loop.create_future()
            await asyncio.wait({self._quiet}, timeout=max(0.0, deadline - self._loop.time()))
        for confirm_channel in self._confirm_channels():
            confirm_channel.close()
        await asyncio.gather(self._addresses.close(), self.keeper.close())


def _why_not_sent(message: Outgoing, cause: Exception, is_late: bool) -> PublishError:
    """Return the answer for one of `_NOT_SENT`. `is_late`: the call's deadline has already answered this message."""
    if isinstance(cause, PublishError):
        return cause
    if isinstance(cause, ValueError | TypeError):
        return failure(Unavailable, message, _TOO_LATE) if is_late else _unfit(message, cause)
    if isinstance(cause, ChannelGone):
        return _caused(Unavailable, message, cause)
    if isinstance(cause, NotSent):
        error = failure(cause.kind, message, str(cause))
        error.__cause__ = cause.__cause__
    else:
        error = failure(Unavailable, message, "the connection was closed before it was sent")
        error.__cause__ = cause
    return error


def _unfit(message: Outgoing, cause: Exception) -> PublishError:
    """Return the error for a message that AMQP cannot encode."""
    if not isinstance(cause, DoesNotFit):
        return _caused(Rejected, message, cause)
    identity = message.message_id
    error = TooLarge(str(cause), name=message.name, message_id=identity, headers_over=cause.over)
    error.__cause__ = cause
    return error


def _caused(kind: type[PublishError], message: Outgoing, cause: Exception) -> PublishError:
    error = failure(kind, message, str(cause))
    error.__cause__ = cause
    return error
