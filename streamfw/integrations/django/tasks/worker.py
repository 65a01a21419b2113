"""The app that runs tasks."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import msgspec
from django.conf import settings
from django.db import connections
from django.utils.module_loading import import_string

from streamfw.app import App
from streamfw.app.stuck import TASK_HANDLERS
from streamfw.broker import Broker
from streamfw.brokerkit.store.naming import store_named
from streamfw.codec import JsonCodec
from streamfw.component import Component
from streamfw.config.reading import read
from streamfw.config.settings import Settings
from streamfw.contracts.limits import TASK_LOCKS, NamedLimit
from streamfw.engine.assembly.built import Built
from streamfw.errors import BuildError, ConfigError
from streamfw.features.scheduling import Schedule
from streamfw.jobs import Jobs
from streamfw.message import Message
from streamfw.vocabulary.router import Router

from .aliases import Alias, sound_aliases
from .api import exceptions
from .children import Children
from .database import TaskJobs, broker_of_tasks, is_database_of_tasks
from .periodic import Periodic
from .references import named_task
from .running import ON_ERROR, handler_of
from .starting import WorkerStart

GROUP: Final = "tasks"
_LOCKS: Final = NamedLimit(1, by="key", shared=True, name=TASK_LOCKS)


def app(*handlers: Callable[..., Any] | Router, **options: Any) -> App:
    """Return an app that runs the tasks of ``settings.TASKS``, and `handlers`. `options` are those of `App`.

    The database of the tasks becomes the app's default broker. If the options or the settings name another default
    broker, the tasks use a broker named ``tasks``. Raises `ConfigError` for a mistake in ``settings.TASKS``.

    If you pass a `Jobs` among the components, its records are kept with those of the tasks. The longest `keep` then
    applies to all of them, and that `Jobs` cannot have ``group=``.
    """
    aliases = sound_aliases()
    brokers = dict(options.pop("brokers", None) or {})
    given = brokers | ({"default": options["broker"]} if options.get("broker") else {})
    configured, _ = read(options.get("config"))
    home, url = broker_of_tasks(configured, given)
    if home not in given:
        brokers[home] = url
    components = _with_records(options.pop("components", ()), aliases, home, options.get("store") or configured.store)
    children = Children()
    components.insert(0, WorkerStart(aliases, children))
    made = _TasksApp(_queues(aliases, home, children), *handlers, brokers=brokers, components=components, **options)
    made.home = home
    made.aliases = aliases
    return made


def _queues(aliases: Sequence[Alias], broker: str, children: Children) -> Router:
    router = Router(broker=broker, group=GROUP, codec=JsonCodec())
    for alias in aliases:
        sender = import_string(settings.TASKS[alias.name]["BACKEND"])
        for queue in alias.queues:
            handler = handler_of(alias, sender, alias.handler_of(queue), children)
            TASK_HANDLERS.add(handler)
            options = alias.subscriber_options
            router.subscriber(alias.name_of(queue), on_error=ON_ERROR, limit=_LOCKS, **options)(handler)
        for periodic in alias.schedules:
            router.subscriber(_schedule_of(alias, periodic))(_enqueuer_of(alias, periodic))
    return router


def _schedule_of(alias: Alias, periodic: Periodic) -> Schedule:
    schedule = periodic.schedule
    schedule.task_queue = lambda: alias.name_of(named_task(periodic.path).queue_name)
    return schedule


def _enqueuer_of(alias: Alias, periodic: Periodic) -> Callable[[Message], str]:
    """Return the handler of a schedule. The id of a task follows from that of its firing, so a firing that is delivered
    again finds its task."""

    def enqueue(firing: Message) -> str:
        task = named_task(periodic.path).using(backend=alias.name)
        backend = task.get_backend()
        id = str(uuid.uuid5(uuid.NAMESPACE_URL, firing.message_id))
        try:
            result = backend.get_result(id)
        except exceptions.TaskResultDoesNotExist:
            result = backend._enqueue(task, periodic.args, periodic.kwargs, id)
        connection = connections[alias.database]
        if not connection.settings_dict["AUTOCOMMIT"] and not connection.in_atomic_block:
            connection.commit()
        return str(result.id)

    enqueue.__name__ = periodic.name
    enqueue.__qualname__ = enqueue.__name__
    return enqueue


def _with_records(
    components: Sequence[Component], aliases: Sequence[Alias], home: str, store: str | None
) -> list[Component]:
    own = [one for one in components if isinstance(one, Jobs)]
    if any(jobs.group is not None or store_named(jobs.store, store) != home for jobs in own):
        raise BuildError(
            "Jobs", f"it shares the records of the tasks: give it store={home!r} and no group=, or an App of its own"
        )
    return [
        TaskJobs(aliases, home, own),
        *(one for one in components if not isinstance(one, Jobs)),
    ]


class _TasksApp(App):
    """`home`: the name of the broker for tasks."""

    home = "default"
    aliases: Sequence[Alias] = ()

    def _build_with(self, settings: Settings, errors: list[ConfigError], brokers: Mapping[str, str | Broker]) -> Built:
        """Let a process with a queue of an alias fire its schedules. If every process has ``only``, none would."""
        if settings.only:
            served = [one for one in self.aliases if set(map(one.handler_of, one.queues)) & set(settings.only)]
            names = [periodic.name for alias in served for periodic in alias.schedules]
            enabled = [name for name in names if name not in settings.subscribers or settings.subscribers[name].enabled]
            settings = msgspec.structs.replace(settings, only=[*settings.only, *enabled])
        return super()._build_with(settings, errors, brokers)

    def use(self, broker: str | Broker, name: str = "default", *, origin: str = "the code") -> None:
        """See `App.use`. Raises `ConfigError` for the broker of the tasks, because ``enqueue`` would not follow."""
        if name == self.home and not is_database_of_tasks(broker):
            raise ConfigError(
                f"brokers.{name}",
                f"{origin} cannot replace it, because tasks live in a database of Django: change "
                "settings.DATABASES, or give your own handlers a broker in settings.STREAMFW",
            )
        super().use(broker, name, origin=origin)
