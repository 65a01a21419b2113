"""A connection to one node that keeps to the rules of a managed server. All clients of a broker use these.

- The secret and the TLS files are read for each connection.
- The server closes a connection that sends a request after its session has expired. So a link logs in again before a
  request, when most of the session is over (KIP-368).
- Above a quota, the server answers with ``throttle_time_ms`` and reads nothing from that connection for so long
  (KIP-219). A link sends nothing meanwhile, and that time does not count for the timeout of a request.
- The server closes a connection without a word if a request is too large. A link splits such produce requests.
- The server answers the requests of a connection in order. A link closes itself if it hears nothing for the oldest one,
  also if that caller has given up. Only a fetch or a join may take longer than the timeout, because the server waits.
"""

from __future__ import annotations

import asyncio
import copy
import logging
import math
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

from aiokafka.conn import CloseReason

from streamfw.brokerkit.keepalive import keep_alive
from streamfw.brokerkit.secrets import SecretUnavailable, current_tls
from streamfw.brokerkit.trouble import Trouble
from streamfw_kafka.errors import DRIVER_ERRORS, LoginFailed, refusal_in
from streamfw_kafka.settings import Settings

from .requests import Connection, ProduceRequest
from .sasl import log_in

log = logging.getLogger("streamfw.kafka")

_RENEW: Final = 0.8  # of a session's lifetime
_SOONEST: Final = 1.0  # seconds; the server refuses a second re-authentication within that time
_RECENT: Final = 10.0  # seconds after which a failed login that was not repeated no longer matters
_REMIND: Final = 60.0  # seconds between two warnings about a quota
_PER_BATCH: Final = 16  # bytes of a produce request around a batch, besides the topic's name
# API keys.
_FETCH = 1
_JOIN = 11
_SYNC = 14
_LATE_JOIN: Final = 5.0  # seconds that a rebalance may take beyond `rebalance_timeout`


def quota_text(seconds: float) -> str:
    """Describe a pause that the server demands."""
    return f"the server throttles this client for {seconds:.1f} s, because its user or client_id exceeds a quota"


