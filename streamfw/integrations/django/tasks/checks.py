"""Django's system checks for an alias of ``settings.TASKS``."""

from __future__ import annotations

from collections.abc import Iterator

from django.apps import apps
from django.conf import settings
from django.core import checks
from django.db import DEFAULT_DB_ALIAS, connections

from streamfw.brokerkit.private.django import under_django_tests
from streamfw.util.django_setup import task_aliases

from .aliases import Alias

__all__ = ["messages_about"]


def messages_about(alias: Alias) -> Iterator[checks.CheckMessage]:
    """Yield the mistakes of an alias. Those of the project come with the first alias."""
    for mistake in alias.mistakes():
        yield checks.Error(str(mistake), id="streamfw.E101")
    names = task_aliases()
    if names[:1] != [alias.name]:
        return
    if not apps.is_installed("streamfw.integrations.django"):
        yield checks.Error(
            "settings.TASKS names the backend of streamfw, whose application is not installed.",
            hint="Add 'streamfw.integrations.django' to INSTALLED_APPS, and run manage.py migrate.",
            id="streamfw.E102",
        )
    database = connections[DEFAULT_DB_ALIAS]
    may_collide = database.vendor == "sqlite" and not database.settings_dict["OPTIONS"].get("transaction_mode")
    if may_collide and not under_django_tests():
        yield checks.Warning(
            "On SQLite, a transaction that reads and then writes fails with 'database is locked' while tasks run.",
            hint="Add 'OPTIONS': {'transaction_mode': 'IMMEDIATE'} to settings.DATABASES['default'].",
            id="streamfw.W101",
        )
    aliases = [Alias(name, settings.TASKS[name]) for name in names]
    if len(keeps := {one.keep for one in aliases if not one.mistakes()}) > 1:
        yield checks.Warning(
            f"The aliases of settings.TASKS differ in 'keep', and all results stay for the longest time, {max(keeps)}.",
            hint="Give each alias the same 'keep' in its OPTIONS.",
            id="streamfw.W102",
        )
