"""Opens a connection to a server or a sentinel, and logs in."""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import Callable
from typing import TypeAlias

import hiredis

from streamfw.brokerkit.keepalive import keep_alive
from streamfw.brokerkit.refreshing import keep_fresh
from streamfw.brokerkit.secrets import current_tls
from streamfw.brokerkit.trouble import Trouble
from streamfw.contracts.supervisor import Supervisor
from streamfw.errors import BrokerError

from .errors import OTHER_HOST, login_failure
from .settings import Settings
from .wire import Socket, pack

Place: TypeAlias = tuple[str, int]
"""A host and its port, or the path of a Unix socket and 0."""


def shown(place: Place) -> str:
    """Return a place as errors name it."""
    return f"{place[0]}:{place[1]}" if place[1] else place[0]


async def log_in(
    s: Settings,
    place: Place,
    timeout: float,
    owner: Supervisor,
    opened: Callable[[Socket], object] = lambda _: None,
    *,
    sentinel: bool = False,
) -> Socket:
    """Return a new connection, with the current password and certificates. `opened` gets it before the login. A task
    of `owner` sends it each new password. Raises `BrokerError`."""
    login = _Login(s, place, sentinel)
    password = await login.secret.read(s.connect_timeout) if login.secret else ""
    tls = None
    if s.sentinel_tls if sentinel else s.tls:
        tls = current_tls(s.ca, s.cert, s.key, verify=s.ssl_cert_reqs != "none", check_hostname=s.ssl_check_hostname)
    loop = asyncio.get_running_loop()
    socket = None
    failure: BrokerError
    try:
        async with asyncio.timeout(timeout):
            if place[1]:
                transport, socket = await _connect(place, tls, _certified_names(s, place))
                if s.socket_keepalive:
                    keep_alive(transport)
            else:
                _, socket = await loop.create_unix_connection(Socket, place[0])
            opened(socket)
            if password or login.username:  # a user may have no password
                await socket.ask(login.auth(password), timeout)
            if s.db and not sentinel:
                await socket.ask(pack(("SELECT", s.db)), timeout)
            # Every user may send HELLO. PING would fail while the server cannot write to its disk.
            hello = await socket.ask(pack(("HELLO", 2)), timeout)
        socket.facts = dict(zip(hello[::2], hello[1::2], strict=True))
        login.keep_renewing(socket, password, owner)
        return socket
    except (hiredis.ReplyError, OSError, UnicodeError) as error:
        failure = login.failure(error, password)
    finally:
        if socket is not None and not socket.facts:
            socket.drop()
    raise failure  # without a context, which may quote the password


def _certified_names(s: Settings, place: Place) -> list[str]:
    """Return the names of which a server's certificate needs one. A cluster or a sentinel may announce an IP address
    for a server whose certificate has only the name in the URL."""
    if place in s.hosts:
        return [place[0]]
    return list(dict.fromkeys(host for host, _ in (place, *s.hosts)))


async def _connect(place: Place, tls: ssl.SSLContext | None, names: list[str]) -> tuple[asyncio.Transport, Socket]:
    """Open a TCP connection. A handshake of TLS can check only one of the `names`."""
    loop = asyncio.get_running_loop()
    mismatches = []
    for name in names:
        try:
            return await loop.create_connection(Socket, *place, ssl=tls, server_hostname=name if tls else None)
        except ssl.SSLCertVerificationError as error:
            if error.verify_code not in OTHER_HOST:
                raise
            mismatches.append(error)
    raise mismatches[0]


class _Login:
    """The user at one server or sentinel."""

    def __init__(self, s: Settings, place: Place, sentinel: bool) -> None:
        self.secret = s.sentinel_password if sentinel else s.password
        self.username = s.sentinel_username if sentinel else s.username
        self._server = f"{'the sentinel' if sentinel else 'Redis'} at {shown(place)}"
        self._option_prefix = "sentinel_" if sentinel else ""
        self._settings = s

    def auth(self, password: str) -> bytes:
        return pack(("AUTH", self.username, password) if self.username else ("AUTH", password))

    def failure(self, error: Exception, password: str) -> BrokerError:
        return login_failure(error, self._server, password, self._option_prefix)

    def keep_renewing(self, socket: Socket, sent: str, owner: Supervisor) -> None:
        """See `keep_fresh`. A server that refuses the new password keeps the earlier login."""

        async def send(password: str) -> None:
            try:
                await socket.log_in_again(self.auth(password), self._settings.command_timeout)
            except hiredis.ReplyError as error:
                raise self.failure(error, password) from None

        if self.secret and self.secret.changes and socket.broken is None:
            trouble = Trouble(logging.getLogger("streamfw.redis"), f"renewing the secret for {self._server}")
            socket.renewal = keep_fresh(owner, self.secret, sent, self._settings.password_refresh, send, trouble)
