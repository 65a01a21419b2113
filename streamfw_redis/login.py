"""Opens a connection to a server or a sentinel, and logs in."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TypeAlias

import hiredis

from streamfw.brokerkit.keepalive import keep_alive
from streamfw.brokerkit.secrets import Secret, current_tls
from streamfw.errors import BrokerError

from .errors import login_failure
from .settings import Settings
from .wire import Socket, pack

__all__ = ["Place", "log_in", "shown"]

Place: TypeAlias = tuple[str, int]
"""A host and its port, or the path of a Unix socket and 0."""


def shown(place: Place) -> str:
    """Return a place as errors name it."""
    return f"{place[0]}:{place[1]}" if place[1] else place[0]


async def log_in(
    s: Settings, place: Place, timeout: float, opened: Callable[[Socket], object], *, sentinel: bool = False
) -> Socket:
    """Return a new connection, with the current password and certificates. `opened` gets it before the login. Raises
    `BrokerError`."""
    secret: Secret | None = s.sentinel_password if sentinel else s.password
    username = s.sentinel_username if sentinel else s.username
    password = await secret.read(s.connect_timeout) if secret else ""
    tls = None
    if s.sentinel_tls if sentinel else s.tls:
        tls = current_tls(s.ca, s.cert, s.key, verify=s.ssl_cert_reqs != "none", check_hostname=s.ssl_check_hostname)
    loop, socket = asyncio.get_running_loop(), None
    failure: BrokerError
    try:
        async with asyncio.timeout(timeout):
            if place[1]:
                transport, socket = await loop.create_connection(Socket, *place, ssl=tls)
                if s.socket_keepalive:
                    keep_alive(transport)
            else:
                _, socket = await loop.create_unix_connection(Socket, place[0])
            opened(socket)
            if password or username:  # a user may have no password
                await socket.ask(pack(("AUTH", username, password) if username else ("AUTH", password)), timeout)
            if s.db and not sentinel:
                await socket.ask(pack(("SELECT", s.db)), timeout)
            # Every user may send HELLO. PING would fail while the server cannot write to its disk.
            hello = await socket.ask(pack(("HELLO", 2)), timeout)
        socket.facts = dict(zip(hello[::2], hello[1::2], strict=True))
        return socket
    except (hiredis.ReplyError, OSError, UnicodeError) as error:
        server = f"{'the sentinel' if sentinel else 'Redis'} at {shown(place)}"
        failure = login_failure(error, server, password, "sentinel_" if sentinel else "")
    finally:
        if socket is not None and not socket.facts:
            socket.drop()
    raise failure  # without a context, which may quote the password
