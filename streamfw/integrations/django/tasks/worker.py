"""The app that runs tasks."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from django.conf import settings
from django.utils.module_loading import import_string

from streamfw.app import App
from streamfw.broker import Broker
from streamfw.brokerkit.store.naming import store_named
from streamfw.codec import JsonCodec
from streamfw.component import Component
from streamfw.config.reading import read
from streamfw.errors import BuildError, ConfigError
from streamfw.jobs import Jobs
from streamfw.vocabulary.router import Router

from .aliases import Alias, sound_aliases
from .database import TaskJobs, broker_of_tasks, is_default_database
from .running import ON_ERROR, handler_of
from .starting import WorkerStart

__all__ = ["app"]

GROUP: Final = "tasks"


def app(*handlers: Callable[..., Any] | Router, **options: Any) -> App:
    """Return an app that runs the tasks of ``settings.TASKS``, and `handlers`. `options` are those of `App`.

    Django's default database is its default broker, unless the options or the settings name another one. Tasks then
    use the broker ``tasks``. Raises `ConfigError` for a mistake in ``settings.TASKS``.

    A `Jobs` among the components shares the records and the longest `keep` of the tasks, and cannot have ``group=``.
    """
    aliases, brokers = sound_aliases(), dict(options.pop("brokers", None) or {})
    given = brokers | ({"default": options["broker"]} if options.get("broker") else {})
    configured, _ = read(options.get("config"))
    home, url = broker_of_tasks(configured, given)
    if home not in given:
        brokers[home] = url
    components = _with_records(options.pop("components", ()), aliases, home, options.get("store") or configured.store)
    made = _TasksApp(_queues(aliases, home), *handlers, brokers=brokers, components=components, **options)
    made.home = home
    return made


def _queues(aliases: Sequence[Alias], broker: str) -> Router:
    router = Router(broker=broker, group=GROUP, codec=JsonCodec(), on_error=ON_ERROR)
    for alias in aliases:
        sender = import_string(settings.TASKS[alias.name]["BACKEND"])
        for queue in alias.queues:
            handler = handler_of(alias.name, sender, alias.handler_of(queue))
            router.subscriber(alias.name_of(queue), **alias.subscriber_options)(handler)
    return router


def _with_records(
    components: Sequence[Component], aliases: Sequence[Alias], home: str, store: str | None
) -> list[Component]:
    own = [one for one in components if isinstance(one, Jobs)]
    if any(jobs.group is not None or store_named(jobs.store, store) != home for jobs in own):
        raise BuildError(
            "Jobs", f"it shares the records of the tasks: give it store={home!r} and no group=, or an App of its own"
        )
    return [WorkerStart(), TaskJobs(aliases, home, own), *(one for one in components if not isinstance(one, Jobs))]


class _TasksApp(App):
    """`home`: the name of the broker for tasks."""

    home = "default"

    def use(self, broker: str | Broker, name: str = "default", *, origin: str = "the code") -> None:
        """See `App.use`. Raises `ConfigError` for the broker of the tasks, because ``enqueue`` would not follow."""
        if name == self.home and not is_default_database(broker):
            raise ConfigError(
                f"brokers.{name}",
                f"{origin} cannot replace it, because tasks live in Django's default database: change "
                "settings.DATABASES, or give your own handlers a broker in settings.STREAMFW",
            )
        super().use(broker, name, origin=origin)
