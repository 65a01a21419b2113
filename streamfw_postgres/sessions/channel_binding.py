"""``channel_binding=require``: a login by SCRAM-SHA-256-PLUS, which asyncpg lacks.

The proof of the password covers the server's certificate, so it is useless to a party that ends TLS in between.
asyncpg parses the URL, starts TLS and sends the startup message. `_Binding` answers the authentication requests with
scramp, and hands the transport to asyncpg only after the server has proved that it knows the password too. Any other
request, including an early "authentication ok", ends the connection (PostgreSQL manual, "SASL Authentication").

This uses private functions of asyncpg, whose version is capped for that reason.
"""

from __future__ import annotations

import asyncio
import struct
from typing import Any, Final, cast

import asyncpg
import scramp  # type: ignore[import-untyped, unused-ignore]

from streamfw.errors import BrokerRefused
from streamfw_postgres.private import CHANNEL_BINDING

from .hosts import parsed

_private: Final[Any] = asyncpg
_MECHANISM: Final = b"SCRAM-SHA-256-PLUS"
_SASL = 10
_CONTINUE = 11
_FINAL = 12
_LONGEST: Final = 65_536  # bytes of a message before the login


async def connect_bound(
    connection_class: type[asyncpg.Connection] = asyncpg.Connection, **arguments: object
) -> asyncpg.Connection:
    """Like `asyncpg.connect` for one host, without a time limit. Raises `BrokerRefused` if the login is not bound."""
    CHANNEL_BINDING.require()
    (address,), parameters, config = parsed(**arguments)
    connection = await _connect(connection_class, address, parameters, config)
    try:
        if not await _private.connect_utils._can_use_connection(connection, parameters.target_session_attrs):
            raise asyncpg.TargetServerAttributeNotMatched("the server does not match target_session_attrs")
    except BaseException:
        connection.terminate()
        raise
    return connection


async def _connect(
    kind: type[asyncpg.Connection], address: str | tuple[str, int], parameters: Any, config: Any
) -> asyncpg.Connection:
    if isinstance(address, str) or not parameters.ssl:
        raise _refused("it needs TLS, which a Unix socket and sslmode=disable do not have")
    if not parameters.password:
        raise _refused("it needs a password")
    loop = asyncio.get_running_loop()
    ready: asyncio.Future[object] = loop.create_future()
    driver = _private.protocol.Protocol(address, ready, parameters, asyncpg.Record, loop)
    binding = _Binding(driver, parameters.password, ready)
    try:
        if parameters.ssl_negotiation == "direct":
            transport, _ = await loop.create_connection(lambda: binding, *address, ssl=parameters.ssl)
        else:
            start = _private.connect_utils._create_ssl_connection
            transport, _ = await start(lambda: binding, *address, loop=loop, ssl_context=parameters.ssl)
        try:
            await ready
        except BaseException:
            transport.abort()
            raise
    finally:
        ready.cancel()
    connection = kind(driver, transport, loop, address, config, parameters)
    driver.set_connection(connection)
    return connection


class _Binding(asyncio.Protocol):
    """Stands between the transport and asyncpg's protocol during the login. A failure is set on `ready`."""

    def __init__(self, driver: asyncio.Protocol, password: str, ready: asyncio.Future[object]) -> None:
        self._driver = driver
        self._password = password
        self._ready = ready
        self._expected = _SASL
        self._data = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._driver.connection_made(transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._driver.connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        self._data += data
        try:
            while self._expected <= _FINAL and not self._ready.done() and (message := self._next()):
                self._answer(message)
        except (scramp.ScramException, ValueError) as error:
            self._ready.set_exception(_refused(str(error)))
        if self._expected > _FINAL:
            self._transport.set_protocol(self._driver)
            data = self._data
            self._data = b""
            self._driver.data_received(data)

    def _next(self) -> bytes:
        """Take a message from the buffer, if it is complete."""
        end = 1 + int.from_bytes(self._data[1:5])
        if end > _LONGEST:
            raise ValueError("the server's answer is too long")
        if len(self._data) < max(5, end):
            return b""
        message = self._data[:end]
        self._data = self._data[end:]
        return message

    def _answer(self, message: bytes) -> None:
        if message[:1] == b"E":
            fields = {chr(one[0]): one[1:].decode(errors="replace") for one in message[5:].split(b"\0") if one}
            self._ready.set_exception(asyncpg.PostgresError.new(fields))
            return
        step = int.from_bytes(message[5:9])
        content = message[9:]
        if message[:1] != b"R" or step != self._expected or (step == _SASL and _MECHANISM not in content.split(b"\0")):
            raise ValueError(
                "the server does not offer SCRAM-SHA-256-PLUS for this login; use scram-sha-256 in pg_hba.conf, or "
                "replace the parameter with sslmode=verify-full"
            )
        if step == _SASL:
            channel = ("tls-server-end-point", self._transport.get_extra_info("ssl_object"))
            if hasattr(scramp, "make_channel_binding"):  # before 1.5, the client takes only the certificate's hash
                channel = scramp.make_channel_binding(*channel)
            # The server takes the user from the startup message.
            self._scram = scramp.ScramClient([_MECHANISM.decode()], "*", self._password, channel_binding=channel)
            first = self._scram.get_client_first().encode()
            self._send(_MECHANISM + b"\0" + struct.pack("!i", len(first)) + first)
        elif step == _CONTINUE:
            self._scram.set_server_first(content.decode())
            self._send(self._scram.get_client_final().encode())
        else:
            self._scram.set_server_final(content.decode())
        self._expected += 1

    def _send(self, content: bytes) -> None:
        self._transport.write(b"p" + struct.pack("!i", len(content) + 4) + content)


def _refused(why: str) -> BrokerRefused:
    return BrokerRefused(f"Postgres: channel_binding=require: {why}")
