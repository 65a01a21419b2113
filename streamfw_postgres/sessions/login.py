"""Logs in to a server, with the password and the TLS files as they are at that moment.

Adds the parameters of libpq that asyncpg lacks: ``sslrootcert=system``, ``channel_binding`` and ``keepalives``.
"""

from __future__ import annotations

import asyncio
import configparser
import os
import socket
import ssl
from collections.abc import Mapping
from typing import Any, Final
from urllib.parse import parse_qsl

import asyncpg

from streamfw.brokerkit.keepalive import IDLE_OPTION, keep_alive
from streamfw.brokerkit.secrets import Secret, SecretUnavailable, certificate_alert
from streamfw.errors import BrokerRefused, BrokerUnavailable

from .hosts import Hosts

BINDINGS: Final = ("disable", "prefer", "require")
KEEPALIVES: Final = {
    "keepalives": (socket.SOL_SOCKET, "SO_KEEPALIVE"),
    "keepalives_idle": (socket.IPPROTO_TCP, IDLE_OPTION),
    "keepalives_interval": (socket.IPPROTO_TCP, "TCP_KEEPINTVL"),
    "keepalives_count": (socket.IPPROTO_TCP, "TCP_KEEPCNT"),
    "tcp_user_timeout": (socket.IPPROTO_TCP, "TCP_USER_TIMEOUT"),
}
_FILES: Final = ("sslrootcert", "sslcrl", "sslcert", "sslkey")
_FILE_ERRORS: Final = (FileNotFoundError, PermissionError, IsADirectoryError, NotADirectoryError, ssl.SSLError)
_VERSIONS: Final = {"ssl_min_protocol_version": "minimum_version", "ssl_max_protocol_version": "maximum_version"}


class Login:
    """Connects to the server of `url`. A `secret` replaces its password, and has `timeout` seconds to be read."""

    def __init__(self, url: str, secret: Secret | None = None, timeout: float = 10.0) -> None:
        place, _, query = url.partition("?")
        kept = [part for part in query.split("&") if part.partition("=")[0] not in ("channel_binding", *KEEPALIVES)]
        self._dsn = f"{place}?{'&'.join(kept)}"
        self._query = dict(parse_qsl(query))
        self._secret = secret
        self._timeout = timeout
        self._has_worked = False
        self.hosts = Hosts(self._dsn, timeout)

    async def connect(self, **arguments: Any) -> Any:
        """Return a connection, for these further arguments of `asyncpg.connect`. Raises `BrokerError` beside the
        errors of that function. A fault of TLS files or of channel binding is terminal only at the first login."""
        given = self.parameters()
        arguments["dsn"] = self._dsn
        arguments["timeout"] = None  # `hosts` limits the time
        if self._secret:
            # Ends before the caller's limit, so that the error can name the function.
            arguments["password"] = await self._secret.read(0.9 * self._timeout)
        try:
            connection = await _connected(given, arguments)
        except (*_FILE_ERRORS, asyncpg.ConnectionDoesNotExistError) as error:
            mistake = _file_mistake(given) if isinstance(error, _FILE_ERRORS) else None  # the error names no file
            if alert := certificate_alert(error):
                mistake = f"{alert}; check sslcert and sslkey"
            if mistake is None:
                raise
            raise (SecretUnavailable if self._has_worked else BrokerRefused)(f"Postgres: {mistake}") from error
        except BrokerRefused as error:
            if self._has_worked:
                raise BrokerUnavailable(str(error)) from error
            raise
        _keep_alive(connection, given)
        self._has_worked = True
        return connection

    def parameters(self) -> dict[str, str]:
        """Return the parameters in libpq's order: the URL overrides its service, and that overrides the environment."""
        names = ("sslmode", "channel_binding", *_FILES, *_VERSIONS)
        found = {name: value for name in names if (value := os.environ.get(f"PG{name.replace('_', '').upper()}"))}
        if service := self._query.get("service"):
            services = configparser.ConfigParser(interpolation=None)
            services.read(os.environ.get("PGSERVICEFILE") or os.path.expanduser("~/.pg_service.conf"))
            found.update(services[service] if services.has_section(service) else {})
        return found | self._query


async def _connected(given: Mapping[str, str], arguments: dict[str, Any]) -> Any:
    if given.get("sslrootcert") == "system":
        if given.get("sslmode") == "disable":
            raise BrokerRefused("Postgres: sslrootcert=system needs TLS; remove it, or sslmode=disable")
        arguments["ssl"] = await asyncio.to_thread(_trusting_the_system, given)  # it parses over 100 certificates
    binding = given.get("channel_binding", "prefer")
    if binding not in BINDINGS:
        raise BrokerRefused(f"Postgres: channel_binding={binding!r}: write one of {', '.join(BINDINGS)}")
    if binding != "require":
        return await asyncpg.connect(**arguments)
    try:
        from .channel_binding import connect_bound
    except ImportError as error:
        raise BrokerRefused(f"Postgres: channel_binding=require needs {error.name}: pip install scramp") from error
    return await connect_bound(**arguments)


def _trusting_the_system(given: Mapping[str, str]) -> ssl.SSLContext:
    """The host name is verified whatever sslmode says, because a public authority signs for any owner of a domain."""
    context = ssl.create_default_context()
    context.set_alpn_protocols(["postgresql"])
    for name in ("sslcrl", "sslcert"):
        if name in given:
            _load(context, name, given)
    for name, attribute in _VERSIONS.items():
        if name in given:
            version = ssl.TLSVersion.__members__.get(given[name].replace(".", "_"))
            if version is None:
                raise BrokerRefused(f"Postgres: {name}={given[name]!r}: write TLSv1.2 or TLSv1.3")
            setattr(context, attribute, version)
    return context


def _load(context: ssl.SSLContext, name: str, given: Mapping[str, str]) -> None:
    if name == "sslcert":
        context.load_cert_chain(given[name], given.get("sslkey"), password=lambda: given.get("sslpassword", ""))
    elif name != "sslkey":
        context.load_verify_locations(given[name])
    if name == "sslcrl":
        context.verify_flags |= ssl.VERIFY_CRL_CHECK_CHAIN


def _file_mistake(given: Mapping[str, str]) -> str | None:
    for name in reversed(_FILES):  # the key before the certificate that loads it
        path = given.get(name)
        if path is None or (name, path) == ("sslrootcert", "system"):
            continue
        try:
            with open(path, "rb"):
                _load(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), name, given)
        except ssl.SSLError:
            fit = " that fits sslkey and sslpassword" if name == "sslcert" else ""
            return f"{name}={path!r}: holds no {'revocation list' if name == 'sslcrl' else 'certificate'} in PEM{fit}"
        except OSError as error:
            return f"{name}={path!r}: cannot be read: {error.strerror}"
    return None


def _keep_alive(connection: Any, given: Mapping[str, str]) -> None:
    """Set the socket's options. 0 leaves the default, and options that the system lacks are ignored."""
    if given.get("keepalives") == "0":
        return
    keep_alive(connection._transport)
    own = connection._transport.get_extra_info("socket")
    if own is None or own.family not in (socket.AF_INET, socket.AF_INET6):
        return
    for name, (level, option) in KEEPALIVES.items():
        if (value := int(given.get(name, 0))) and hasattr(socket, option):
            try:
                own.setsockopt(level, getattr(socket, option), value)
            except OSError as error:
                connection.terminate()
                raise BrokerRefused(f"Postgres: {name}={value}: the system refuses it: {error.strerror}") from error
