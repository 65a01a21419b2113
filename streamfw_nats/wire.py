"""One connection to one server. It never reconnects, so its users know when requests and subscriptions have died.

The commands are those of https://docs.nats.io/reference/reference-protocols/nats-protocol
"""

from __future__ import annotations

import asyncio
import re
import secrets
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import count
from typing import Any, Final, NamedTuple, TypeAlias

import nats.errors

from streamfw.broker import REPLY_PREFIX
from streamfw.brokerkit import BrokerError, BrokerUnavailable

from .errors import Forbidden, NoResponders, Unanswered, login_failure
from .private import RawClient

Answer: TypeAlias = bytes | BrokerError
_CLOSING: Final = 1.0  # seconds; before 2.17, nats-py waits for ever after a failed handshake of TLS
_DENIED: Final = re.compile(r'permissions violation for (\w+) to "(.*?)"')


class Request(NamedTuple):
    """A message to send. `headers` is the whole block of headers, or empty."""

    subject: bytes
    body: bytes = b""
    headers: bytes = b""


class Listener(NamedTuple):
    """A subscription. `receive` gets the subject, the reply subject, the body and the headers of each message.

    `fail` is called when the connection breaks, or when the user may not use `subject` or publish to `asks`.
    """

    subject: bytes
    receive: Callable[[bytes, bytes, bytes, bytes | None], None]
    fail: Callable[[BrokerError], None]
    asks: bytes = b""


def command(request: Request, reply: bytes = b"") -> bytes:
    """Return the command that publishes a message."""
    subject, body, headers = request
    if not headers:
        return b"PUB %b %b %d\r\n%b\r\n" % (subject, reply, len(body), body)
    return b"HPUB %b %b %d %d\r\n%b%b\r\n" % (subject, reply, len(headers), len(headers) + len(body), headers, body)


def status_of(headers: bytes | None) -> str:
    """Return the status in the first line of the headers, such as ``404 No Messages``. Empty for a real message."""
    return (headers or b"").partition(b"\r\n")[0].removeprefix(b"NATS/1.0").strip().decode(errors="replace")


class _Round:
    """Requests that were sent together, and the answers so far by their place."""

    def __init__(self, requests: Sequence[Request]) -> None:
        self.requests = requests
        self.answers: dict[int, Answer] = {}
        self.complete = asyncio.get_running_loop().create_future()

    def answer(self, place: int, answer: Answer) -> None:
        self.answers.setdefault(place, answer)
        if len(self.answers) == len(self.requests) and not self.complete.done():
            self.complete.set_result(None)

    def end(self, answer: Answer) -> None:
        for place in range(len(self.requests)):
            self.answer(place, answer)


