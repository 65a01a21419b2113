"""Prepares the Django project when a worker starts."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence

from django.apps import apps
from django.conf import settings
from django.db import connections

from streamfw.app import App
from streamfw.app.sandbox import current_sandbox
from streamfw.component import Component, ComponentUse, RunningApp
from streamfw.contracts.store.sql import in_thread
from streamfw.observe.logs import JsonFormatter, TextFormatter, shorten_record
from streamfw.util.functions import location_of, name_of
from streamfw.vocabulary.declaration import MARKED

from .aliases import Alias
from .children import Children
from .loading import load_project
from .placement import stranded
from .references import reference_mistakes

logger = logging.getLogger("streamfw")


class WorkerStart(Component):
    """Leaves tests as they are, and web processes, in which the app only publishes."""

    name = "Django"

    def __init__(self, aliases: Sequence[Alias], children: Children) -> None:
        self._aliases = aliases
        self._children = children

    def check(self, use: ComponentUse) -> Iterator[str]:
        """See `Component.check`."""
        for alias in self._aliases:
            yield from map(str, reference_mistakes(alias))

    def load_project(self) -> list[str]:
        """Import the project's tasks, and return warnings. ``streamfw check`` calls it too. Raises `ConfigError`."""
        try:
            return load_project()
        finally:
            connections.close_all()

    async def begin(self, app: RunningApp) -> None:
        """See `Component.begin`."""
        if isinstance(app, App) and app.build().subscribers and current_sandbox() is None:
            _log_once()
            self._children.open(app.build())
            for text in await in_thread(self.load_project):
                logger.warning("%s", text)
            await in_thread(lambda: _warn_of_stranded(self._aliases[0].database))
            _warn_of_handlers(app)
            for name in ("django.tasks", "django_tasks", "django.dispatch"):  # they log the errors of tasks too
                logging.getLogger(name).addFilter(shorten_record)


def _warn_of_stranded(database: str) -> None:
    try:
        if (warning := stranded(database)) is not None:
            logger.warning("%s %s", warning.msg, warning.hint)
    finally:
        connections.close_all()


def _warn_of_handlers(app: App) -> None:
    """Name the subscribers and schedules in the modules `tasks` that the app does not have."""
    packages = tuple(f"{one.name}.tasks." for one in apps.get_app_configs() if one.label != "streamfw")
    for handler in app._given_handlers.lacking(list(MARKED)):
        if f"{handler.__module__}.".startswith(packages):
            logger.warning(
                "%s (%s) never runs in this process, because it is a handler of streamfw and no task of Django. For "
                "periodic work, make it a task, and add it to 'schedules' in the OPTIONS of settings.TASKS. Or write "
                "app = tasks.app(%s), and run: manage.py streamfw run MODULE:app",
                name_of(handler),
                location_of(handler),
                name_of(handler),
            )


def _log_once() -> None:
    """Remove the console that Django's logger has by default, because its records also reach our handler."""
    is_ours = any(isinstance(one.formatter, TextFormatter | JsonFormatter) for one in logging.getLogger().handlers)
    if is_ours and "django" not in settings.LOGGING.get("loggers", {}):
        of_django = logging.getLogger("django")
        of_django.handlers = [one for one in of_django.handlers if one.name != "console"]
