"""Sends requests over core NATS, to subjects that no stream covers.

A core service answers at the reply subject of the protocol, and repeats no header. So each request has a subscription,
which hands the answer to the app's inbox. A handler of streamfw answers at the header ``reply_to`` instead.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from itertools import count

from streamfw.broker import Source
from streamfw.brokerkit import BrokerError, Outgoing
from streamfw.message import CORRELATION_ID, REPLY_TO

from .client import Client, log
from .consume.inbox import InboxSource
from .envelope import opened
from .errors import NoResponders
from .names import stream_of
from .wire import Answer, Listener, Request, Wire, status_of


class CoreRequests:
    """`sources` are the open sources of the connection, among which is the app's inbox."""

    def __init__(self, client: Client, sources: Collection[Source]) -> None:
        self._client = client
        self._sources = sources
        self._numbers = count()
        self._unanswered: set[int] = set()  # `id` of each request

    def is_unanswered(self, message: Outgoing) -> bool:
        """Return whether a request waits for its receivers, which may be slow or only listen, as ``nats sub`` does."""
        return id(message) in self._unanswered

    def unwatch(self, message: Outgoing) -> None:
        """Note that a request has ended, or that a stream takes it over."""
        self._unanswered.discard(id(message))

    async def send(self, wire: Wire, request: Request, message: Outgoing) -> Answer:
        """Return the server's refusal, such as `NoResponders`, or empty bytes. It does not wait for the answer."""
        refusals: list[BrokerError] = []

        def end(_error: BrokerError | None = None) -> None:
            self.unwatch(message)
            timer.cancel()
            wire.forget(sid)

        def receive(_subject: bytes, _reply: bytes, body: bytes, block: bytes | None) -> None:
            if status_of(block).startswith("503"):
                refusals.append(NoResponders(f"{wire.server}: nothing answers at {message.name}"))
            elif _is_receipt(body, message.name):
                self.unwatch(message)
                return
            else:
                self._hand_over(message, body, block)
            end()

        reply = b"%b.core.request.%d" % (wire.inbox, next(self._numbers))
        sid = wire.listen(Listener(reply, receive, end))
        timer = asyncio.get_running_loop().call_later(message.reply_timeout, end)
        self._unanswered.add(id(message))
        (answer,) = await wire.send_all([request], self._client.settings.command_timeout, reply)
        if isinstance(answer, BrokerError):
            end()
        return refusals[0] if refusals else answer

    def _hand_over(self, request: Outgoing, body: bytes, block: bytes | None) -> None:
        if error := opened(block).headers.get("Nats-Service-Error"):  # the caller sees only the body
            log.warning("the service at %r answers with an error: %.200r", request.name, error)
        for source in self._sources:
            if isinstance(source, InboxSource) and source.subject == request.headers.get(REPLY_TO):
                source.add(body, block, request.headers.get(CORRELATION_ID))


def _is_receipt(body: bytes, name: str) -> bool:
    """A subscriber that is just starting may have created its stream since the publisher looked for one."""
    return body.startswith((b'{"stream":', b'{"error":')) and f'"stream":"{stream_of(name)}"'.encode() in body
