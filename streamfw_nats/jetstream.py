"""The requests of JetStream's API, and the parts of its answers that this package reads.

See https://docs.nats.io/reference/reference-protocols/nats_api_reference. Durations are in nanoseconds.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from datetime import datetime
from typing import Final, TypeVar

import msgspec

from streamfw.brokerkit import BrokerError, Message

from .client import Client
from .envelope import opened
from .errors import ApiError, NotFound
from .names import covers
from .wire import Request

SECOND: Final = 1_000_000_000
_TOGETHER: Final = 256  # requests, because the server's queue of them has a limit


class _Answer(msgspec.Struct):
    error: ApiError | None = None


_A = TypeVar("_A", bound=_Answer)


class Confirm(_Answer):
    """A stream's answer to a publish."""

    seq: int = 0


class StreamConfig(msgspec.Struct):
    name: str = ""
    subjects: list[str] = []
    retention: str = "limits"
    discard: str = "old"
    storage: str = "file"
    no_ack: bool = False
    num_replicas: int = 1
    max_age: int = 0
    max_msgs: int = -1
    max_bytes: int = -1
    max_msgs_per_subject: int = -1


class StreamState(msgspec.Struct):
    messages: int = 0
    last_seq: int = 0
    consumer_count: int = 0
    subjects: dict[str, int] | None = None


class StreamInfo(_Answer):
    """A stream. `total` counts the subjects that match the request's filter."""

    config: StreamConfig = msgspec.field(default_factory=StreamConfig)
    state: StreamState = msgspec.field(default_factory=StreamState)
    total: int = 0


class ConsumerConfig(msgspec.Struct):
    ack_policy: str = ""
    ack_wait: int = 0
    backoff: list[int] = []
    deliver_subject: str = ""
    filter_subject: str = ""
    filter_subjects: list[str] = []
    headers_only: bool = False
    max_ack_pending: int = -1
    max_batch: int = 0
    max_deliver: int = -1
    max_expires: int = 0

    @property
    def filters(self) -> list[str]:
        """The subjects that the consumer reads from its stream."""
        return self.filter_subjects or [self.filter_subject or ">"]

    @property
    def lease(self) -> float:
        """The seconds without a heartbeat after which the server may deliver a message again."""
        return min(self.backoff or [self.ack_wait]) / SECOND


class Sequences(msgspec.Struct, frozen=True):
    consumer_seq: int = 0
    stream_seq: int = 0


class ConsumerInfo(_Answer):
    """A consumer. `num_pending` counts the messages that it has never delivered, and `num_ack_pending` the delivered
    ones without an acknowledgement. These lie behind `ack_floor`, up to `delivered`. The server does not list them."""

    name: str = ""
    created: datetime | None = None
    config: ConsumerConfig = msgspec.field(default_factory=ConsumerConfig)
    delivered: Sequences = Sequences()
    ack_floor: Sequences = Sequences()
    num_ack_pending: int = 0
    num_pending: int = 0
    num_waiting: int = 0


class Stored(msgspec.Struct):
    """A message in a stream."""

    subject: str
    seq: int
    time: datetime
    data: bytes = b""
    hdrs: bytes = b""

    def message(self, stream: str) -> Message:
        """Return it as a handler would see it."""
        message_id, key, headers = opened(self.hdrs)
        return Message(
            name=self.subject, body=self.data, message_id=message_id or f"{stream}-{self.seq}", key=key,
            timestamp=self.time.timestamp(), raw_headers=headers,
        )  # fmt: skip


class AccountLimits(msgspec.Struct):
    """Bytes on disk for all streams of an account, and for each. A value below 1 is no limit."""

    max_storage: int = -1
    storage_max_stream_bytes: int = -1


class _Account(_Answer):
    limits: AccountLimits = msgspec.field(default_factory=AccountLimits)
    tiers: dict[str, _Account] = {}


class _Found(_Answer):
    message: Stored | None = None


class _Names(_Answer):
    total: int = 0
    streams: list[str] | None = None
    consumers: list[str] | None = None


