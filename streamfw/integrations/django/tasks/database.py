"""The place of tasks: the broker in one of Django's databases, and the records there."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache
from urllib.parse import quote

from django.core.signals import setting_changed
from django.db import DEFAULT_DB_ALIAS

from streamfw.app import App
from streamfw.brokerkit.spelling import unwrapped
from streamfw.config.brokers import is_django
from streamfw.config.settings import Settings
from streamfw.errors import ConfigError
from streamfw.integrations.django.urls import alias_of
from streamfw.integrations.sync import SyncApp
from streamfw.jobs import Jobs
from streamfw.jobs.keeper import Keeper
from streamfw.util.task_names import FIRINGS

from .aliases import Alias, database_of_tasks, sound_aliases
from .placement import is_empty


class TaskJobs(Jobs):
    """The records of all tasks and their firings. An app has one `Jobs`, so this also serves `others`."""

    detailed = True
    name = "Jobs"

    def __init__(self, aliases: Sequence[Alias], store: str, others: Sequence[Jobs] = ()) -> None:
        names = [alias.name_of(queue) for alias in aliases for queue in alias.queues]
        names += [FIRINGS + periodic.name for alias in aliases for periodic in alias.schedules]
        keep = max([*(alias.keep for alias in aliases), *(jobs.keep for jobs in others)])
        super().__init__(*names, *(name for jobs in others for name in jobs.names), keep=keep, store=store)
        self._others = others

    def attach(self, keeper: Keeper) -> None:
        """See `Jobs.attach`."""
        super().attach(keeper)
        for jobs in self._others:
            jobs.attach(keeper)


def is_database_of_tasks(url: object) -> bool:
    """Return whether a broker is ``django://`` for the database of the tasks."""
    with suppress(ValueError):  # the build reports it
        return is_django(url) and alias_of(unwrapped(str(url))) == database_of_tasks()
    return False


def broker_of_tasks(settings: Settings, given: Mapping[str, object]) -> tuple[str, str]:
    """Return the name and URL of the broker for tasks: one that is their database, or else a new one.
    `given`: the brokers of the code. Raises `ConfigError`."""
    database = database_of_tasks()
    if is_empty(database):
        raise ConfigError(
            "settings.TASKS",
            f"settings.DATABASES[{database!r}] is empty: choose the database of the tasks with 'OPTIONS': "
            "{'database': NAME}",
        )
    urls = {name: table["url"] for name, table in settings.brokers.items() if table.get("url")} | dict(given)
    for name in ("default", *urls):
        if is_database_of_tasks(urls.get(name)):
            return name, str(urls[name])
    for name in ("default", "tasks"):
        if name not in urls:
            return name, "django://" + ("" if database == DEFAULT_DB_ALIAS else quote(database, safe=""))
    raise ConfigError("brokers.tasks", "Django's tasks need this name for their database: rename the broker")


@cache
def client() -> tuple[SyncApp, TaskJobs]:
    """Return the app through which this process enqueues and reads. It works on the caller's connection and never
    runs, so it may pass through a fork. Raises `ConfigError`."""
    jobs = TaskJobs(sound_aliases(), "default")
    app = App(components=[jobs])
    settings = app.settings
    name, url = broker_of_tasks(settings, {})
    app.use(url)
    # The other settings are about the project's own handlers and brokers.
    settings.brokers = {"default": settings.brokers.get(name, {})}
    settings.subscribers = {}
    settings.only = None
    settings.store = None
    settings.strict_names = False
    return SyncApp(app), jobs


def _forget_client(setting: str, **_: object) -> None:
    if setting in ("TASKS", "STREAMFW", "DATABASES"):
        client.cache_clear()


setting_changed.connect(_forget_client)
