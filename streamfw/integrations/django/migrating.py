"""Lets ``manage.py migrate`` create and update our tables. That comes first, because data migrations may publish."""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import TextIO

from django.core.management.base import CommandError
from django.db import connections, router

from streamfw.broker import Broker
from streamfw.brokerkit.private.django import under_django_tests
from streamfw.config.brokers import is_django
from streamfw.contracts.store.sql import SqlStore
from streamfw.errors import BrokerError, ConfigError
from streamfw.util.waiting import run_here, with_loop

from .configured import Configured, configured_brokers
from .real_databases import same_database
from .urls import address_of_database, alias_of

__all__ = ["create_tables"]

logger = logging.getLogger("streamfw")


def create_tables(using: str, verbosity: int = 1, stdout: TextIO | None = None, **_: object) -> None:
    """Receives ``pre_migrate``. A failure ends the command only if the settings ask for ``django://`` there."""
    if under_django_tests():  # brokers are memory, and a live test app creates the tables that it needs
        return
    done: set[str] = set()
    for broker, needed in _brokers_in(using):
        if broker.address() in done:
            continue
        done.add(broker.address())
        try:
            run_here(with_loop(_migrate(broker)))
        except BrokerError as error:
            text = f"the tables of streamfw in database {using!r} are not up to date: {error}"
            if needed:
                raise CommandError(text) from None
            logger.warning("%s", text)
            continue
        if verbosity > 0:
            (stdout or sys.stdout).write("The tables of streamfw are up to date.\n")


def _brokers_in(alias: str) -> Iterator[tuple[Broker, bool]]:
    """Yield the brokers in a database, and whether ``django://`` names each. The system checks report wrong ones."""
    configured = configured_brokers()
    for one in sorted(configured, key=lambda one: not is_django(one.url)):
        with suppress(ValueError, ConfigError, ExceptionGroup):
            if is_django(one.url):
                if alias_of(one.url) == alias:
                    yield one.make(), True
            elif _is_in(broker := one.make(), alias):
                yield broker, False
    is_in_code = all(one.path != "brokers.default" for one in configured)
    if is_in_code and router.allow_migrate(alias, "streamfw"):  # it may be App(broker="django://")
        with suppress(ConfigError, ExceptionGroup):
            yield Configured("brokers.default", f"django://{alias}", {}).make(), False


def _is_in(broker: Broker, alias: str) -> bool:
    return broker.offers(SqlStore) and same_database(broker.address(), address_of_database(connections.settings[alias]))


async def _migrate(broker: Broker) -> None:
    """The module of a server's broker has the function. SQLite updates its tables when it connects."""
    migrate = getattr(sys.modules[type(broker).__module__], "migrate", None)
    if migrate is not None:
        await migrate(broker)
        return
    async with broker.connect():
        pass
