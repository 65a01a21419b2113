"""Publishes messages to streams, and replies to inboxes. Only a message that must be kept creates a stream."""

from __future__ import annotations

import asyncio
import hashlib
import math
import time
from collections.abc import Sequence
from contextlib import suppress
from enum import Enum, auto
from itertools import groupby
from typing import Final, NamedTuple, TypeAlias

import msgspec

from streamfw.brokerkit import BrokerClosed, BrokerError, Outgoing
from streamfw.errors import Blocked, OutcomeUnknown, PublishError, Rejected, TooLarge, Unavailable, Unroutable
from streamfw.message import ORIGIN_GROUP

from .client import log
from .consume.delivery import NatsDelivery
from .core_requests import CoreRequests
from .envelope import PACKED, sealed
from .errors import Full, NoResponders, Unanswered
from .jetstream import Confirm, JetStream
from .names import INBOXES, covers, name_mistake, placeholder_of
from .settings import MAX_HEADERS
from .topology import Topology
from .wire import Answer, Request, Wire

# Without a confirm, because the queue before a stream has a limit.
_MOST = 1000
_MOST_BYTES = 8 * 1024 * 1024
_FOR_LETTERS: Final = 4096  # bytes of ``max_payload`` that stay free for the error and the origin of a dead letter
_TRUSTED: Final = 5.0  # seconds for which a name counts as read, before its stream is asked again
_REMEMBERED: Final = 10_000  # names
_LOOK_AGAIN: Final = 0.25  # seconds between two tries of a request without responders
_Result: TypeAlias = PublishError | int
_CONFIRM: Final = msgspec.json.Decoder(Confirm)


class _Route(Enum):
    STREAM = auto()
    INBOX = auto()
    CORE = auto()  # by the option ``core_subjects``
    SERVICE = auto()  # a request over core NATS


_Routing: TypeAlias = _Route | BrokerError | PublishError


class _Prepared(NamedTuple):
    place: int
    request: Request
    route: _Route


def _error(kind: type[PublishError], why: object, message: Outgoing) -> PublishError:
    error = kind(str(why), name=message.name, message_id=message.message_id)
    error.__cause__ = why if isinstance(why, BrokerError) else None  # tells an outbox that only a right is missing
    return error


def _blocked(why: str, message: Outgoing, of_queue: bool) -> Blocked:
    error = Blocked(why, name=message.name, message_id=message.message_id)
    error.of_queue = of_queue
    return error


def _lacks_responder(result: _Result) -> bool:
    return isinstance(result, Unroutable) and isinstance(result.__cause__, NoResponders)


def _origin_of(message: Outgoing) -> str:
    """Return what a dead letter has in common only with its own repetition after a lost confirm. Otherwise nothing."""
    original = message.original
    if not isinstance(original, NatsDelivery):
        return ""
    origin = original.name, original.joined, message.headers.raw(ORIGIN_GROUP), original.sequence, original.stamp
    return hashlib.sha256(ascii(origin).encode()).hexdigest()[:32]  # a subject may be too long for a header


