"""Reads the configuration. Arguments override the environment, the environment overrides ``streamfw.toml``, and the
file overrides the defaults.

    name = "shop"                          STREAMFW_NAME=shop
    store = "default"                      STREAMFW_STORE=default
    drain_timeout = 30.0                   STREAMFW_DRAIN_TIMEOUT=30

    [brokers.default]
    url = "postgres://localhost/shop"      STREAMFW_BROKERS__DEFAULT__URL=postgres://localhost/shop
    pool_size = 20                         STREAMFW_BROKERS__DEFAULT__POOL_SIZE=20

    [subscribers.ship]                     the function's name
    workers = 8                            STREAMFW_SUBSCRIBERS__SHIP__WORKERS=8

``STREAMFW_CONFIG`` names another file. Every wrong key or value is a `ConfigError` with its path and the variable that
set it.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any, Final

import msgspec

from streamfw.brokerkit.spelling import unwrapped
from streamfw.errors import ConfigError
from streamfw.util.conversions import exact_text

from .brokers import is_secret, options_for
from .conversion import converted
from .settings import BrokerTable, Settings, SubscriberSettings
from .toml_files import read_toml

PREFIX: Final = "STREAMFW_"
CONFIG: Final = "STREAMFW_CONFIG"
_OF_KUBERNETES: Final = re.compile(
    r"STREAMFW_(?P<service>\w+?_)??(SERVICE_(HOST|PORT(_\w+)?)|PORT(_\d+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?)?)"
)
"""Variables that Kubernetes sets in every pod for a service named ``streamfw``, or such as ``streamfw-dashboard``."""


_URL_ELSEWHERE: Final = frozenset({"uri", "dsn", "urls", "ulr", "address", "host", "hosts", "server", "servers"})
"""Names that other libraries have for the URL of a broker."""

_IDENTITIES: Final = ("name", "group", "schema")
"""Options that messages are stored under. Cleaning one would move a running service away from its messages."""

_defaults: dict[str, Any] = {}
_defaults_origin = ""


def use_defaults(tree: Mapping[str, Any], origin: str) -> None:
    """Use these settings in this process, below the file and the environment. The keys are those of ``streamfw.toml``.
    Raises `ConfigError` if `tree`, which `origin` names, is not a mapping."""
    global _defaults, _defaults_origin
    if not isinstance(tree, Mapping):
        raise ConfigError(origin, f"is a dict with the keys of streamfw.toml, not {type(tree).__name__}")
    _defaults = dict(tree)
    _defaults_origin = origin


def _merged(below: Mapping[str, Any], above: Mapping[str, Any]) -> dict[str, Any]:
    """Return both, with tables merged. A value in `above` wins."""
    tree = {name: _merged(value, {}) if isinstance(value, Mapping) else value for name, value in below.items()}
    for name, value in above.items():
        old = tree.get(name)
        tree[name] = _merged(old, value) if isinstance(old, Mapping) and isinstance(value, Mapping) else value
    return tree


def load(path: str | Path | None = None, environ: Mapping[str, str] | None = None) -> Settings:
    """Read the file (default ``streamfw.toml`` in the working directory, if it exists) and the environment.

    Raises a `ConfigError` for the first mistake.
    """
    settings, errors = read(path, environ)
    errors += [_no_url(name) for name, table in settings.brokers.items() if not table.get("url")]
    if errors:
        raise errors[0]
    return settings


def read(
    path: str | Path | None = None, environ: Mapping[str, str] | None = None
) -> tuple[Settings, list[ConfigError]]:
    """Like `load`, but return all mistakes, and the settings without them. A broker may lack its URL, because an
    argument may provide it."""
    environ = os.environ if environ is None else environ
    named = path if path is not None else unwrapped(environ.get(CONFIG, "")) or None
    reading = _Reading()
    file = Path(exact_text(named) or "streamfw.toml")
    with reading.collecting():
        in_file = read_toml(file, required=named is not None)
        reading.tree = _merged(_defaults, in_file)
        reading.origins = dict.fromkeys(_with_url(_defaults), _defaults_origin)
        reading.origins |= dict.fromkeys(_with_url(in_file), str(file))
    _forget_other_kinds(reading.tree, environ)
    for key, value in sorted(environ.items()):
        found = _OF_KUBERNETES.fullmatch(key)
        if found and (not found["service"] or f"{PREFIX}{found['service']}SERVICE_HOST" in environ):
            continue
        if key.startswith(PREFIX) and key != CONFIG:
            with reading.collecting():
                reading.put(key, value)
    return reading.settings(), reading.errors


def read_options(
    path: Path, kinds: Mapping[str, Any], brokers: Iterable[str], environ: Mapping[str, str]
) -> tuple[dict[str, Any], list[ConfigError]]:
    """Read another file by the same rules, and return its valid options and its mistakes.

    A Struct in `kinds` is a table. Each of `brokers` is a URL, or a table with one, and is returned as a table. All
    variables in `environ` override the file. Raises `ConfigError` if it is unreadable.
    """
    reading = _Reading()
    options = {}
    tree = read_toml(path, required=True)
    reading.tree = tree
    urls = {f"{PREFIX}{name.upper()}": name for name in brokers}
    for name in urls.values():
        tree[name] = tree[name] if isinstance(tree.get(name), dict) else {"url": tree.get(name)}
    for variable, value in sorted(environ.items()):
        with reading.collecting():
            reading.put(f"{variable}__URL" if variable in urls else variable, value)
    for variable, name in urls.items():
        options[name] = tree.pop(name)
        if not isinstance(options[name].get("url"), str):
            reading.wrong(name, f'the URL is missing: write {name} = "..", or set {variable}')
    for name, kind in kinds.items():
        if isinstance(tree.get(name), dict) and hasattr(kind, "__struct_fields__"):
            tree[name] = reading.converted(f"{name}.", tree[name], _fields(kind), _fields(kind))
    return options | reading.converted("", tree, kinds, [*kinds, *options]), reading.errors


def _with_url(tree: Mapping[str, Any]) -> list[str]:
    """Return the names of the brokers that have a URL in `tree`."""
    brokers: Any = tree.get("brokers")
    tables: Mapping[str, Any] = brokers if isinstance(brokers, Mapping) else {}
    return [name for name, table in tables.items() if isinstance(table, Mapping) and "url" in table]


def _forget_other_kinds(tree: dict[str, Any], environ: Mapping[str, str]) -> None:
    """Drop the file's options of a broker if the environment names another kind of broker."""
    brokers: Any = tree.get("brokers")
    for name, table in list(brokers.items()) if isinstance(brokers, dict) else ():
        url = environ.get(f"{PREFIX}BROKERS__{name.upper()}__URL")
        if url is not None and isinstance(table, dict):
            brokers[name] = {"url": url, **options_for(url, table)}


