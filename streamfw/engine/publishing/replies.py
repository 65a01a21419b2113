"""Requests and their replies.

Theory of operation
    For its first request on a broker, an app opens an inbox: an ordinary subscription with a unique name. A request is
    a message with that name in ``reply-to`` and with a correlation id. Its handler's return value is published to that
    name. If the request has timed out, the reply is counted and dropped. Replies are published with ``kept=False``, so
    the broker does not store them for an inbox that is gone.

    On a log, the inboxes of many processes read one address (`SharedAddress`). Then a request also names its inbox in
    the header `INBOX`, and the reply repeats it. A reply without that header is matched by its correlation id alone.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from fnmatch import fnmatchcase
from typing import Any, Protocol, runtime_checkable

from streamfw.broker import REPLY_PREFIX, Capabilities, Connection, Order, Subscription
from streamfw.contracts.administration import Administration
from streamfw.contracts.broadcasts import is_broadcast
from streamfw.contracts.solo import Solo
from streamfw.engine.runtime.connecting.reachability import Reachability
from streamfw.engine.runtime.pump import Pump
from streamfw.engine.runtime.state.plan import Plan
from streamfw.errors import ArgumentError, BrokerError, NotRunning, Rejected, ReplyTimeout, Unroutable, Unsupported
from streamfw.message import CORRELATION_ID, NO_HEADERS, REPLY_TO, Headers, Message, Outgoing, new_message_id
from streamfw.observe.logs import about
from streamfw.outcome.policy import Policy
from streamfw.outcome.reading import is_value
from streamfw.util.seldom import Seldom
from streamfw.vocabulary.middleware import Call

from .broadcasting import refusal

logger = logging.getLogger("streamfw")
GROUP = "replies"
INBOX = "streamfw-reply-inbox"
_TEMPORARY = (REPLY_PREFIX, "amq.")  # addresses that end with their requester: ours, and those that RabbitMQ names


@runtime_checkable
class SharedAddress(Protocol):
    """The source of an inbox that gets all replies to `reply_address`, also those for other processes."""

    reply_address: str


class ReplyInbox:
    """The reply inbox of one app on one `broker`. `late` counts replies after their deadline."""

    def __init__(
        self,
        broker: str,
        connection: Connection,
        capabilities: Capabilities,
        member: str,
        failed: Callable[[BaseException], None],
        reachability: Reachability,
        solo: Solo,
    ) -> None:
        self._reachability = reachability
        self._solo = solo
        self.broker = broker
        self.address = f"{REPLY_PREFIX}{member}"
        self.late = 0
        self._member = member.encode()
        self._route = {REPLY_TO: self.address}  # the headers that lead a reply here
        self._connection = connection
        self._capabilities = capabilities
        self._failed = failed
        self._waiting: dict[str, asyncio.Future[Message]] = {}
        self._opening = asyncio.Lock()
        self._pump: Pump | None = None
        self._closed = False

    @property
    def waiting(self) -> int:
        """The number of waiting requests."""
        return len(self._waiting)

    async def ask(
        self, send: Callable[[Outgoing], Awaitable[object]], message: Outgoing, timeout: float, where: str
    ) -> Message:
        """Publish `message` with `send` and return its reply. Raises `ReplyTimeout` after `timeout` seconds,
        `PublishError`, `BrokerError` if the reply was lost with the connection, or `Unsupported` on brokers without
        replies."""
        if is_broadcast(message.name):
            raise refusal(message.name, "replies", message.message_id)
        self._solo.note_request()
        await self._open()
        identity = message.headers.get(CORRELATION_ID) or new_message_id()
        if identity in self._waiting:
            raise ValueError(f"correlation_id={identity!r}: a request with it is in flight")
        message.headers = message.headers.merged({**self._route, CORRELATION_ID: identity})
        loop = asyncio.get_running_loop()
        reply: asyncio.Future[Message] = loop.create_future()
        self._waiting[identity] = reply
        timer = loop.call_later(timeout, self._expire, reply, f"{where} was not answered within {timeout:g} s")
        try:
            await send(message)
            return await reply
        finally:
            timer.cancel()
            self._waiting.pop(identity, None)
            if reply.done() and not reply.cancelled():
                reply.exception()  # read it, because it may have expired while the publish failed

    @staticmethod
    def _expire(reply: asyncio.Future[Message], text: str) -> None:
        if not reply.done():
            reply.set_exception(ReplyTimeout(text))

    async def _open(self) -> None:
        async with self._opening:
            if self._closed:
                raise NotRunning("the app is ending, so no reply could come")
            if self._pump is not None:
                return
            if not self._capabilities.replies:
                raise Unsupported(
                    f"request(): broker {self.broker!r} has no replies; publish the answer to a name of its own, "
                    "or send requests over another broker"
                )
            # With an owner if possible, because the owner's lease shows others that the inbox is alive.
            order: Order | None = "key" if "key" in self._capabilities.ordered_by else None
            subscription = Subscription(self.address, GROUP, ordered_by=order, dead_letter=None)
            pump = Pump(
                Plan(
                    where=f"replies({self.address!r})",
                    subscription=subscription,
                    capabilities=self._capabilities,
                    call=self._arrived,
                    policy=Policy(1, dead_letter=False),
                    reachability=self._reachability,
                ),
                self._failed,
            )
            await pump.open(self._connection)
            pump.source.forgot = self._forgotten
            if isinstance(pump.source, SharedAddress):
                self._route = {REPLY_TO: pump.source.reply_address, INBOX: self._member.decode()}
            pump.start()
            self._pump = pump

    async def _arrived(self, message: Message) -> None:
        inbox = message.headers.raw(INBOX) if INBOX in self._route else self._member
        if inbox not in (None, self._member):
            return
        reply = self._waiting.get(message.correlation_id or "")
        if reply is not None and not reply.done():
            reply.set_result(message)
        elif inbox is not None:
            self.late += 1

    def _forgotten(self, error: BrokerError) -> None:
        """Fail the waiting requests, because their replies went to a lost connection."""
        for reply in self._waiting.values():
            if not reply.done():
                reply.set_exception(error)

    async def close(self) -> None:
        """Fail the waiting requests and remove the inbox."""
        async with self._opening:
            self._closed = True
        for reply in self._waiting.values():
            if not reply.done():
                reply.set_exception(NotRunning("the app ended before the reply came"))
        if self._pump is not None:
            await self._pump.drain(asyncio.get_running_loop().time() + 1.0)
            with suppress(BrokerError, Unsupported):
                await Administration.of(self._connection).withdraw(self.address, GROUP)


def allowed(address: str, patterns: tuple[str, ...]) -> bool:
    """Return whether a reply may go to `address`. The sender chooses it, and must not be able to write to any queue."""
    return any(fnmatchcase(address, pattern) for pattern in patterns)


Answer = Callable[[Any, Awaitable[Any]], Awaitable[Any]]


def answering(reply: Callable[[str, object, Headers], Any], patterns: tuple[str, ...], where: str) -> Answer:
    """Return a function that replies with a handler's result. It takes a message and its running handler.

    If the message asks for a reply and its address is allowed, the result is sent there. If the result can never be
    sent, the message has failed.
    """
    seldom = Seldom()

    def warn(kind: str, message: Message, address: str, why: str) -> None:
        if (ending := seldom.note(kind)) is not None:
            logger.warning("%s: no reply to %.300r, %s %s", where, address, why, ending, extra=about(message))

    async def run_and_reply(message: Any, running: Awaitable[Any], address: str) -> Any:
        # Unchanged, because they need not be text.
        repeated = {name: value for name in (CORRELATION_ID, INBOX) if (value := message.headers.raw(name)) is not None}
        result = await running
        if not is_value(result):
            return result
        if not allowed(address, patterns):
            warn("forbidden", message, address, f"which replies_to= {patterns!r} does not allow")
            return result
        try:
            await reply(address, result, Headers(repeated))
        except Unroutable:
            if not address.startswith(_TEMPORARY):  # otherwise the requester is gone
                warn("unroutable", message, address, "because no queue takes it: create one, or correct the requester")
        except Rejected as error:
            error.was_returned = True
            raise
        return result

    def answer(message: Any, running: Awaitable[Any]) -> Awaitable[Any]:
        if message.raw_headers is NO_HEADERS or message.raw_headers is None:
            return running
        try:
            address = message.headers.get(REPLY_TO)
        except ArgumentError:  # unreadable headers ask for nothing
            address = None
        return running if address is None else run_and_reply(message, running, address)

    return answer


def replying(call: Call, answer: Answer) -> Call:
    """Return `call` with replies to messages that ask for one."""

    def call_or_reply(message: Any) -> Any:
        """Messages that cannot ask for a reply cost no coroutine and no look at their headers."""
        return answer(message, call(message)) if message.may_ask else call(message)

    return call_or_reply
