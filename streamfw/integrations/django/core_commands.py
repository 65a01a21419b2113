"""Helpers for our extensions of ``migrate``, ``showmigrations`` and ``sqlmigrate``.

Our tables have no migrations of Django, whose record could not follow ``streamfw postgres migrate`` or a broker that
updates them itself. So these commands inspect the database, and show the result as the one migration `MIGRATION_NAME`.
"""

from __future__ import annotations

import os
from importlib import import_module
from typing import Any, Final

from django.apps import apps
from django.core.management import find_commands
from django.core.management.base import CommandError

from .table_migration import TablesState, table_states

APP_LABEL: Final = "streamfw"
MIGRATION_NAME: Final = "tables"


def extended_command(name: str) -> Any:
    """Return the class that would be this command without us: that of a later application, or Django's."""
    applications = list(apps.get_app_configs())
    later = applications[applications.index(apps.get_app_config(APP_LABEL)) + 1 :]
    owners = (
        application.name for application in later if name in find_commands(os.path.join(application.path, "management"))
    )
    return import_module(f"{next(owners, 'django.core')}.management.commands.{name}").Command


def readable_states(alias: str) -> list[TablesState]:
    """Return the states of our tables in a database, without unreadable ones.

    Raises `CommandError` where ``migrate`` would.
    """
    states = table_states(alias)
    for state in states:
        if state.error is not None and state.is_used:
            raise CommandError(f"the tables of streamfw in database {alias!r} cannot be examined: {state.error}")
    return [state for state in states if state.error is None]