def _from_environment(variable: str, option: str, value: str) -> str:
    """Return a value without the quotes, spaces and carriage return that a file of variables may leave in it."""
    if is_secret(option):  # quotes and spaces may belong to it
        return value.rstrip("\r\n")
    if option in _IDENTITIES and value != unwrapped(value):
        raise ConfigError(
            variable,
            f"{value!r} has quotes, spaces or a line end around it, and is another {option} than {unwrapped(value)!r}; "
            "remove them, or write it into streamfw.toml if messages are stored under it already",
        )
    return unwrapped(value)


class _Reading:
    """The file and the environment as one tree, with the variables that set each value, and the mistakes."""

    def __init__(self) -> None:
        self.tree: dict[str, Any] = {}
        self.variables: dict[str, str] = {}  # path to the variable that set it
        self.origins: dict[str, str] = {}  # name of a broker to the file that has its URL
        self.errors: list[ConfigError] = []

    @contextmanager
    def collecting(self) -> Iterator[None]:
        try:
            yield
        except ConfigError as error:
            self.errors.append(error)

    def wrong(self, path: str, message: str) -> None:
        below = (name for at, name in self.variables.items() if at.startswith(f"{path}."))
        variable = self.variables.get(path) or next(below, None)
        self.errors.append(ConfigError(path, f"{message} (set by {variable})" if variable else message))

    def put(self, variable: str, value: str) -> None:
        parts = variable[len(PREFIX) :].lower().split("__")
        *parents, last = parts
        if not all(parts):
            raise ConfigError(variable, "an empty name between underscores")
        tree = self.tree
        for parent in parents:
            below = tree.setdefault(parent, {})
            if not isinstance(below, dict):
                raise ConfigError(variable, f"{parent!r} has a value already, so it is not a table")
            tree = below
        if isinstance(tree.get(last), dict):
            raise ConfigError(variable, f"{'.'.join(parts)} is a table; name what is in it: {variable}__...")
        tree[last] = _from_environment(variable, last, value)
        self.variables[".".join(parts)] = variable

    def settings(self) -> Settings:
        kinds = _fields(Settings)
        plain = {name: value for name, value in self.tree.items() if name not in ("brokers", "subscribers")}
        for name in ("url", "broker", "broker_url"):
            if isinstance(plain.get(name), str):
                del plain[name]
                self.misplaced(name, "brokers.default", "url")
        if isinstance(plain.get("store"), dict):
            del plain["store"]
            self.wrong("store", 'is the name of a broker, not a table: write store = "db", and its URL in [brokers.db]')
        settings = Settings(**self.converted("", plain, {n: k for n, k in kinds.items() if n in plain}, kinds))
        for name, table in self.tables("brokers"):
            url = table.get("url", "")
            if table.pop("store", None) is not None:
                how = "set STREAMFW_STORE, or write store = .. above the first [table] of the file"
                self.wrong(f"brokers.{name}.store", f"is a setting of the app: {how}")
            misspelt = [key for key in table if key in _URL_ELSEWHERE] if not url else []
            if misspelt:
                self.wrong(f"brokers.{name}.{misspelt[0]}", "unknown option; did you mean 'url'?")
            elif isinstance(url, str):
                table = BrokerTable(table)
                settings.brokers[name] = table
                table.origin = self.variables.get(f"brokers.{name}.url") or self.origins.get(name, table.origin)
            else:
                self.wrong(f"brokers.{name}.url", f"is text, not {type(url).__name__}")
        for name, table in self.tables("subscribers"):
            kinds = _fields(SubscriberSettings)
            settings.subscribers[name] = SubscriberSettings(
                **self.converted(f"subscribers.{name}.", table, kinds, kinds)
            )
        self.check_ranges(settings)
        return settings

    def tables(self, name: str) -> Iterable[tuple[str, dict[str, Any]]]:
        tables = self.tree.get(name, {})
        if not isinstance(tables, dict):
            self.wrong(name, f"is a table of tables, [{name}.<name>]")
            return
        for key, table in tables.items():
            if isinstance(table, dict):
                yield key, table
            elif name == "subscribers" and key in _fields(SubscriberSettings):
                self.misplaced(f"{name}.{key}", "subscribers.HANDLER", key)
            elif name == "brokers" and key in _URL_ELSEWHERE:
                self.misplaced(f"{name}.{key}", "brokers.default", "url")
            elif name == "brokers" and (key.endswith("url") or "://" not in str(table)):
                self.misplaced(f"{name}.{key}", "brokers.default", key)
            elif name == "brokers" and f"{name}.{key}" in self.variables:
                self.misplaced(f"{name}.{key}", f"brokers.{key}", "url")
            else:
                self.wrong(f"{name}.{key}", f"is a table, [{name}.{key}]")

    def misplaced(self, path: str, table: str, option: str) -> None:
        """Note that the value at `path` is meant to be `option` in `table`."""
        if path in self.variables:
            self.wrong(path, f"name the variable {PREFIX}{table.replace('.', '__').upper()}__{option.upper()}")
        else:
            self.wrong(path, f"is in the wrong place: write {option} = .. below the line [{table}]")

    def converted(
        self, prefix: str, table: Mapping[str, Any], kinds: Mapping[str, Any], known: Iterable[str]
    ) -> dict[str, Any]:
        values, mistakes = converted(prefix, table, kinds, known)
        for path, message in mistakes:
            self.wrong(path, message)
        return values

    def check_ranges(self, settings: Settings) -> None:
        if not settings.name:
            self.wrong("name", "the name of an app is not empty")
        for path in ("threads", "processes"):
            if (most := getattr(settings, path)) is not None and most < 1:
                self.wrong(path, f"{most} is below 1")
        for path in ("drain_timeout", "stall_timeout", "wait", "watchdog"):
            value = getattr(settings, path)
            if value is not None and not 0 <= value < 10**9:
                self.wrong(path, f"{value} is no number of seconds, zero or more")


@cache
def _fields(kind: type[msgspec.Struct]) -> Mapping[str, Any]:
    return {field.name: field.type for field in msgspec.structs.fields(kind)}


def _no_url(name: str) -> ConfigError:
    return ConfigError(f"brokers.{name}.url", "the broker's URL is missing")