class Wire:
    """`server` names the server in errors. `broken` is the reason why the connection has ended, or None."""

    def __init__(self, host: str, port: int, inbox_prefix: str | None = None, domain: str | None = None) -> None:
        self.server = f"NATS at {host}:{port}"
        self.broken: BrokerError | None = None
        self.inbox = f"{inbox_prefix or '_INBOX'}.{secrets.token_hex(11)}".encode()
        self._domain = domain
        self._ping = Request(self.inbox + b".ping.0")  # a PING of nats-py would overtake our commands
        self._url = f"nats://{host}:{port}"
        self._client = RawClient(self._receive)
        self._numbers = count(1)
        self._listeners: dict[int, Listener] = {}
        self._rounds: dict[bytes, _Round] = {}
        self._unsent: list[bytes] = []
        self._received = 0
        self._first_error: Exception | None = None

    @property
    def max_payload(self) -> int:
        """The server's limit for the body and the headers together, in bytes."""
        return self._client.max_payload

    @property
    def version(self) -> tuple[int, int, int]:
        """The server's major, minor and patch version."""
        version = self._client.connected_server_version
        return version.major, version.minor, version.patch

    async def connect(self, **options: Any) -> None:
        """Log in with these options of nats-py. Raises `BrokerError`. Call `close` in any case."""
        try:
            await self._client.connect(
                self._url,
                name="streamfw",
                error_cb=self._note_error,
                closed_cb=self._note_end,
                allow_reconnect=False,
                max_reconnect_attempts=1,  # otherwise it tries a closed port for two minutes
                reconnect_time_wait=0,
                ping_interval=30,
                **options,
            )
        except (OSError, RuntimeError, nats.errors.Error) as error:  # on a closed socket, uvloop raises RuntimeError
            raise login_failure(self._first_error or error, self.server) from None
        self.listen(Listener(self.inbox + b".*.*", self._answered, self.drop))

    async def close(self) -> None:
        """End the connection, and the tasks of nats-py."""
        self.drop(Unanswered(f"the connection to {self.server} was closed"))
        with suppress(TimeoutError, OSError, nats.errors.Error):
            async with asyncio.timeout(_CLOSING):
                await self._client.close()

    def drop(self, error: BrokerError) -> None:
        """End the connection at once, and fail everything that waits on it."""
        if self.broken is not None:
            return
        self.broken = error
        self._client.abort()
        for waiting in self._rounds.values():
            waiting.end(error)
        for listener in list(self._listeners.values()):
            listener.fail(error)

    # -- sending

    def in_domain(self, subject: bytes) -> bytes:
        """Return the subject that leads to the JetStream domain. See ``generateJSMappingTable`` in nats-server."""
        if self._domain is None or not subject.startswith((b"$JS.API.", b"$KV.")):
            return subject
        return b"$JS.%b.API.%b" % (self._domain.encode(), subject.removeprefix(b"$JS.API."))

    def send(self, commands: bytes) -> None:
        """Send commands in order. Those of one turn of the event loop share a system call."""
        if not self._unsent:
            asyncio.get_running_loop().call_soon(self._write)
        self._unsent.append(commands)

    def _write(self) -> None:
        self._client.write(b"".join(self._unsent))
        self._unsent.clear()

    def listen(self, listener: Listener) -> int:
        """Subscribe, and return the id of the subscription."""
        sid = next(self._numbers)
        self._listeners[sid] = listener
        self.send(b"SUB %b %d\r\n" % (listener.subject, sid))
        return sid

    def unsubscribe(self, sid: int) -> None:
        """End a subscription on the server. Its listener still gets the messages that are on their way."""
        self.send(b"UNSUB %d\r\n" % sid)

    def forget(self, sid: int) -> None:
        """End a subscription, and drop the messages that are on their way."""
        self.unsubscribe(sid)
        self._listeners.pop(sid, None)

    async def ask(self, request: Request, timeout: float) -> bytes:
        """Return the body of the answer. Raises `BrokerError`."""
        (answer,) = await self.ask_all([request], timeout)
        if isinstance(answer, BrokerError):
            raise type(answer)(str(answer))  # a copy, because several callers may have the same error
        return answer

    async def ask_all(self, requests: Sequence[Request], timeout: float) -> list[Answer]:
        """Send requests in order, and return their answers. Give up after `timeout` seconds without one."""
        return await self._exchange(requests, timeout, awaits_answers=True)

    async def tell_all(self, messages: Sequence[Request], timeout: float) -> list[Answer]:
        """Send messages whose receivers do not answer. Return the server's refusal of each, or empty bytes."""
        return await self._exchange(messages, timeout, awaits_answers=False)

    async def send_all(self, messages: Sequence[Request], timeout: float, reply: bytes = b"") -> list[Answer]:
        """Like `tell_all`, with the caller's reply subject or none. So a missing receiver is no refusal."""
        return await self._exchange(messages, timeout, awaits_answers=False, reply=reply)

    async def ping(self, timeout: float) -> None:
        """Wait until the server has read all earlier commands. Raises `BrokerError`."""
        await self.ask(self._ping, timeout)

    async def _exchange(
        self, requests: Sequence[Request], timeout: float, awaits_answers: bool, reply: bytes | None = None
    ) -> list[Answer]:
        if self.broken is not None:
            error = BrokerUnavailable(str(self.broken)) if self.broken.transient else self.broken
            return [error] * len(requests)
        token = b"%d" % next(self._numbers)
        waiting = _Round(requests)
        self._rounds[token] = waiting
        if self._domain is not None:
            requests = [one._replace(subject=self.in_domain(one.subject)) for one in requests]
        if reply is None:
            commands = [command(one, b"%b.%b.%d" % (self.inbox, token, at)) for at, one in enumerate(requests)]
        else:
            commands = [command(one, reply) for one in requests]
        self.send(b"".join(commands))
        try:
            if not awaits_answers:  # a refusal comes before the answer to a later command
                (last,) = await self.ask_all([self._ping], timeout)
                waiting.end(last)
            while len(waiting.answers) < len(requests):
                answered = len(waiting.answers)
                received = self._received
                await asyncio.wait([waiting.complete], timeout=timeout)
                if len(waiting.answers) == answered:
                    self._give_up(waiting, timeout, is_dead=self._received == received)
        finally:
            del self._rounds[token]
        return [waiting.answers[place] for place in range(len(requests))]

    def _give_up(self, waiting: _Round, timeout: float, is_dead: bool) -> None:
        subject = waiting.requests[0].subject.decode()
        error = Unanswered(f"{self.server} has not answered {subject} within {timeout:g} s")
        waiting.end(error)
        if is_dead:
            self.drop(error)

    # -- receiving

    def _receive(self, sid: int, subject: bytes, reply: bytes, body: bytes, headers: bytes | None) -> None:
        self._received += 1
        if (listener := self._listeners.get(sid)) is not None and self.broken is None:
            listener.receive(subject, reply, body, headers)

    def _answered(self, subject: bytes, reply: bytes, body: bytes, headers: bytes | None) -> None:
        if subject == self._ping.subject and reply.startswith(self.inbox):  # it is its own answer
            subject = reply
        _, token, place = subject.rsplit(b".", 2)
        waiting = self._rounds.get(token)
        if waiting is None or not place.isdigit() or int(place) >= len(waiting.requests):
            return
        if headers and (status := status_of(headers)):
            asked = waiting.requests[int(place)].subject.decode()
            kind = NoResponders if status.startswith("503") else BrokerUnavailable
            waiting.answer(int(place), kind(f"{self.server}: nothing answers at {asked} (status {status})"))
        else:
            waiting.answer(int(place), body)

    async def _note_error(self, error: Exception) -> None:
        """A denied request would only time out. The server names its subject here, and nats-py lowers the case."""
        denied = _DENIED.search(str(error))
        if denied is None:
            self._first_error = self._first_error or error
            return
        verb = "publish" if denied[1] == "publish" else "subscribe"

        def refusal(subject: bytes) -> Forbidden:
            is_inbox = verb == "subscribe" and subject.startswith((self.inbox, REPLY_PREFIX.encode()))
            advice = "if it has a private inbox, set inbox_prefix=; " if is_inbox else ""
            return Forbidden(
                f"{self.server}: the user may not {verb} to {subject.decode()}; "
                f"{advice}docs/brokers/nats.md lists the rights"
            )

        asked = [
            (waiting, place, subject)
            for waiting in self._rounds.values()
            for place, request in enumerate(waiting.requests)
            for subject in (request.subject, self.in_domain(request.subject))  # a server in the domain names the first
            if place not in waiting.answers and subject.decode().lower() == denied[2]
        ]
        is_clear = len({subject for _, _, subject in asked}) == 1
        for waiting, place, subject in asked:
            error = refusal(subject)
            waiting.answer(place, error if is_clear else Unanswered(f"{error} (or the same in another case)"))
        for listener in list(self._listeners.values()):
            for subject in dict.fromkeys((listener.subject, listener.asks, self.in_domain(listener.asks))):
                if subject.decode().lower() == denied[2]:
                    listener.fail(refusal(subject))

    async def _note_end(self) -> None:
        reason = str(self._client.last_error or "closed by the server").removeprefix("nats: ")
        self.drop(Unanswered(f"the connection to {self.server} broke: {reason}"))
