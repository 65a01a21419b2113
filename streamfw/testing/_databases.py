"""Finds the brokers of an app that are in Django's databases, and what replaces them under Django's tests."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, unquote

from streamfw.app import App
from streamfw.broker import Broker
from streamfw.brokerkit.own_tables.routes import RoutesTables
from streamfw.brokerkit.private.django import in_test_case, under_django_tests
from streamfw.brokerkit.spelling import unwrapped
from streamfw.config.brokers import is_django, make_broker, options_for
from streamfw.contracts.store.sql import SqlStore
from streamfw.errors import ConfigError
from streamfw.memory.broker import MemoryBroker

logger = logging.getLogger("streamfw")

# The options that would lead back to the real database.
_OF_THE_PLACE = ("url", "host", "port", "dbname", "database", "service", "direct_url", "log_host")


class Named(NamedTuple):
    """A broker as an app names it.

    - `broker`: None for ``django://``, and for one with mistakes, which the build reports.
    - `alias`: the database of Django that it is in. `real`: not in the test database of that alias.
    """

    url: str
    options: Mapping[str, Any]
    broker: Broker | None = None
    alias: str | None = None
    real: bool = False

    @property
    def is_other_server(self) -> bool:
        """Whether it is neither memory nor a database of Django."""
        return self.alias is None and self.broker is not None and not isinstance(self.broker, MemoryBroker)

    @property
    def location(self) -> str | None:
        """The same for all brokers in one database or on one server. None for memory."""
        if self.alias is not None:
            return f"database {self.alias}"
        return self.broker.address() if self.broker is not None and self.is_other_server else None


def named_brokers(app: App) -> dict[str, Named]:
    """Return the brokers in the arguments and settings of `app`."""
    configured = app._read()[0].brokers
    given: dict[str, Any] = {name: table.get("url", "") for name, table in configured.items()} | app._brokers
    return {name: _named(one, configured.get(name, {})) for name, one in {"default": "memory://", **given}.items()}


def _named(given: object, configured: Mapping[str, Any]) -> Named:
    if isinstance(given, Broker):
        routes = given.routes.given if isinstance(given, RoutesTables) else None
        options = dict(parse_qsl(given.address().partition("?")[2])) | ({"routes": routes} if routes else {})
        return _placed(Named(given.url, options, given))
    url = unwrapped(str(given))
    named = Named(url, options_for(url, configured))
    if is_django(url) and under_django_tests():
        from streamfw.integrations.django.urls import alias_of

        with suppress(ValueError):
            return named._replace(alias=alias_of(url), real=True)
    with suppress(ConfigError, ExceptionGroup):
        named = named._replace(broker=make_broker("brokers", url, named.options))
    return _placed(named)


def _placed(named: Named) -> Named:
    if named.broker is None or not named.broker.offers(SqlStore) or not under_django_tests():
        return named
    from streamfw.integrations.django.real_databases import real_alias_of, test_alias_of

    address = named.broker.address()
    alias = real_alias_of(address)
    return named._replace(alias=alias or test_alias_of(address), real=alias is not None)


def is_elsewhere(address: str, database: Mapping[str, Any]) -> bool:
    """Return whether a broker's address cannot lead to this entry of ``DATABASES``, not even through a pooler."""
    from streamfw.integrations.django.real_databases import test_alias_of

    name = unquote(address.partition("?")[0].rpartition("/")[2])
    return name != str(database["NAME"]) and test_alias_of(address) is None


def on_test_database(name: str, named: Named) -> Broker:
    """Return the same broker in the test database. Raises `ConfigError` if no broker can reach one."""
    from django.conf import settings

    from streamfw.integrations.django.real_databases import has_test_database
    from streamfw.integrations.django.urls import in_memory, vendor_of

    assert named.alias is not None
    path = f"brokers.{name}"
    database = settings.DATABASES[named.alias]
    if not has_test_database(named.alias):
        raise ConfigError(
            path,
            f"live=True needs the test database of {named.alias!r}, and Django has made none: use a "
            "TransactionTestCase that lists it in `databases`, or pytest.mark.django_db(transaction=True)",
        )
    if in_memory(database):
        raise ConfigError(
            path,
            "live=True needs the test database, which SQLite has in memory: give it a file, with "
            f"DATABASES[{named.alias!r}]['TEST'] = {{'NAME': 'test.sqlite3'}}",
        )
    query = [part for part in named.url.partition("?")[2].split("&") if part.partition("=")[0] not in _OF_THE_PLACE]
    options = {option: value for option, value in named.options.items() if option not in _OF_THE_PLACE}
    if vendor_of(database) != "sqlite":
        options["auto_migrate"] = True
    elif in_test_case():
        logger.warning("live=True: a TestCase may lock SQLite against broker %r: use a TransactionTestCase", name)
    return make_broker(path, f"django://{named.alias}?{'&'.join(query)}", options)
