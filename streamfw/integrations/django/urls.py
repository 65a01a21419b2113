"""Turns ``django://`` and ``django://alias`` into the URL of that database in Django's settings.

Every function raises `ValueError`, which never shows a password.
"""

from __future__ import annotations

import configparser
import getpass
import os
import re
import sys
from collections.abc import Callable, Mapping
from itertools import cycle
from typing import Any, Final
from urllib.parse import parse_qsl, quote, unquote, urlencode, urlsplit

from django.core.exceptions import ImproperlyConfigured
from django.db import connections
from django.db.utils import load_backend

from streamfw.config.brokers import make_broker
from streamfw.errors import ConfigError

Database = Mapping[str, Any]
"""One entry of ``settings.DATABASES``."""

USED: Final[set[str]] = set()
"""The aliases that ``django://`` has named in this process."""

_VENDORS: Final = {
    "django.db.backends.postgresql": "postgresql",
    "django.db.backends.postgresql_psycopg2": "postgresql",
    "django.contrib.gis.db.backends.postgis": "postgresql",
    "django.db.backends.mysql": "mysql",
    "django.contrib.gis.db.backends.mysql": "mysql",
    "django.db.backends.sqlite3": "sqlite",
    "django.contrib.gis.db.backends.spatialite": "sqlite",
}
# Options that shape Django's own sessions, and say nothing about the way to the database.
_OF_POSTGRES_SESSIONS: Final = (
    *("pool", "isolation_level", "server_side_binding", "cursor_factory", "prepare_threshold", "context"),
    *("row_factory", "autocommit", "client_encoding", "fallback_application_name", "tcp_user_timeout"),
)
_OF_MYSQL_SESSIONS: Final = (
    *("pool", "isolation_level", "init_command", "sql_mode", "charset", "collation", "use_unicode", "conv"),
    *("cursorclass", "client_flag", "autocommit", "compress", "local_infile", "multi_statements", "binary_prefix"),
    *("read_timeout", "write_timeout", "max_allowed_packet", "program_name", "auth_plugin", "use_pure"),
    *("raise_on_warnings", "read_default_group"),
)
_OF_THE_PLACE: Final = (
    *("host", "hostaddr", "port", "dbname", "database", "db", "user", "unix_socket"),
    *("read_default_file", "read_default_group"),
)
_SEARCH_PATH: Final = re.compile(r"(?:-c\s*|--)search[_-]path=((?:\\.|[^\s\\])*)", re.IGNORECASE)
_MYSQL_SPELLINGS: Final = {
    "passwd": "password",
    "db": "database",
    "socket": "unix_socket",
    "ssl_ca": "ca",
    "ssl_cert": "cert",
    "ssl_key": "key",
}


def alias_of(url: str) -> str:
    """Return the alias that ``django://alias?options`` names."""
    alias = unquote(url.partition("://")[2].partition("?")[0].removesuffix("/")) or "default"
    try:
        known = list(connections)
    except ImproperlyConfigured:
        raise ValueError(
            "django:// needs Django's settings: use `python manage.py streamfw`, or set DJANGO_SETTINGS_MODULE"
        ) from None
    if alias in known:
        return alias
    if any(mark in alias for mark in ":@/"):
        raise ValueError("django:// has no login, host or path: write django:// or django://ALIAS")
    raise ValueError(f"settings.DATABASES has no {alias!r}; it has {', '.join(map(repr, known))}")


def url_of(url: str) -> str:
    """Return the URL that ``django://alias?options`` stands for. Its options override those of Django."""
    alias = alias_of(url)
    try:
        place, _, query = url_of_database(connections.settings[alias]).partition("?")
    except ValueError as error:
        raise ValueError(f"settings.DATABASES[{alias!r}] {error}") from None
    USED.add(alias)
    own = url.partition("?")[2]
    overridden = {part.partition("=")[0] for part in own.split("&")}
    kept = [part for part in query.split("&") if part.partition("=")[0] not in overridden]
    return f"{place}?{'&'.join(filter(None, [*kept, own]))}".removesuffix("?")


