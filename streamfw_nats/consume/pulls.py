"""Pull requests: asks a consumer for messages, one request at a time.

NATS 2.9.10 miscounts a redelivery that is due while the request of a killed process is still open, and rarely a retry
that is due just as a request expires. That message is then late by ``ack_wait``, and another one may come twice.
"""

from __future__ import annotations

import asyncio
import random
import secrets
from collections.abc import Callable
from typing import Final

import msgspec

from streamfw.brokerkit import BrokerError, BrokerUnavailable, Signal
from streamfw_nats.errors import Unanswered
from streamfw_nats.group import Group
from streamfw_nats.jetstream import SECOND, ConsumerConfig
from streamfw_nats.wire import Listener, Request, Wire, command, status_of

from .delivery import NatsDelivery, delivery_of

_LATE: Final = 5.0  # seconds of silence beyond its expiry, after which a request counts as lost
_GATHER: Final = 0.02  # seconds that the first message waits for the others of its request


class Puller:
    """Passes each message to `receive`, until `close`.

    - `is_open`: a request may still bring messages. `is_empty`: the last one has found none.
    - `failure`: why the last request has failed. Messages may have been lost on their way then.
    - `changed` is set when a request ends, or has brought its first messages.
    """

    def __init__(self, group: Group, receive: Callable[[NatsDelivery], None]) -> None:
        self._group = group
        self._receive = receive
        self._subject = f"$JS.API.CONSUMER.MSG.NEXT.{group.stream}.{group.durable}".encode()
        self.changed = Signal()
        self.is_open = False
        self.is_empty = False
        self.failure: BrokerError | None = None
        self._wire: Wire | None = None
        self._inbox = b""
        self._reply = b""
        self._sid = 0
        self._requests = 0
        self._wanted = 0
        self._missing = 0
        self._largest = 1024 * 1024  # bytes of a body in the last answer; at first, the server's usual limit
        self._timers: list[asyncio.TimerHandle] = []

    def request(self, wire: Wire, config: ConsumerConfig, count: int, max_bytes: int, seconds: float) -> None:
        """Ask for the messages that are there, or wait `seconds` for the first. Their size is only estimated, because
        older servers lose track of a redelivery that exceeds the ``max_bytes`` of a request."""
        if wire is not self._wire:
            self.close()
            self._wire = wire
            self._inbox = b"%b.pull.%b" % (wire.inbox, secrets.token_hex(4).encode())
            self._sid = wire.listen(Listener(self._inbox + b".*", self._arrived, self._fail, self._subject))
        self._wanted = max(1, min(count, max_bytes // self._largest, config.max_batch or count))
        self._missing = self._wanted
        self._requests += 1
        self._reply = b"%b.%d" % (self._inbox, self._requests)
        body = {"batch": self._wanted, "no_wait": True}
        if config.max_expires:
            seconds = min(seconds, config.max_expires / SECOND)
        if seconds:
            # NATS 2.9.10 drops a request that expires just as a retry is due, and may repeat the last message. With a
            # fixed expiry, pauses of round lengths would often end at that moment.
            body["expires"] = int(seconds * random.uniform(0.7, 1.0) * SECOND)
        self.is_open = True
        self.is_empty = False
        self._timers = [asyncio.get_running_loop().call_later(seconds + _LATE, self._check, self._missing)]
        wire.send(command(Request(wire.in_domain(self._subject), msgspec.json.encode(body)), self._reply))
        if wire.broken is not None:
            self._fail(wire.broken)

    async def take(self, wire: Wire, config: ConsumerConfig, count: int) -> None:
        """Ask for the messages that are there, and wait for all of them. Raises `BrokerError`."""
        self.request(wire, config, count, 32 * 1024 * 1024, 0.0)
        while self.is_open:
            await self.changed.wait()
        self.raise_failure()

    def raise_failure(self) -> None:
        """Raise `failure` once."""
        failure = self.failure
        self.failure = None
        if failure is not None:
            raise type(failure)(str(failure))

    async def finish(self) -> None:
        """End the open request, and wait for the messages that are on their way. Raises `BrokerError`."""
        if self.is_open and self._wire is not None:
            self._wire.unsubscribe(self._sid)
            await self._group.info()
        self.close()

    def close(self) -> None:
        """End the open request at once. The server delivers the messages that are on their way again."""
        if self._wire is not None:
            self._wire.forget(self._sid)
            self._wire = None
        self._end()

    def _arrived(self, subject: bytes, receipt: bytes, body: bytes, headers: bytes | None) -> None:
        if not receipt:
            if subject == self._reply and self.is_open:
                self._status(status_of(headers))
            return
        if self._missing == self._wanted:
            self._largest = self._largest // 16 + 1
            if self._wanted > 1:
                self._timers.append(asyncio.get_running_loop().call_later(_GATHER, self.changed.set))
        if len(body) > self._largest:
            self._largest = len(body)
        self._receive(delivery_of(self._group.stream, subject, receipt, body, headers))
        self._missing -= 1
        if self._missing <= 0:
            self._end()

    def _status(self, status: str) -> None:
        """A status arrives like a message. See https://github.com/nats-io/nats-architecture-and-design, ADR-13."""
        server = self._group.jetstream.client.server
        if status.startswith(("404", "408")):  # there are no more messages, or none has come in time
            self.is_empty = self._missing == self._wanted and "Pending" not in status
            self._end()
        elif status.startswith("503"):
            self._fail(
                BrokerUnavailable(f"{self._group} does not answer at {server}: it was deleted, or has no leader")
            )
        elif not status.startswith("100"):  # 409 is a deleted consumer, a new leader, a shutdown, or a limit
            self._fail(BrokerUnavailable(f"{self._group} has ended a pull request at {server}: {status}"))

    def _check(self, missing_before: int) -> None:
        """A request dies without a word when its server or its consumer's leader does."""
        if self._missing < missing_before:
            self._timers.append(asyncio.get_running_loop().call_later(_LATE, self._check, self._missing))
        else:
            self._fail(
                Unanswered(f"{self._group} has not answered a pull request at {self._group.jetstream.client.server}")
            )

    def _fail(self, error: BrokerError) -> None:
        if self.is_open:
            self.failure = error
            self._largest = 1024 * 1024  # the server cuts a connection off that has asked for too many bytes
        self.close()

    def _end(self) -> None:
        self.is_open = False
        for timer in self._timers:
            timer.cancel()
        self.changed.set()
