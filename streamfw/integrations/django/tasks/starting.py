"""Prepares the Django project when a worker starts."""

from __future__ import annotations

import logging
from importlib import import_module

from django.conf import settings
from django.db import connections
from django.utils.module_loading import autodiscover_modules

from streamfw.app import App
from streamfw.app.sandbox import current_sandbox
from streamfw.component import Component, RunningApp
from streamfw.contracts.store.sql import in_thread
from streamfw.observe.logs import JsonFormatter, TextFormatter

__all__ = ["WorkerStart"]


class WorkerStart(Component):
    """Leaves tests as they are, and web processes, in which the app only publishes."""

    name = "Django"

    async def begin(self, app: RunningApp) -> None:
        """See `Component.begin`."""
        if isinstance(app, App) and app.build().subscribers and current_sandbox() is None:
            _log_once()
            await in_thread(_load_tasks)


def _log_once() -> None:
    """Remove the console that Django's logger has by default, because its records also reach our handler."""
    is_ours = any(isinstance(one.formatter, TextFormatter | JsonFormatter) for one in logging.getLogger().handlers)
    if is_ours and "django" not in settings.LOGGING.get("loggers", {}):
        logger = logging.getLogger("django")
        logger.handlers = [one for one in logger.handlers if one.name != "console"]


def _load_tasks() -> None:
    """Import the module `tasks` of each application. Import the views too, and so the tasks that they enqueue."""
    try:
        autodiscover_modules("tasks")
        if isinstance(urls := getattr(settings, "ROOT_URLCONF", None), str):
            import_module(urls)
    finally:
        connections.close_all()