class Connector:
    """Makes the links of one broker connection. After the first success, a refused login counts as an outage."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self._worked = False
        self._login = Trouble(log, "Kafka: logging in")
        self._outages: dict[str, Trouble] = {}  # by node
        self._failed_at = -math.inf
        self._warned_at = -math.inf

    @property
    def login_trouble(self) -> str | None:
        """The reason while logins fail."""
        return self._login.text if time.monotonic() - self._failed_at < _RECENT else None

    async def connect(
        self, host: str, port: int, timeout: float, on_close: Callable[[Link, CloseReason], None] | None = None
    ) -> Link:
        """Connect and log in. Requests may take `timeout` seconds. Raises one of `DRIVER_ERRORS`."""
        with self.logging_in():
            link = Link(self, host, port, timeout, on_close)
            await link.open()
        return link

    async def reconnect(
        self, host: str, port: int, timeout: float, on_close: Callable[[Link, CloseReason], None]
    ) -> Link:
        """Like `connect`, but logs an outage. A client of aiokafka repeats failed connections without raising."""
        node = f"{host}:{port}"
        outage = self._outages.setdefault(node, Trouble(log, f"Kafka: connecting to {node}"))
        try:
            link = await self.connect(host, port, timeout, on_close)
        except DRIVER_ERRORS as error:
            if not isinstance(error, LoginFailed):  # that has its own report
                outage.failed(error)
            raise
        outage.worked()
        return link

    @contextmanager
    def logging_in(self) -> Iterator[None]:
        """Record the result of a login, and raise `LoginFailed` if it is worth another try."""
        try:
            yield
        except SecretUnavailable as error:
            raise self._failed(str(error)) from None
        except DRIVER_ERRORS as error:
            if self._worked and (refusal := refusal_in(error)):
                raise self._failed(refusal) from None
            raise
        if not self._worked and not self.settings.tls and self.settings.sasl in ("PLAIN", "OAUTHBEARER"):
            log.warning("Kafka: sasl=%s without TLS sends the secret in the clear", self.settings.sasl)
        self._worked = True
        self._login.worked()

    def _failed(self, reason: str) -> LoginFailed:
        self._failed_at = time.monotonic()
        if self._worked:  # otherwise the start reports it
            self._login.failed(reason)
        return LoginFailed(reason)

    def warn_of_quota(self, seconds: float) -> None:
        """Log a pause, at most once per minute."""
        if (now := time.monotonic()) - self._warned_at >= _REMIND:
            self._warned_at = now
            log.warning("Kafka: %s; waiting", quota_text(seconds))


class Link(Connection):  # type: ignore[misc, unused-ignore]  # no types in every version of aiokafka
    """Created by `Connector.connect`."""

    def __init__(
        self,
        connector: Connector,
        host: str,
        port: int,
        timeout: float,
        on_close: Callable[[Link, CloseReason], None] | None,
    ) -> None:
        self._connector = connector
        self._timeout = timeout
        settings = connector.settings
        self._settings = settings
        self._muted_until = 0.0
        self._renew_at = math.inf
        self._alarm: asyncio.TimerHandle | None = None
        self._silent_since = 0.0
        self._received = 0  # bytes of an incomplete response at the last check
        self._turn = asyncio.Lock()
        self._queued = 0  # requests that wait in `ready`; later ones must not overtake them
        super().__init__(
            host,
            port,
            client_id=settings.client_id,
            security_protocol="SSL" if settings.tls else "PLAINTEXT",
            ssl_context=current_tls(settings.ca, settings.cert, settings.key) if settings.tls else None,
            max_idle_ms=settings.max_idle * 1000,
            on_close=on_close,
        )
        self._request_timeout = None  # aiokafka's limit could not be moved

    async def open(self) -> None:
        """Connect and log in."""
        async with asyncio.timeout(self._timeout):
            await self.connect()
        if self._writer is not None:  # the server may have hung up
            keep_alive(self._writer.transport)
        if self._settings.sasl:
            await self._log_in()

    async def _log_in(self) -> None:
        settings = self._settings
        try:
            # Ends before the caller's limit, so that the error can name the function.
            secret = await settings.secret.read(0.9 * settings.connect_timeout)
            began = time.monotonic()
            lifetime = await log_in(settings, secret, self._send_now, self._send_token)
        except BaseException:  # also a cancellation, because the server waits for the rest of the exchange
            self.close(CloseReason.AUTH_FAILURE)
            raise
        self._renew_at = max(began + _RENEW * lifetime, time.monotonic() + _SOONEST) if lifetime > 0 else math.inf

    @property
    def throttled(self) -> float:
        """Seconds until the server reads requests again."""
        return max(0.0, self._muted_until - time.monotonic()) if self._muted_until and self.connected() else 0.0

    @property
    def is_ready(self) -> bool:
        """True if a request can be sent at once."""
        return not self._queued and self._muted_until <= time.monotonic() < self._renew_at

    async def ready(self) -> None:
        """Wait for the end of a throttle, and log in again if that is due. Raises one of `DRIVER_ERRORS`."""
        self._queued += 1
        try:
            async with self._turn:
                while pause := self.throttled:
                    await asyncio.wait([self._closed_fut], timeout=pause)
                if time.monotonic() >= self._renew_at and self.connected():
                    with self._connector.logging_in():
                        await self._log_in()
        finally:
            self._queued -= 1

    async def send(self, request: object, expect_response: bool = True) -> Any:
        """Send a request and return its response. All of our requests have one."""
        most = self._settings.max_batch
        whole = None
        for part in _split(request, most) if most and isinstance(request, ProduceRequest) else (request,):
            if not self.is_ready:
                await self.ready()
            response = await self._send_now(part)
            if whole is None:
                whole = response
            else:
                whole.topics += response.topics
        return whole

    def _send_now(self, request: object) -> Awaitable[Any]:
        self._close_if_broken()
        return self._answer(super().send(request))

    def _send_token(self, data: bytes) -> Awaitable[Any]:
        self._close_if_broken()
        return self._answer(self._send_sasl_token(data))

    def _close_if_broken(self) -> None:
        """Let the next write raise aiokafka's error. On a closed transport, uvloop would raise `RuntimeError`."""
        if self._writer is not None and self._writer.transport.is_closing():
            self.close(CloseReason.CONNECTION_BROKEN)

    async def _answer(self, waiting: Awaitable[object]) -> Any:
        if len(self._requests) == 1:
            self._silent_since = time.monotonic()
        if self._alarm is None:
            self._alarm = self._loop.call_later(self._timeout, self._check_silence)
        response = await waiting
        if (pause := getattr(response, "throttle_time_ms", 0) / 1000) > 0:
            self._muted_until = time.monotonic() + pause
            self._connector.warn_of_quota(pause)
        return response

    def _check_silence(self) -> None:
        """Close the link if its oldest request is overdue. All requests under way then raise `TimeoutError`."""
        self._alarm = None
        if not self._requests:
            return
        now = time.monotonic()
        received = len(self._reader._buffer)
        if received and received != self._received:  # a large response on a slow network
            self._silent_since = now
        self._received = received
        since = max(self._silent_since, self._last_action, self._muted_until)
        left = since + self._server_wait(self._requests[0][1]) + self._timeout - now
        if left > 0:
            self._alarm = self._loop.call_later(min(left, self._timeout), self._check_silence)
            return
        for _, _, response in self._requests:
            if not response.done():
                response.set_exception(TimeoutError())
        self.close(CloseReason.CONNECTION_TIMEOUT)

    def _server_wait(self, request: Any) -> float:
        """Return the seconds that the server may wait before it answers. A SASL token has no request."""
        kind = None if request is None else request.API_KEY
        if kind == _FETCH:
            return float(request.max_wait_time / 1000)
        return self._settings.rebalance_timeout + _LATE_JOIN if kind in (_JOIN, _SYNC) else 0.0

    def close(self, reason: CloseReason | None = None, exc: BaseException | None = None) -> Any:
        """Close the connection. Return a future for its end."""
        if self._alarm is not None:
            self._alarm.cancel()
        return super().close(reason, exc)


def _split(request: ProduceRequest, most: int) -> list[ProduceRequest]:
    """Distribute the batches of a request over requests with at most `most` bytes of them, or with a single one."""
    parts: list[ProduceRequest] = []
    size = 0
    for topic, batches in request._topics:
        for partition, data in batches:
            size += (needed := len(topic) + len(data) + _PER_BATCH)
            if size > most or not parts:
                parts.append(copy.copy(request))
                parts[-1]._topics = []
                size = needed
            topics = parts[-1]._topics
            if not topics or topics[-1][0] != topic:
                topics.append((topic, []))
            topics[-1][1].append((partition, data))
    return parts
