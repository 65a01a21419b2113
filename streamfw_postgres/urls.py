"""Turns the URLs of providers, libpq and SQLAlchemy into the one form that `Login` reads.

Every function raises `ValueError`, which never shows what may be a password.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from typing import Final, NamedTuple
from urllib.parse import quote, unquote

from streamfw.brokerkit.option_errors import near, refuse
from streamfw.brokerkit.spelling import clean_url
from streamfw_postgres.sessions.database import EMBEDDED
from streamfw_postgres.sessions.login import BINDINGS, KEEPALIVES

DRIVERS: Final = ("asyncpg", "psycopg", "psycopg2", "psycopg_async", "psycopg2cffi", "pg8000")
"""SQLAlchemy's suffixes of the scheme."""

_CHOICES: Final = {
    "sslmode": ("disable", "allow", "prefer", "require", "verify-ca", "verify-full"),
    "channel_binding": BINDINGS,
    "target_session_attrs": ("any", "primary", "standby", "prefer-standby", "read-write", "read-only"),
}
# Parameters of libpq that asyncpg lacks, with the values that allow what it does anyway.
_IMPLIED: Final = {
    "gssencmode": ("disable", "prefer"),
    "sslsni": ("1",),
    "sslcompression": ("0",),
    "load_balance_hosts": ("disable",),
    "client_encoding": ("utf8", "utf-8"),
}
_KNOWN: Final = (
    *("host", "port", "dbname", "database", "user", "password", "passfile", "service", "servicefile"),
    *("ssl", "sslcert", "sslkey", "sslrootcert", "sslcrl", "sslpassword", "sslnegotiation"),
    *("ssl_min_protocol_version", "ssl_max_protocol_version", "krbsrvname", "gsslib"),
    *("application_name", "options", "search_path", "timezone", "role"),
    *_CHOICES,
    *_IMPLIED,
    *KEEPALIVES,
)
# Parameters for the pools and caches of Prisma and SQLAlchemy, and the label in Supabase's URLs.
_FOREIGN: Final = ("pgbouncer", "supa", "prepared_statement_cache_size", "statement_cache_size")
_SSL: Final = {"true": "require", "1": "require", "false": "disable", "0": "disable"}  # libpq reads "true" like this
_HOST: Final = re.compile(r"(?:\[[\w:.%-]+\]|[\w.%~+-]*)(?::([0-9]{0,5}))?")
_MALFORMED: Final = (
    "url: malformed; host:port is needed, and special characters in user, password and database are percent-encoded "
    "('/' is %2F, '?' is %3F, '#' is %23, '@' is %40)"
)


class _Url(NamedTuple):
    """`address`: all before the "?", as `Login` reads it. `of_sqlalchemy`: the scheme has named a driver."""

    address: str
    query: str
    of_sqlalchemy: bool


def split_url(url: str, options: Collection[str] = (), *, settings: bool = False) -> tuple[str, str]:
    """Return the URL for `Login`, and a query with the parameters that are among the caller's own `options`.

    `settings`: unknown parameters are settings of the server, as for asyncpg.
    """
    address, query, of_sqlalchemy = _parsed(url)
    parts = [part.partition("=") for part in query.split("&") if part]
    parts = _translated(parts, of_sqlalchemy, "pool_mode" in options)
    passed = [name for name, equals, value in parts if settings and equals and "@" not in value]
    _refuse_unknown(parts, (*options, *_KNOWN, *passed))
    given = {name: value for name, _, value in parts if name in _KNOWN or name not in options}
    kept = "&".join(f"{name}={value}" for name, value in _parameters(given).items())
    own = "&".join("".join(part) for part in parts if part[0] not in given)
    return f"{address}{'?' if kept else ''}{kept}", own


def _parsed(url: str) -> _Url:
    """Check the scheme and the address, and split the query off."""
    scheme, colon, rest = clean_url(url).partition("://")
    if scheme != EMBEDDED and "password=" not in rest and "/" in rest:
        rest = re.sub(r"#[\w .-]*$", "", rest)  # a label, which the driver ignores too
    place, _, query = rest.partition("?")
    if of_sqlalchemy := scheme.partition("+")[2] in DRIVERS:
        scheme = scheme.partition("+")[0]
    if not colon or scheme not in ("postgres", "postgresql", EMBEDDED) or (scheme == EMBEDDED and not place):
        raise ValueError("url: postgres://user:password@host:port/database or postgres+embedded://PATH is needed")
    if scheme != EMBEDDED:
        if "#" in rest:  # the driver would drop all that follows, sslmode too
            raise ValueError(_MALFORMED)
        place = _place(place)
    return _Url(f"{scheme}://{place}", query, of_sqlalchemy)