class JetStream:
    """Each method raises `BrokerError`. A `timeout` replaces the option ``command_timeout``."""

    def __init__(self, client: Client) -> None:
        self.client = client

    async def ask_all(
        self, requests: Sequence[Request], kind: type[_A], timeout: float | None = None
    ) -> list[_A | BrokerError]:
        """Send requests in order. Return the answer or the error of each."""
        results: list[_A | BrokerError] = []
        for first in range(0, len(requests), _TOGETHER):
            wire = await self.client.wire()
            some = requests[first : first + _TOGETHER]
            answers = await wire.ask_all(some, timeout or self.client.settings.command_timeout)
            for request, answer in zip(some, answers, strict=True):
                result = answer if isinstance(answer, BrokerError) else msgspec.json.decode(answer, type=kind)
                if not isinstance(result, BrokerError) and result.error is not None:
                    result = result.error.translated(wire.server, request.subject.decode())
                results.append(result)
        return results

    async def _call_each(
        self, subject: str, bodies: Sequence[object], kind: type[_A], timeout: float | None = None
    ) -> list[_A | None]:
        """Return None for whatever does not exist."""
        requests = [Request(f"$JS.API.{subject}".encode(), msgspec.json.encode(one) if one else b"") for one in bodies]
        found: list[_A | None] = []
        for result in await self.ask_all(requests, kind, timeout):
            if isinstance(result, BrokerError) and not isinstance(result, NotFound):
                raise type(result)(str(result))
            found.append(None if isinstance(result, NotFound) else result)
        return found

    async def change(self, subject: str, *bodies: object) -> int:
        """Create, update or delete something, once for each body. Return how often its object was found."""
        return sum(answer is not None for answer in await self._call_each(subject, bodies or [None], _Answer))

    async def stream(self, stream: str, timeout: float | None = None) -> StreamInfo | None:
        """Return a stream, or None if it does not exist."""
        (info,) = await self._call_each(f"STREAM.INFO.{stream}", [None], StreamInfo, timeout)
        return info

    async def consumer(self, stream: str, durable: str, timeout: float | None = None) -> ConsumerInfo | None:
        """Return a consumer, or None if it does not exist."""
        (info,) = await self._call_each(f"CONSUMER.INFO.{stream}.{durable}", [None], ConsumerInfo, timeout)
        return info

    async def limits(self, replicas: int) -> AccountLimits:
        """Return the account's limits for streams with so many replicas."""
        (account,) = await self._call_each("INFO", [None], _Account)
        return account.tiers.get(f"R{replicas}", account).limits if account else AccountLimits()

    async def streams(self, subject: str = "") -> list[str]:
        """Return the names of all streams, or of those that cover a subject."""
        return await self._names("STREAM.NAMES", {"subject": subject} if subject else {})

    async def consumers(self, stream: str) -> list[str]:
        """Return the names of a stream's consumers."""
        return await self._names(f"CONSUMER.NAMES.{stream}", {})

    async def _names(self, subject: str, query: dict[str, str]) -> list[str]:
        names: list[str] = []
        while True:
            (page,) = await self._call_each(subject, [{**query, "offset": len(names)}], _Names)
            more = [] if page is None else page.streams or page.consumers or []
            names += more
            if page is None or not more or len(names) >= page.total:
                return names

    async def subjects(self, stream: str, pattern: str) -> dict[str, int]:
        """Return the number of messages at each subject that matches."""
        found: dict[str, int] = {}
        while True:
            query = {"subjects_filter": pattern, "offset": len(found)}
            (page,) = await self._call_each(f"STREAM.INFO.{stream}", [query], StreamInfo)
            before = len(found)
            found |= (page.state.subjects if page else None) or {}
            if page is None or len(found) == before or len(found) >= page.total:
                return found

    async def get(
        self, stream: str, queries: Sequence[dict[str, object]], timeout: float | None = None
    ) -> list[Stored | None]:
        """Return one message for each query, which has ``seq``, ``last_by_subj`` or ``next_by_subj``."""
        return [
            one.message if one else None
            for one in await self._call_each(f"STREAM.MSG.GET.{stream}", queries, _Found, timeout)
        ]

    async def scan(self, stream: str, filters: Sequence[str], after: int, last: int) -> AsyncGenerator[Stored, None]:
        """Yield the messages that match a filter, behind the sequence `after` and up to `last`. It takes nothing.

        The server skips gaps for one message per request. Where there are no gaps, many are read together.
        """
        together = 1
        while after < last:
            queries: list[dict[str, object]] = [{"seq": after + 1, "next_by_subj": one} for one in filters]
            first = min(filter(None, await self.get(stream, queries)), key=lambda one: one.seq, default=None)
            if first is None or first.seq > last:
                return
            after = min(first.seq + together - 1, last)
            rest = await self.get(stream, [{"seq": seq} for seq in range(first.seq + 1, after + 1)])
            found = [one for one in (first, *rest) if one and any(covers(pattern, one.subject) for pattern in filters)]
            together = min(2 * len(found), 32) or 1
            for one in found:
                yield one