def vendor_of(database: Database) -> str:
    """Return Django's name for the kind of a database. An engine of another package inherits it."""
    engine = database["ENGINE"]
    try:
        return _VENDORS.get(engine) or str(load_backend(engine).DatabaseWrapper.vendor)
    except (ImproperlyConfigured, ImportError):
        raise ValueError(f"has the engine {engine!r}, which Django cannot load") from None


def url_of_database(database: Database) -> str:
    """Return the URL of a broker in this database. The error continues a sentence that begins with the database."""
    translate = _TRANSLATIONS.get(vendor_of(database))
    if translate is None:
        raise ValueError(f"has the engine {database['ENGINE']!r}; a broker needs SQLite, Postgres, MySQL or MariaDB")
    return translate(database)


def address_of_database(database: Database) -> str:
    """Return the `Broker.address` that a broker in this database has, even if it could not use all its options."""
    blank = dict.fromkeys(("ENGINE", "NAME", "USER", "PASSWORD", "HOST", "PORT"), "")
    options = {name: value for name, value in database.get("OPTIONS", {}).items() if name in _OF_THE_PLACE}
    try:
        return make_broker("", url_of_database({**blank, **database, "OPTIONS": options})).address()
    except ConfigError as error:
        raise ValueError(str(error)) from None


def in_memory(database: Database) -> bool:
    """Return whether this is a database of SQLite without a file."""
    name = str(database["NAME"])
    return vendor_of(database) == "sqlite" and (name.startswith((":memory:", "file::memory:")) or "mode=memory" in name)


def _sqlite(database: Database) -> str:
    name = str(database["NAME"] or "")
    if not name or in_memory(database):
        raise ValueError("is in memory, where no worker can reach it: give it a file as its NAME")
    if name.startswith("file:"):
        parts = urlsplit(name)
        name = unquote(parts.path)
        flags = dict(parse_qsl(parts.query))
        if flags.get("mode") == "ro" or flags.get("immutable") == "1":
            raise ValueError("is read-only, and a broker writes")
    url = f"sqlite:///{quote(os.path.abspath(name), errors='surrogateescape')}"
    timeout = database["OPTIONS"].get("timeout", 0)
    return f"{url}?busy_timeout={min(timeout, 3600)}" if timeout > 15 else url  # never below our own default


def _postgres(database: Database) -> str:
    given = {"dbname": database["NAME"], **database["OPTIONS"]}
    given |= {name.lower(): database[name] for name in ("USER", "PASSWORD", "HOST", "PORT") if database[name]}
    options = _texts(given, without=_OF_POSTGRES_SESSIONS)
    if "assume_role" in options:  # Django's sessions publish into our tables, so that role has to own them
        options["role"] = options.pop("assume_role")
    if (schema := _own_schema(options.get("options", ""))) is not None:
        options["schema"] = f"streamfw_{schema}"
    if options.get("connect_timeout") == "0":  # libpq's word for no limit
        del options["connect_timeout"]
    if "hostaddr" in options and options.get("sslmode") != "verify-full":  # then the host's name has no use
        options["host"] = options.pop("hostaddr")
    servers = ""
    if "host" in options and "/" not in options["host"]:
        hosts = options.pop("host").split(",")
        ports = cycle(options.pop("port", "").split(","))
        servers = ",".join(map(_server, hosts, ports))
    return _url("postgres", servers, options.pop("dbname", ""), options)


def _own_schema(switches: str) -> str | None:
    """Return the schema in which a search path puts Django's tables, unless that is the usual one. Sites that share a
    database in this way must not share their queues."""
    paths = _SEARCH_PATH.findall(switches)
    if not paths:
        return None
    for entry in re.sub(r"\\(.)", r"\1", paths[-1]).split(","):
        name = entry.strip()
        if not name.startswith('"'):
            name = name.lower()
        name = name.strip('"')
        if name not in ("", "$user"):
            return None if name == "public" else name
    return None


