"""Stores stream offsets in the stream itself, as other clients of RabbitMQ do. Uses the stream protocol.

Theory of operation
    A consumer's offset is an entry in the stream's own log, under a name. We use the group's name. The entry has the
    last finished message, so it is one below our offset. -1 (in two's complement, like other clients) means that
    nothing is finished.

    The protocol does not confirm a store. But a query on the same connection is answered in order by the same server
    process, so what it returns has been stored. On a closed connection, a store does nothing and the query gets no
    answer.

    The server knows no owner of an offset. So before each store we check whether the existing value is ours. If not,
    another process has read on. Between the check and the store, only the reader's lock keeps others away. The worst
    result is a repetition.

    rstream's `Client` is the connection itself, without recovery. After any failure it is replaced. It does not close a
    lost connection, and its callers would wait for ever. So we close it, and check it before each call.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast
from urllib.parse import unquote, urlsplit

from streamfw.brokerkit.secrets import Password, Secret
from streamfw.brokerkit.spelling import clean_url
from streamfw.contracts.store.offsets import Bookmark, OffsetStore, Place
from streamfw.errors import BrokerClosed, BrokerError, BrokerRefused, BrokerUnavailable, redact
from streamfw.util.cancellation import ended
from streamfw_rabbit.private import RSTREAM

if TYPE_CHECKING:
    from rstream.client import Client


log = logging.getLogger("streamfw.rabbit")

_T = TypeVar("_T")
_PLAIN = "rabbitmq-stream"
_TLS = "rabbitmq-stream+tls"
_PORTS: Final = {_PLAIN: 5552, _TLS: 5551}
_FRAME: Final = 1024 * 1024
_HEARTBEAT: Final = 15
_LONGEST: Final = 255  # bytes of a consumer's name
_WRAP: Final = 2**64


class ServerOffsets(OffsetStore):
    """Stores offsets in the stream itself, for a consumer with the group's name. Needs ``pip install
    streamfw[rabbit-stream]`` and the server's stream plugin.

    The server forgets an offset when it deletes its message (`Stream.max_age`, `Stream.max_length_bytes`). The group
    then starts at `Stream.offset`, which should be ``first``. The offsets are deleted with the stream, so a recreated
    stream is read as a new one. Each stored position adds an entry to the stream, which takes up one offset.

    - `url`: ``rabbitmq-stream://user:password@host:port`` (port 5552), or ``rabbitmq-stream+tls://`` (port 5551).
    - `password`, `password_file`: instead of the password in the URL, as for `RabbitBroker`. Read for each connection.
    - `ca`: PEM file of the certificates to trust (default: the system's).
    - `timeout`: seconds to wait for an answer.

    Raises `ValueError` for an invalid URL.
    """

    def __init__(
        self,
        url: str,
        *,
        password: Password | None = None,
        password_file: str | None = None,
        ca: str | None = None,
        timeout: float = 5.0,
    ) -> None:
        self.url = url
        self.ca = ca
        self.timeout = timeout
        try:
            parts = urlsplit(clean_url(url))
            port = parts.port
        except ValueError:
            parts = urlsplit("")
            port = None
        self.password = None if parts.password is None else unquote(parts.password)
        self.secret = Secret(self.password if password is None else password, password_file)
        if parts.scheme not in _PORTS or not parts.hostname or parts.username is None or not self.secret:
            raise ValueError("ServerOffsets: rabbitmq-stream://user:password@host:port is needed")
        self.host = parts.hostname
        self.port = port or _PORTS[parts.scheme]
        self.tls = parts.scheme == _TLS
        self.username = unquote(parts.username)
        self.vhost = unquote(parts.path[1:]) if len(parts.path) > 1 else None
        if parts.query:
            log.warning("ServerOffsets: the options behind '?' in its URL have no effect; give them as arguments")
        if ca is not None and not self.tls:
            log.warning("ServerOffsets: ca= has no effect, and nothing is encrypted; write %s:// in its URL", _TLS)

    def open(self, place: Place) -> Bookmark:
        """See `OffsetStore.open`."""
        return _InStream(self, place)

    def __repr__(self) -> str:
        return f"ServerOffsets({redact(self.url)!r})"


class _InStream(Bookmark):
    def __init__(self, offsets: ServerOffsets, place: Place) -> None:
        self._offsets = offsets
        self._place = place
        self._client: Client | None = None
        self._lost: asyncio.Future[None] | None = None  # resolves when the client's connection ends
        self._ours: set[int | None] = set()  # values that may be ours; several if it is unknown which ones have arrived
        self._closed = False
        self._worked = False

    async def take(self) -> int | None:
        found = await self._do(self._queried())
        self._ours = {found}
        return None if found is None else (found + 1) % _WRAP

    async def is_ours(self) -> bool:
        return await self._do(self._queried()) in self._ours

    async def store(self, offset: int) -> bool:
        if not await self.is_ours():
            return False
        done = (offset - 1) % _WRAP
        self._ours.add(done)
        found = await self._do(self._stored(done))
        if found != done:
            raise BrokerUnavailable(
                f"{self._offsets!r}: {offset - 1} was stored for {self._place.group!r} in {self._place.stream!r}, and "
                f"{found} is there: does somebody else store under this name?"
            )
        self._ours = {done}
        return True

    async def _stored(self, done: int) -> int | None:
        client = await self._connected()
        await client.store_offset(self._place.stream, self._place.group, done)
        return await self._queried()

    async def _queried(self) -> int | None:
        client = await self._connected()
        try:
            return await client.query_offset(self._place.stream, self._place.group)
        except _driver().OffsetNotFound:
            return None

    async def _do(self, work: Coroutine[object, None, _T]) -> _T:
        """Wait for an answer. After a timeout the connection is not used again. Raises a `BrokerError`."""
        lost = asyncio.get_running_loop().create_future()
        self._lost = lost
        whole = asyncio.create_task(work, name="streamfw asking for an offset")
        try:
            waiting = {whole, lost}
            await asyncio.wait(waiting, timeout=self._offsets.timeout, return_when=asyncio.FIRST_COMPLETED)
            if not whole.done() and lost.done():
                raise BrokerUnavailable(f"{self._offsets!r}: the connection was lost")
            if not whole.done():
                raise BrokerUnavailable(f"{self._offsets!r}: no answer for {self._offsets.timeout:g} s")
            answer = whole.result()
            self._worked = True
            return answer
        except BaseException as error:
            await ended((whole,))
            await self._drop()
            if isinstance(error, BrokerError) or not isinstance(error, Exception):
                raise
            raise self._translated(error) from error

    async def _connected(self) -> Client:
        if self._closed:
            raise BrokerClosed("this bookmark was closed")
        if self._client is not None and not self._client.is_connection_alive():
            await self._drop()
        if self._client is None:
            self._check()
            password = await self._offsets.secret.read()
            client = self._made()
            self._client = client
            await client.start()
            offsets = self._offsets
            await client.authenticate(self._place.vhost, offsets.username, password)
        return self._client

    def _check(self) -> None:
        offsets = self._offsets
        place = self._place
        if len(place.group.encode()) > _LONGEST:
            raise BrokerRefused(f"{offsets!r}: group {place.group[:40]!r}..: at most {_LONGEST} bytes are needed")
        if offsets.vhost not in (None, place.vhost):
            raise BrokerRefused(f"{offsets!r}: the vhost of the stream is {place.vhost!r}")

    def _made(self) -> Client:
        offsets = self._offsets
        client: Client

        def closed(_: object) -> None:
            if self._client is client and self._lost is not None and not self._lost.done():
                self._lost.set_result(None)

        client = _driver().client.Client(
            offsets.host,
            offsets.port,
            ssl_context=ssl.create_default_context(cafile=offsets.ca) if offsets.tls else None,
            frame_max=_FRAME,
            heartbeat=_HEARTBEAT,
            connection_name="streamfw stream offsets",
            connection_closed_handler=closed,
        )
        client.add_stream(self._place.stream)  # otherwise no callback is called
        return cast("Client", client)

    def _translated(self, error: Exception) -> BrokerError:
        text = f"{self._offsets!r}: {type(error).__name__}: {error}".rstrip(": ")
        if self._worked:  # a secret is being changed, or a token has expired
            return BrokerUnavailable(text)
        # Wrong credentials, a missing vhost or a missing permission do not go away. A missing stream may be created.
        if getattr(error, "code", None) in _REFUSED or isinstance(error, ssl.SSLCertVerificationError):
            return BrokerRefused(text)
        return BrokerUnavailable(text)

    async def _drop(self) -> None:
        client = self._client
        self._client = None
        if client is None:
            return
        socket: Any = client._conn
        for close in (client.close, *([socket.close] if socket is not None else [])):
            try:
                await close()
            except Exception as error:  # the connection was lost, or not made yet
                log.debug("%r: closing: %r", self._offsets, error)

    async def close(self) -> None:
        self._closed = True
        await self._drop()


_REFUSED: Final = frozenset({8, 9, 11, 12, 16})
"""Error codes of the protocol: authentication, the loopback rule, the vhost, and a permission."""


def _driver() -> Any:
    try:
        import rstream.client
    except ImportError as error:
        raise BrokerRefused(f"ServerOffsets: install streamfw[rabbit-stream]: {error}") from error
    RSTREAM.require()
    return rstream
