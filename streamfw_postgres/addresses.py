"""The address of a Postgres database; see `streamfw.brokerkit.addresses`."""

from __future__ import annotations

import os
from collections.abc import Iterable
from itertools import cycle
from pathlib import Path
from typing import Final
from urllib.parse import parse_qsl, quote, unquote, urlsplit

from streamfw.brokerkit.addresses import address
from streamfw_postgres.sessions.database import EMBEDDED

__all__ = ["address_of_dsn", "database_address"]

_LOCAL: Final = frozenset({"", "/run/postgresql", "/var/run/postgresql"})


def database_address(servers: Iterable[tuple[str, int | str]], database: str) -> str:
    """Return the address of a database. A host may be the directory of a socket."""
    spelt = [("localhost" if host in _LOCAL else quote(host, safe=":[]"), port) for host, port in servers]
    return address("postgres", spelt, quote(database, safe=""))


def address_of_dsn(dsn: str) -> str:
    """Return the address of a URL. Missing parts come from its query and the environment, as for the driver."""
    rest, _, options = dsn.partition("://")[2].partition("?")
    if dsn.startswith(EMBEDDED):
        return f"{EMBEDDED}://{Path(rest).resolve()}"
    query = dict(parse_qsl(options))

    def given(name: str) -> str:
        return query.get(name) or os.environ.get(f"PG{name.upper()}", "")

    authority, _, path = rest.partition("/")
    login, _, hosts = authority.rpartition("@")
    ports = cycle((given("port") or "5432").split(","))
    servers = map(_server, unquote(hosts or given("host")).split(","), ports)
    user = unquote(login.partition(":")[0]) or given("user")
    return database_address(servers, unquote(path) or query.get("dbname") or given("database") or user)


def _server(text: str, port: str) -> tuple[str, int | str]:
    if text.startswith("["):
        parts = urlsplit(f"//{text}")
        return parts.hostname or "", parts.port or port
    host, colon, own = text.partition(":")
    return (host, own) if colon and own.isdigit() else (text, port)
