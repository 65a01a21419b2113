"""Subclasses of asyncmy's connection that give releases 0.2.x the behaviour of 0.3, which `link` and `login` rely on.

`connection_type` chooses the class for the installed release. The class for an older release extends the class for the
next newer one, and mends these defects:

- Before 0.3, asyncmy sends the password in clear text to any server that asks. Without autocommit, it also overlooks
  the end of a transaction.
- Before 0.2.14, its errors have no SQLSTATE.
- Before 0.2.13, it reads from asyncio streams, does not report when they end, and goes on using them after a
  cancellation.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final

import asyncmy
from asyncmy.errors import MySQLError, OperationalError
from asyncmy.protocol import MysqlPacket

if TYPE_CHECKING:  # the stubs describe 0.3
    _Connection: Any = object
    _Packet: Any = object
else:
    _Connection = asyncmy.Connection
    _Packet = MysqlPacket


_MAX_PACKET_PAYLOAD: Final = 2**24 - 1  # the most that one packet of MySQL's protocol carries
_CLEARTEXT_PLUGINS: Final = (b"mysql_clear_password", b"dialog")
# The packets by which the plugins sha256_password and caching_sha2_password ask for the server's public key.
_PUBLIC_KEY_REQUESTS: Final = (b"\x01", b"\x02")


class _ConnectionBefore030(_Connection):  # type: ignore[misc]  # no stubs describe 0.2
    """The connection for 0.2.14 and later releases of 0.2. It protects the password, and tracks the transaction."""

    def __init__(self, *, enable_cleartext_plugin: bool, **options: Any) -> None:
        super().__init__(**options)
        # Without this flag, asyncmy encrypts the password although the connection has TLS, and the server refuses the
        # login.
        self._secure = options["ssl"] is not None
        self._allows_cleartext = enable_cleartext_plugin or bool(options["unix_socket"])
        self._text_meta_cache: dict[object, object] = {}  # 0.3 has this cache, and `Link` clears it

    def close(self) -> None:
        if self._result is not None:
            self._result.unbuffered_active = False  # or its finalizer tries to read the rest, and warns
        super().close()

    async def _process_auth(self, plugin_name: bytes, auth_packet: object) -> object:
        if plugin_name in _CLEARTEXT_PLUGINS and not self._allows_cleartext:
            raise OperationalError(2059, "the server asks for the password in clear text")
        return await super()._process_auth(plugin_name, auth_packet)

    def write_packet(self, payload: bytes) -> None:
        """Send a payload, in several packets if it is too long for one.

        During a login without TLS, refuse to ask for the server's public key, because nothing proves who sends that
        key.
        """
        if not self.connected and not self._secure and payload in _PUBLIC_KEY_REQUESTS:
            raise OperationalError(2061, "the server's public key cannot be verified")
        if len(payload) <= _MAX_PACKET_PAYLOAD:  # also the parts into which asyncmy has divided a statement
            super().write_packet(payload)
            return
        for start in range(0, len(payload) + 1, _MAX_PACKET_PAYLOAD):  # a shorter packet ends it, which may be empty
            super().write_packet(payload[start : start + _MAX_PACKET_PAYLOAD])

    async def _read_query_result(self, unbuffered: bool = False) -> None:
        try:
            await super()._read_query_result(unbuffered)
        except asyncio.CancelledError:
            self.close()  # the next statement would get this one's result
            raise
        # A result without rows carries the server's status flags, which say whether a transaction is open.
        if self._result.description is None:
            self.server_status = self._result.server_status


class _SqlstatePacket(_Packet):  # type: ignore[misc]  # no stubs describe 0.2
    """A packet that adds the SQLSTATE to the error that it raises."""

    def raise_for_error(self) -> None:
        try:
            super().raise_for_error()
        except MySQLError as error:
            # An error packet has 0xff, two bytes of number, "#" and the SQLSTATE.
            if (data := self.get_all_data())[3:4] == b"#":
                vars(error)["sqlstate"] = data[4:9].decode("latin-1")
            raise


class _ConnectionBefore0214(_ConnectionBefore030):
    """The connection for 0.2.13. It also gives errors their SQLSTATE."""

    def read_packet(self, packet_type: type = _SqlstatePacket) -> Awaitable[object]:
        packet: Awaitable[object] = super().read_packet(packet_type)
        return packet


class _StreamProtocol:
    """Gives a stream reader the attributes that `link` reads from the protocol object of later releases."""

    def __init__(self, reader: Any) -> None:
        self._reader = reader
        self._closed_waiter = asyncio.get_running_loop().create_future()
        reader.feed_eof = self._signal_close_after(reader.feed_eof)
        reader.set_exception = self._signal_close_after(reader.set_exception)

    def _signal_close_after(self, method: Callable[..., None]) -> Callable[..., None]:
        """Wrap a method of the reader, so that calling it also completes `_closed_waiter`."""

        def wrapper(*error: BaseException) -> None:
            method(*error)
            if not self._closed_waiter.done():
                self._closed_waiter.set_result(None)

        return wrapper

    @property
    def _read_waiter(self) -> object:
        return self._reader._waiter


class _ConnectionBefore0213(_ConnectionBefore0214):
    """The connection for releases that read from streams. It also supplies the protocol and the transport."""

    _transport: Any = None

    async def connect(self) -> None:
        await super().connect()
        self._proto = _StreamProtocol(self._reader)
        self._transport = self._writer.transport

    def close(self) -> None:
        super().close()
        self._connected = False
        self._transport = None

    @property
    def _stream_broken(self) -> bool:
        return self._transport is None or self._transport.is_closing() or self._proto._closed_waiter.done()


def has_stream_ended(driver: Any) -> bool:
    """Return whether a connection of asyncmy 0.2 has noticed that its socket is closed.

    This function is for the connections of an ORM, which are not instances of the classes above.
    """
    if hasattr(driver, "_stream_broken"):
        return bool(driver._stream_broken)
    return driver._writer is None or driver._writer.is_closing() or bool(driver._reader.at_eof())


def connection_type(version: str) -> type[Any]:
    """Return the class of connections for a release of asyncmy."""
    release = tuple(map(int, re.findall(r"\d+", version)[:3]))
    for fixed_in, cls in (
        ((0, 2, 13), _ConnectionBefore0213),
        ((0, 2, 14), _ConnectionBefore0214),
        ((0, 3), _ConnectionBefore030),
    ):
        if (0, 2) <= release < fixed_in:  # without its package metadata, a recent release reports 0.0.0
            return cls
    return asyncmy.Connection