def with_tls_of(url: str, other: str) -> str:
    """Return `url` with the TLS parameters of `other`, unless it has any itself. Both come from `split_url`."""
    own, others = (re.findall(r"[?&]((?:ssl\w+|channel_binding)=[^&]*)", one) for one in (url, other))
    return url if own or not others else f"{url}{'&' if '?' in url else '?'}{'&'.join(others)}"


def _translated(parts: list[tuple[str, str, str]], of_sqlalchemy: bool, pools: bool) -> list[tuple[str, str, str]]:
    """Replace the parameters of other clients. `pools`: the caller has the option ``pool_mode``."""
    kept = [part for part in parts if not (part[0] in _FOREIGN and re.fullmatch(r"[\w.-]+", part[2]))]
    if pools and ("pgbouncer", "=", "true") in parts and all(name != "pool_mode" for name, _, _ in parts):
        kept.insert(0, ("pool_mode", "=", "transaction"))
    if of_sqlalchemy:  # it repeats the parameter for each server, and asyncpg would use only the last
        hosts = ",".join(value for name, _, value in parts if name == "host")
        kept = [(name, equals, hosts if name == "host" else value) for name, equals, value in kept]
    return kept


def _place(text: str) -> str:
    """Return login, hosts and database. The hosts follow the last "@", whereas asyncpg would split at the first."""
    authority, slash, database = text.partition("/")
    login, at, servers = authority.rpartition("@")
    hosts = [host.strip() for host in servers.split(",")]
    for host in hosts if servers else ():
        match = _HOST.fullmatch(host)
        if not host or match is None or not 0 < int(match[1] or 5432) < 65_536:
            raise ValueError(_MALFORMED)
    is_name = at and (":" in servers or not re.search("[:/]", database))
    if "@" in database and ":" in authority and not is_name:  # the "/" may be in a password
        raise ValueError(_MALFORMED)
    if re.search(r"[ &;]\w+=", database):
        raise ValueError("url: its parameters begin with '?' and are joined by '&'")
    return f"{quote(login, safe='%:')}{at}{','.join(hosts)}{slash}{database}"


def _refuse_unknown(parts: list[tuple[str, str, str]], known: Collection[str]) -> None:
    unknown = [name for name, equals, _ in parts if name not in known and not (equals and "." in name)]
    if any("@" in name or (unknown and "@" in value) for name, _, value in parts):  # the "?" may be in a password
        raise ValueError(_MALFORMED)
    if unknown and any(name.endswith("password") and name in known for name, _, _ in parts[:-1]):
        raise ValueError("url: has an unknown option, or an '&' in its password, which is written %26")
    refuse(
        f"unknown option {name!r}{near(name, known)}; settings of the server are written as options=-c%20name%3Dvalue"
        for name in unknown
    )


def _parameters(given: dict[str, str]) -> dict[str, str]:
    for name in given.keys() & {"ssl", *_CHOICES, *_IMPLIED, *KEEPALIVES}:
        given[name] = unquote(given[name]).strip().lower().replace("_", "-")
    given = {name: value for name, value in given.items() if value}
    if ssl := given.pop("ssl", None):
        mode = _SSL.get(ssl, ssl)
        if given.setdefault("sslmode", mode) != mode and not (mode == "require" and "verify" in given["sslmode"]):
            raise ValueError("url: ssl= and sslmode= contradict each other; keep sslmode=")
    refuse(_mistakes(given))
    return {name: value for name, value in given.items() if name not in _IMPLIED}


def _mistakes(given: Mapping[str, str]) -> Iterator[str]:
    for name, value in given.items():
        shown = f"{name}={re.split('[ ?;]', value)[0]!r}"
        choices = _CHOICES.get(name) or _IMPLIED.get(name)
        if (choices or name in KEEPALIVES) and "=" in value:
            yield f"{shown}: the next parameter must follow after '&'"
        elif choices and value not in choices:
            yield f"{shown}: {'only this is supported:' if name in _IMPLIED else 'write one of'} {', '.join(choices)}"
        elif name in KEEPALIVES and not re.fullmatch("[0-9]{1,9}", value):
            yield f"{shown}: a whole number is needed"