class Publisher:
    """Sends the messages of a call together, and then waits for their confirms."""

    def __init__(self, jetstream: JetStream, topology: Topology, requests: CoreRequests) -> None:
        self._jetstream = jetstream
        self._topology = topology
        self._client = jetstream.client
        self._requests = requests
        self._core_filters = self._client.settings.core_filters
        self._known: set[str] = set()  # names whose streams keep messages
        self._read_until: dict[str, float] = {}
        self._looks: dict[str, asyncio.Task[_Routing]] = {}

    async def publish(self, messages: Sequence[Outgoing]) -> list[_Result]:
        """Return for each message its error, or its sequence in the stream. Without one, 0. Raises `BrokerClosed`."""
        known = self._known & {message.name for message in messages}
        results = await self._publish(messages)
        if deleted := known - self._known:  # their streams do not answer, so they are looked up again
            again = [at for at, one in enumerate(messages) if one.name in deleted and type(results[at]) is Unavailable]
            overtaken = {one.name for at, one in enumerate(messages) if isinstance(results[at], int)}
            again = [at for at in again if messages[at].name not in overtaken]
            for at, error in zip(again, await self._publish([messages[at] for at in again]), strict=True):
                results[at] = error
        if messages and messages[0].at_once and self._may_wait(messages[0], results[0]):  # a request comes alone
            self._client.check_open()
            self._client.tasks.call("looking for a responder", self._ask_again(messages[0], results[0]))
            results[0] = 0
        return results

    def _may_wait(self, request: Outgoing, result: _Result) -> bool:
        """With ``strict_names`` or ``declare="passive"``, a name without a subscriber is an error at once."""
        lacks_answer = _lacks_responder(result) or self._requests.is_unanswered(request)
        return lacks_answer and request.kept and self._client.settings.declare == "create"

    async def _ask_again(self, request: Outgoing, result: _Result) -> None:
        """Repeat a request that nothing has received, until its timeout.

        A listener that never answers hides "no responders". So an unanswered request also goes to a stream that
        appears. This runs beside the caller, because the app would take a long publish for a fault of the broker.
        """
        with suppress(TimeoutError, BrokerClosed):
            async with asyncio.timeout(request.reply_timeout):
                while isinstance(result, Unroutable | Unavailable) or self._requests.is_unanswered(request):
                    route = await self._next_route(request)
                    has_new_stream = route is _Route.STREAM and self._requests.is_unanswered(request)
                    if has_new_stream:
                        self._requests.unwatch(request)
                    if has_new_stream or isinstance(result, PublishError):
                        (result,) = await self._publish([request], route)
            if isinstance(result, PublishError):
                log.warning("the request to %r has failed after it waited for a responder: %s", request.name, result)

    async def _next_route(self, request: Outgoing) -> _Routing:
        """Look for a stream after a pause. Requests to one name share that, because all clients share JetStream."""

        async def look() -> _Routing:
            try:
                await asyncio.sleep(_LOOK_AGAIN)
                return await self._route(request)
            finally:
                del self._looks[request.name]

        if request.name not in self._looks:
            self._looks[request.name] = self._client.tasks.call("looking for a stream", look())
        task = self._looks[request.name]
        await asyncio.wait([task])
        return task.result()

    async def _publish(self, messages: Sequence[Outgoing], found: _Routing | None = None) -> list[_Result]:
        results: list[_Result] = [0] * len(messages)
        routes: dict[tuple[str, bool, bool, bool, bool], _Routing] = {}
        try:
            wire = await self._client.wire()
        except BrokerClosed:
            raise
        except BrokerError as error:
            return [_error(Unavailable, error, message) for message in messages]
        window: list[_Prepared] = []
        size = 0
        for place, message in enumerate(messages):
            kind = message.name, message.kept, message.is_reply, message.at_once, message.stored
            if kind not in routes:
                routes[kind] = found or await self._route(message)
            route = routes[kind]
            if isinstance(route, Full):  # only for a new stream
                results[place] = _blocked(str(route), message, of_queue=True)
            elif isinstance(route, BrokerError):
                results[place] = _error(Unavailable if route.transient else Rejected, route, message)
            elif isinstance(route, PublishError):
                results[place] = _error(type(route), route, message)
            elif isinstance(request := self._request(message, wire), PublishError):
                results[place] = request
            else:
                window.append(_Prepared(place, request, route))
                size += len(message.body)
            if len(window) >= _MOST or size >= _MOST_BYTES or place == len(messages) - 1:
                await self._send(wire, window, messages, results)
                window = []
                size = 0
        return results

    async def _route(self, message: Outgoing) -> _Routing:
        """Return the route of messages like this one, or the reason why they have none."""
        name = message.name
        is_core = self._core_filters and self._is_core(message)
        is_known = name in self._known and (message.kept or time.monotonic() < self._read_until.get(name, 0.0))
        if is_known and not is_core:
            return _Route.STREAM
        if mistake := name_mistake(name):
            return Rejected(mistake)
        if name.startswith(INBOXES):
            return _Route.SERVICE if message.at_once else _Route.INBOX
        if is_core:
            return _Route.CORE
        try:
            return await self._look_up(message)
        except BrokerClosed:
            raise
        except BrokerError as error:
            return error

    def _is_core(self, message: Outgoing) -> bool:
        """A dead letter or its requeued copy needs a stream's confirm, because the original is deleted next."""
        if message.stored or message.at_once:
            return False
        return any(covers(core, message.name) for core in self._core_filters)

    async def _look_up(self, message: Outgoing) -> _Route | PublishError:
        name = message.name
        may_create = message.kept and not message.is_reply and not message.at_once
        stream = await (self._topology.stream(name) if may_create else self._topology.find(name))
        if stream is None:
            if message.at_once:
                return _Route.SERVICE
            return _Route.INBOX if message.is_reply else Unroutable("no stream covers this subject")
        info = await self._jetstream.stream(stream)
        if info is not None and info.config.no_ack:
            if message.at_once:  # such a stream records the requests to a core service
                return _Route.SERVICE
            return Rejected(f"the stream {stream!r} has no_ack, so it would not confirm the message")
        needs_reader = info is not None and info.config.retention == "interest"
        readers = await self._topology.readers(stream, name) if needs_reader or not message.kept else []
        if needs_reader and not readers:
            return Unroutable(f"the stream {stream!r} has interest retention and no consumer for it, and would drop it")
        if len(self._known) >= _REMEMBERED:
            self._known.clear()
            self._read_until.clear()
        if not message.kept:
            if not set(readers) - {placeholder_of(stream, name)}:
                return Unroutable("no group has subscribed to this name")
            self._read_until[name] = time.monotonic() + _TRUSTED
        self._known.add(name)
        return _Route.STREAM

    def _request(self, message: Outgoing, wire: Wire) -> Request | PublishError:
        """The server closes the connection for a message above ``max_payload``, which includes the headers."""
        if message.delay > 0:
            return _error(Rejected, "NATS has no delays: give the app a store", message)
        try:
            headers = sealed(message, _origin_of(message))
        except UnicodeEncodeError:
            return _error(Rejected, "its id, its key or the name of a header has lone surrogates", message)
        body = len(message.body)
        room = wire.max_payload
        if not message.stored:
            room -= min(_FOR_LETTERS, room // 4)
            if body > self._client.settings.max_body:
                why = f"its body has {body} bytes, and the limit is max_body={self._client.settings.max_body}"
                return _error(TooLarge, why, message)
        over = len(headers) - min(MAX_HEADERS, room - body)
        if over > 0:
            why = (
                f"it has {body} bytes of body and {len(headers)} of headers. The server's max_payload leaves {room} "
                f"for both, and headers may have {MAX_HEADERS}"
            )
            if PACKED.encode() in headers:  # Base64 has made them a third larger
                over = math.ceil(over * 3 / 4)
            over = over if body < room else 0
            return TooLarge(why, name=message.name, message_id=message.message_id, headers_over=over)
        return Request(message.name.encode(), message.body, headers)

    async def _send(
        self, wire: Wire, window: list[_Prepared], messages: Sequence[Outgoing], results: list[_Result]
    ) -> None:
        timeout = self._client.settings.command_timeout
        for route, run in groupby(window, key=lambda one: one.route):
            places, requests, _ = zip(*run, strict=True)
            is_stored = route is _Route.STREAM
            if is_stored:
                answers = await wire.ask_all(requests, timeout)
            elif route is _Route.INBOX:
                answers = await wire.tell_all(requests, timeout)
            elif route is _Route.CORE:
                answers = await wire.send_all(requests, timeout)
            else:
                asked = zip(places, requests, strict=True)
                answers = [await self._requests.send(wire, request, messages[place]) for place, request in asked]
            for place, answer in zip(places, answers, strict=True):
                results[place] = self._outcome(answer, messages[place], is_stored)

    def _outcome(self, answer: Answer, message: Outgoing, is_stored: bool) -> _Result:
        if isinstance(answer, bytes):
            return self._confirmed(answer, message) if is_stored else 0
        if isinstance(answer, NoResponders) and not is_stored:
            return _error(Unroutable, answer if message.at_once else "nobody listens at this inbox", message)
        if isinstance(answer, NoResponders | Unanswered):
            self._known.discard(message.name)
        if isinstance(answer, Unanswered):
            return _error(OutcomeUnknown, answer, message)
        return _error(Unavailable if answer.transient else Rejected, answer, message)

    def _confirmed(self, answer: bytes, message: Outgoing) -> _Result:
        confirm = Confirm()
        with suppress(msgspec.DecodeError):
            confirm = _CONFIRM.decode(answer)
        error = confirm.error
        if error is None and confirm.seq:
            return confirm.seq
        if error is None:
            self._known.discard(message.name)  # the stream may have been deleted
            return _error(OutcomeUnknown, "a plain subscriber of the subject has answered before the stream", message)
        why = f"{self._client.server} refuses it: {error.description}"
        if error.err_code in (10054, 10097):  # above the stream's ``max_msg_size``, or too many headers
            return _error(TooLarge, why, message)
        if error.err_code in (10002, 10023, 10077):  # the account, the server or the stream is full
            return _blocked(why, message, of_queue=error.err_code == 10077)
        if error.code == 400:
            return _error(Rejected, why, message)
        return _error(Unavailable if error.err_code in (10008, 10167) else OutcomeUnknown, why, message)
