"""Sends messages through the publish middleware to their targets, and counts the answers.

Publish middleware is composed once, like the middleware of handlers:

    async def stamp(message: Outgoing, call_next: NextPublish) -> None:
        message.headers = message.headers.merged({"tenant": tenant.get()})
        await call_next(message)

    app = App(ship, publish_middleware=[stamp])

The middleware sees everything that handlers and the app publish, including requests and replies, but no dead letters.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import cast

from streamfw.broker import Connection
from streamfw.contracts.slot import SLOT
from streamfw.engine.runtime.connecting.reachability import Reachability
from streamfw.engine.runtime.state.blockages import Blockages
from streamfw.errors import OutcomeUnknown, PublishError, Rejected, Unavailable
from streamfw.message import TOMBSTONE, Headers, HeaderValues, Outgoing
from streamfw.unit_of_work import CURRENT_UNIT
from streamfw.vocabulary.middleware import NextPublish, PublishMiddleware, compose_publish

from .destination import Destination
from .targets import AwaitedConnection, Target, Targets
from .unheard import judged, judged_all

FEW = 100
WAITING = 100_000
WAITING_BYTES = 256 * 1024 * 1024
"""At most `WAITING` messages, with `WAITING_BYTES` of bodies, may wait for a broker's answer. The bodies of the first
`FEW` do not count. Without these limits, a slow or unreachable server would fill the memory of its publishers."""
AT_ONCE = 1000
"""The number of messages of one `publish_many` that go through the middleware at the same time."""


async def send(connection: Connection, message: Outgoing) -> None:
    """Publish one message without middleware. If the broker answers with an error, raise it."""
    answers = await connection.publish((message,))
    if answers and answers[0] is not None:
        raise answers[0]


class Transmitter:
    """Sends the messages for one broker.

    - `check`: raises `Rejected` for a message that the broker can never take.
    - `around`: wraps the middleware and the sending, for tracing.
    - `timed`: some subscriber of the app has a timeout. Only then is the duration of a publish measured.

    The attribute `send` sends one message and raises its `PublishError`. The attributes `published` and `refused`
    count the messages that were accepted and those that were not.
    """

    def __init__(
        self,
        destination: Destination,
        targets: Targets,
        reachability: Reachability,
        check: Callable[[Outgoing], None],
        middleware: Sequence[PublishMiddleware],
        around: Callable[[NextPublish], NextPublish],
        timed: bool,
    ) -> None:
        self._broker = destination.broker
        self._routes = destination.routes
        self._strict_names = destination.strict_names
        self._may_be_away = destination.may_be_away
        self._targets = targets
        self._reachability = reachability
        self._blockages = Blockages()
        self._check = check
        self._timed = timed
        self._waiting = 0
        self._waiting_bytes = 0
        self.published = 0
        self.refused = 0
        self.has_middleware = bool(middleware)
        # Middleware may store a message to send it later, so the check must come before the middleware. Without
        # middleware, `_send` does the check, which saves a call.
        layers = [layer for one in middleware for layer in (one, _with_headers)]
        send = self._checking(compose_publish(self._send, layers)) if middleware else self._send
        self.send: NextPublish = around(send)

    def _checking(self, send: NextPublish) -> NextPublish:
        def check_and_send(message: Outgoing) -> Awaitable[object]:
            try:
                self._check(message)
            except Rejected:
                self.refused += 1
                raise
            return send(message)

        return check_and_send

    async def _send(self, message: Outgoing) -> None:
        began = time.monotonic() if self._timed else None
        size = 0
        refusals_before = self._blockages.refusals
        self._waiting += 1
        try:
            if self._waiting > FEW:
                size = len(message.body) if type(message.body) is bytes else 0
                self._waiting_bytes += size
                self._refuse_if_congested(message)
            target = self._admit(message)
            answers = await target.publish((message,))
            if answers and answers[0] is not None and judged(message, answers[0]) is not None:
                raise answers[0]
        except Exception as error:
            self.refused += 1
            self._reachability.publish_failed(error)
            self._blockages.note_error(error)
            self._note_unanswered(message, began)
            raise
        except asyncio.CancelledError:
            self._note_unanswered(message, began)
            raise
        finally:
            self._waiting -= 1
            self._waiting_bytes -= size
        self.published += 1
        if self._blockages:
            self._note_accepted(message, target, refusals_before)
        if self._reachability.refusal is not None and message.using is None:
            self._reachability.publish_worked()

    def _note_accepted(self, message: Outgoing, target: Target, refusals_before: int) -> None:
        """A message that waits in an outbox, or for its delay, does not show that its queue has room."""
        if isinstance(target, Connection | AwaitedConnection) and not message.delay:
            self._blockages.note_success(message.name, refusals_before)

    def _refuse_if_congested(self, message: Outgoing) -> None:
        if self._waiting > WAITING or self._waiting_bytes > WAITING_BYTES:
            raise Unavailable(
                f"{self._waiting - 1} messages wait already for broker {self._broker!r} to accept them: "
                "publish less at the same time, or see why it is slow",
                name=message.name,
                message_id=message.message_id,
            )

    def _admit(self, message: Outgoing) -> Target:
        """Check a message, and return its target. A plain message skips the calls whose result is known."""
        if self._strict_names:
            message.kept = False
        may_be_refused = message.priority or message.delay or message.body is TOMBSTONE or self._routes.has_tables
        if may_be_refused and not self.has_middleware:
            self._check(message)

        if message.using is not None:
            caller: Target = message.using
            return caller
        in_unit = self._targets.joins_handlers and CURRENT_UNIT.get(None) is not None
        may_be_away = self._may_be_away or self._reachability.arrival is not None
        may_need_store = message.delay or message.unique
        if in_unit or may_be_away or may_need_store:
            return self._targets.target_of(message)
        return self._targets.connection(self._broker)

    async def send_all(self, messages: list[Outgoing]) -> Sequence[PublishError | None]:
        """Send checked messages that have the same name and options. Return an error or None for each message."""
        if not messages:
            return ()
        if self.send != self._send:  # middleware or a tracer must see each message
            return await self._send_each(messages)
        # A large call is slow on any broker, so its duration does not show that the broker is in trouble.
        began = time.monotonic() if self._timed and len(messages) <= FEW else None
        refusals_before = self._blockages.refusals
        try:
            target = self._targets.target_of(messages[0])
            answers = await target.publish(messages) or [None] * len(messages)
        finally:
            self._note_unanswered(messages[0], began)
        answers = judged_all(messages, answers)
        self.count(answers)
        if self._blockages and None in answers:
            self._note_accepted(messages[0], target, refusals_before)
        return answers

    async def _send_each(self, messages: list[Outgoing]) -> list[PublishError | None]:
        if messages[0].using is not None:  # the caller's connection runs one statement at a time, in the caller's task
            return [await self._send_one(message) for message in messages]
        answers: list[PublishError | None] = []
        for start in range(0, len(messages), AT_ONCE):
            some = messages[start : start + AT_ONCE]
            for result in await asyncio.gather(*map(self._send_one, some), return_exceptions=True):
                if isinstance(result, BaseException) and not isinstance(result, PublishError):
                    raise result
                answers.append(result)
        return answers

    async def _send_one(self, message: Outgoing) -> PublishError | None:
        try:
            await self.send(message)
        except PublishError as error:
            return error
        return None

    def count(self, answers: Sequence[PublishError | None]) -> None:
        """Count the broker's answers to several messages, and let them decide whether the broker is healthy."""
        failed = [error for error in answers if error is not None]
        self.published += len(answers) - len(failed)
        self.refused += len(failed)
        for error in failed:
            self._reachability.publish_failed(error)
            self._blockages.note_error(error)
        if not failed and self._reachability.refusal is not None:
            self._reachability.publish_worked()

    def count_unsent(self) -> None:
        """Count a message that was refused before it was sent. That says nothing about the broker's health."""
        self.refused += 1

    def _note_unanswered(self, message: Outgoing, began: float | None) -> None:
        """If this publish has used most of a handler's time, note that a timeout of the handler is the broker's fault.
        `began` is the time at which the publish began, or None if it is not measured."""
        if began is None or (slot := SLOT.get(None)) is None or not slot.mostly_waited(time.monotonic() - began):
            return
        why = f"broker {self._broker!r} has not accepted the message within the handler's timeout"
        unanswered = OutcomeUnknown(why, name=message.name, message_id=message.message_id)
        self._blockages.note_error(unanswered)
        slot.blame(unanswered)
        self._reachability.publish_failed(unanswered)


def _with_headers(message: Outgoing, call_next: NextPublish) -> Awaitable[object]:
    """Convert headers that a middleware has replaced by a plain mapping. A broker would fail on such a mapping, and
    with it every other message that is sent in the same call."""
    headers = cast("Headers | HeaderValues", message.headers)
    if not isinstance(headers, Headers):
        message.headers = Headers(headers)
    return call_next(message)
