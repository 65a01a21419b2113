"""The address of a Postgres database; see `streamfw.util.addresses`."""

from __future__ import annotations

import os
from collections.abc import Iterable
from itertools import cycle
from pathlib import Path
from typing import Final
from urllib.parse import parse_qsl, quote, unquote, urlsplit

from streamfw.util.addresses import address
from streamfw_postgres.sessions.database import EMBEDDED

_LOCAL: Final = frozenset({"", "/run/postgresql", "/var/run/postgresql"})


def database_address(servers: Iterable[tuple[str, int | str]], database: str) -> str:
    """Return the address of a database. A host may be the directory of a socket."""
    spelt = [("localhost" if host in _LOCAL else quote(host, safe=":[]"), port) for host, port in servers]
    return address("postgres", spelt, quote(database, safe=""))


def address_of_dsn(dsn: str) -> str:
    """Return the address of a URL. Missing parts come from its query and the environment, as for the driver."""
    rest = dsn.partition("://")[2].partition("?")[0]
    if dsn.startswith(EMBEDDED):
        return f"{EMBEDDED}://{Path(rest).resolve()}"
    authority, _, path = rest.partition("/")
    user = unquote(authority.rpartition("@")[0].partition(":")[0]) or _given(dsn, "user")
    database = unquote(path) or _query(dsn).get("dbname") or _given(dsn, "database") or user
    return database_address(servers_of_dsn(dsn), database)


def servers_of_dsn(dsn: str) -> list[tuple[str, int | str]]:
    """Return the hosts of a URL with their ports. An embedded server has none."""
    if dsn.startswith(EMBEDDED):
        return []
    hosts = dsn.partition("://")[2].partition("?")[0].partition("/")[0].rpartition("@")[2]
    ports = cycle((_given(dsn, "port") or "5432").split(","))
    return list(map(_server, unquote(hosts or _given(dsn, "host")).split(","), ports))


def _query(dsn: str) -> dict[str, str]:
    return dict(parse_qsl(dsn.partition("?")[2]))


def _given(dsn: str, name: str) -> str:
    return _query(dsn).get(name) or os.environ.get(f"PG{name.upper()}", "")


def _server(text: str, port: str) -> tuple[str, int | str]:
    if text.startswith("["):
        parts = urlsplit(f"//{text}")
        return parts.hostname or "", parts.port or port
    host, colon, own = text.partition(":")
    return (host, own) if colon and own.isdigit() else (text, port)