def _mysql(database: Database) -> str:
    given = {"database": database["NAME"], "user": database["USER"], "password": database["PASSWORD"]}
    given |= {"unix_socket" if str(database["HOST"]).startswith("/") else "host": database["HOST"]}
    given |= {"port": database["PORT"], **database["OPTIONS"]}
    tls = given.pop("ssl", None)
    if isinstance(tls, Mapping):
        given |= {f"ssl_{name}": value for name, value in tls.items()}
    elif tls not in (None, True, False):
        raise ValueError("has an object as OPTIONS['ssl']; a dict with the files 'ca', 'cert' and 'key' is needed")
    options = _texts(given, without=_OF_MYSQL_SESSIONS)
    if "read_default_file" in options:
        options = _option_file(options.pop("read_default_file"), given.get("read_default_group")) | options
    options = {_MYSQL_SPELLINGS.get(name, name): value for name, value in options.items()}
    if mode := _mysql_tls(options, asked=bool(tls)):
        options["ssl_mode"] = mode
    if "user" not in options:
        options["user"] = getpass.getuser()
    server = _server(options.pop("host", "localhost"), options.pop("port", ""))
    return _url("mysql", server, options.pop("database", ""), options)


def _mysql_tls(options: dict[str, str], asked: bool) -> str | None:
    """Remove the switches of mysqlclient and PyMySQL from `options`, and return the mode that they mean."""
    names = ("ssl_disabled", "ssl_verify_cert", "ssl_verify_identity", "ssl_check_hostname")
    switches = {name: options.pop(name) in ("True", "1") for name in names if name in options}
    if "ssl_mode" in options:
        return options["ssl_mode"].lower()
    if switches.get("ssl_disabled"):
        return "disabled"
    by_default = asked and "ca" in options and getattr(sys.modules.get("MySQLdb"), "__name__", "") == "pymysql"
    if switches.get("ssl_verify_identity") or switches.get("ssl_check_hostname", by_default):
        return "verify_identity"
    if "ca" in options or switches.get("ssl_verify_cert"):
        return "verify_ca"
    return "required" if asked or "cert" in options else None


def _option_file(path: str, group: str | None) -> dict[str, str]:
    """Return the login from a file such as ``my.cnf``."""
    parser = configparser.ConfigParser(allow_no_value=True, strict=False, interpolation=None, comment_prefixes="#;!")
    try:
        with open(os.path.expanduser(path), encoding="utf-8-sig") as file:
            parser.read_file(file)
    except (OSError, ValueError, configparser.Error):  # the parser's error quotes a line
        raise ValueError(f"has OPTIONS['read_default_file'] = {path!r}, which cannot be read as options") from None
    found: dict[str, str] = {}
    for section in ("client", group):
        if section is not None and parser.has_section(section):
            found |= {name.replace("-", "_"): _unquoted(value) for name, value in parser[section].items() if value}
    login = ("host", "port", "user", "password", "database", "socket", "ssl_ca", "ssl_cert", "ssl_key", "ssl_mode")
    if found.get("host", "localhost") != "localhost":
        found.pop("socket", None)
    return {name: value for name, value in found.items() if name in login}


def _unquoted(value: str) -> str:
    return value[1:-1] if value[0] == value[-1] and value[0] in "'\"" else value


def _texts(options: Mapping[str, object], without: tuple[str, ...]) -> dict[str, str]:
    return {name: str(value) for name, value in options.items() if name not in without and value not in (None, "")}


def _server(host: str, port: str) -> str:
    host = f"[{host}]" if ":" in host and not host.startswith("[") else host
    return f"{host}:{port}" if port else host


def _url(scheme: str, servers: str, database: str, options: dict[str, str]) -> str:
    login = quote(options.pop("user", ""), safe="")
    if "password" in options:
        login += f":{quote(options.pop('password'), safe='')}"
    place = f"{scheme}://{login}{'@' if login else ''}{servers}/{quote(database, safe='')}"
    if "service" in options and not database:  # asyncpg would read the slash as a name, and ignore that of the service
        place = place.removesuffix("/")
    return f"{place}?{urlencode(options, safe='/', quote_via=quote)}".removesuffix("?")


_TRANSLATIONS: Final[Mapping[str, Callable[[Database], str]]] = {
    "sqlite": _sqlite,
    "postgresql": _postgres,
    "mysql": _mysql,
}
