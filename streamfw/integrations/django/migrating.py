"""Lets ``manage.py migrate`` create and update our tables. That comes first, because data migrations may publish."""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from contextvars import ContextVar
from typing import Final, Literal, NamedTuple, TextIO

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

logger = logging.getLogger("streamfw")


class Run(NamedTuple):
    """The options of ``migrate`` that ``pre_migrate`` does not pass on."""

    fake: bool


RUNNING: Final[ContextVar[Run | None]] = ContextVar("migrate", default=None)
"""Set while our command ``migrate`` runs."""


class State(NamedTuple):
    """The tables of one broker. `steps`: the missing statements. `error`: why they are unknown. `is_used`: False if
    the settings do not name the broker, and the database has none of its tables."""

    steps: Sequence[str]
    error: BrokerError | None
    is_used: bool

    @property
    def is_behind(self) -> bool:
        """Whether ``migrate`` has something to do, or would fail."""
        return bool(self.steps) or self.error is not None

    @property
    def reason(self) -> str:
        """The end of a sentence that says so."""
        return "" if self.error is None else f": {self.error}"


class _Found(NamedTuple):
    """`named_by`: how the settings name the broker. None: only the code can."""

    broker: Broker
    named_by: Literal["django://", "URL"] | None


def create_tables(using: str, verbosity: int = 1, stdout: TextIO | None = None, **_: object) -> None:
    """Receives ``pre_migrate``. A failure ends the command only if the settings ask for ``django://`` there."""
    out = stdout or sys.stdout
    if (run := RUNNING.get()) is not None and run.fake:
        if verbosity > 0 and any(state.is_behind for state in states_in(using)):
            out.write("The tables of streamfw are not up to date, and --fake leaves them so.\n")
        return
    for broker, named_by in _brokers_in(using):
        try:
            run_here(with_loop(_migrate(broker)))
        except BrokerError as error:
            text = f"the tables of streamfw in database {using!r} are not up to date: {error}"
            if named_by == "django://":
                raise CommandError(text) from None
            logger.warning("%s", text)
            continue
        if verbosity > 0:
            out.write("The tables of streamfw are up to date.\n")


def states_in(alias: str) -> list[State]:
    """Return the state of each broker that `create_tables` would update. Nothing is changed."""
    states = []
    for broker, named_by in _brokers_in(alias):
        try:
            steps = run_here(with_loop(_migrate(broker, plan=True)))
        except BrokerError as error:
            states.append(State((), error, named_by == "django://"))
        else:
            states.append(State(steps, None, named_by is not None or _has_tables(broker, alias)))
    return states


def _has_tables(broker: Broker, alias: str) -> bool:
    connection = connections[alias]
    if (schema := getattr(broker, "schema", None)) is None:
        return "streamfw_format" in connection.introspection.table_names()
    with connection.cursor() as cursor:
        cursor.execute("select 1 from pg_tables where schemaname = %s", [schema])
        return cursor.fetchone() is not None


def _brokers_in(alias: str) -> list[_Found]:
    """Return each broker in a database once. The system checks report wrong ones."""
    if under_django_tests():  # brokers are memory, and a live test app creates the tables that it needs
        return []
    found: dict[str, _Found] = {}
    for one in _candidates(alias):
        found.setdefault(one.broker.address(), one)
    return list(found.values())


def _candidates(alias: str) -> Iterator[_Found]:
    configured = configured_brokers()
    for one in sorted(configured, key=lambda one: not is_django(one.url)):
        with suppress(ValueError, ConfigError, ExceptionGroup):
            if is_django(one.url):
                if alias_of(one.url) == alias:
                    yield _Found(one.make(), "django://")
            elif _is_in(broker := one.make(), alias):
                yield _Found(broker, "URL")
    is_in_code = all(one.path != "brokers.default" for one in configured)
    if is_in_code and router.allow_migrate(alias, "streamfw"):  # it may be App(broker="django://")
        with suppress(ConfigError, ExceptionGroup):
            yield _Found(Configured("brokers.default", f"django://{alias}", {}).make(), None)


def _is_in(broker: Broker, alias: str) -> bool:
    return broker.offers(SqlStore) and same_database(broker.address(), address_of_database(connections.settings[alias]))


async def _migrate(broker: Broker, plan: bool = False) -> Sequence[str]:
    """The module of each broker has the function. With `plan`, it only returns the missing statements."""
    steps: Sequence[str] = await sys.modules[type(broker).__module__].migrate(broker, plan)
    return steps
