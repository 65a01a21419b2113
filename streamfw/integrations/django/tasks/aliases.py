"""The aliases of ``settings.TASKS`` that use this backend: their queues, options and mistakes."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from datetime import timedelta
from functools import cached_property
from typing import Any, Final

from django.conf import settings
from django.db import DEFAULT_DB_ALIAS

from streamfw.component import ComponentUse
from streamfw.engine.assembly.checks.declaration_checks import option_mistakes
from streamfw.errors import ConfigError
from streamfw.jobs import Jobs
from streamfw.memory.broker import MemoryBroker
from streamfw.util.django_setup import BACKEND, task_aliases
from streamfw.util.near import near
from streamfw.vocabulary.declaration import declare

from .api import Task
from .options import OF_CALL, OF_TASK, declared_options, no_option, task_option_mistakes
from .periodic import Periodic

_OF_SUBSCRIBER: Final = ("workers", *OF_CALL)
_OPTIONS: Final = (*_OF_SUBSCRIBER, "keep", "database", "tasks", "schedules")
_KEYS: Final = ("BACKEND", "QUEUES", "OPTIONS")
_LONGEST: Final = 200  # bytes of a name, which every database can index
_DEFAULT: Final = "default"


class Alias:
    """One entry of ``settings.TASKS``. Only `mistakes` works if there are any."""

    def __init__(self, name: str, params: Mapping[str, Any]) -> None:
        self.name = name
        self._params = params
        self._queues = params.get("QUEUES", [_DEFAULT])
        self._options = params.get("OPTIONS", {})
        self.prefix = f"tasks.{_escaped(name).replace('.', '%2E')}."
        self._names: dict[str, str] = {}  # by queue

    @property
    def queues(self) -> list[str]:
        """The queues that have a subscriber."""
        return sorted(set(map(str, self._queues))) or [_DEFAULT]

    @property
    def keep(self) -> timedelta:
        """How long a result stays."""
        keep: timedelta = self._options.get("keep", Jobs().keep)
        return keep

    @property
    def subscriber_options(self) -> dict[str, Any]:
        """The options of each subscriber."""
        return {"attempts": 1} | {name: self._options[name] for name in _OF_SUBSCRIBER if name in self._options}

    @cached_property
    def database(self) -> str:
        """The alias of the database that has the tasks."""
        return str(self._options.get("database", DEFAULT_DB_ALIAS))

    @property
    def names_database(self) -> bool:
        """Whether the entry has the option ``database``."""
        return "database" in self._options

    @property
    def task_options(self) -> Mapping[str, Mapping[str, Any]]:
        """The options of single tasks, by their paths."""
        options: Mapping[str, Mapping[str, Any]] = self._options.get("tasks", {})
        return options

    @property
    def schedules(self) -> list[Periodic]:
        """The periodic tasks."""
        return [Periodic(self.name, key, entry) for key, entry in self._options.get("schedules", {}).items()]

    def options_of(self, task: Task) -> Mapping[str, Any]:
        """Return the options of a task. Those of the settings replace those of its decorator."""
        if "tasks" not in self._options:
            return declared_options(task)
        return {**declared_options(task), **self._options["tasks"].get(task.module_path, {})}

    def name_of(self, queue: str) -> str:
        """Return the name that the tasks of a queue are published to."""
        if not self._queues:
            queue = _DEFAULT
        if queue not in self._names:
            self._names[queue] = self.prefix + _escaped(queue)
        return self._names[queue]

    def handler_of(self, queue: str) -> str:
        """Return the name of a queue's handler, for ``--only`` and the settings. It cannot have a dot."""
        words = ["tasks", queue] if self.name == _DEFAULT else ["tasks", self.name, queue]
        return re.sub(r"\W", "_", "_".join(words))

    def mistakes(self) -> list[ConfigError]:
        """Return what is wrong with the entry."""
        found = [*self._key_mistakes(), *self.queue_mistakes(), *self._option_mistakes()]
        return [self.mistake(where, text) for where, text in found]

    def mistake(self, where: str, text: str) -> ConfigError:
        """Return the error for a place in the entry."""
        return ConfigError(f"settings.TASKS[{self.name!r}]{where}", text)

    def _key_mistakes(self) -> Iterator[tuple[str, str]]:
        for key in self._params if self._params.get("BACKEND") == BACKEND else ():  # a subclass may have more
            if str(key).lower() in _OPTIONS:
                yield f"[{key!r}]", f"is an option: write 'OPTIONS': {{{key.lower()!r}: ..}}"
            elif key not in _KEYS:
                yield f"[{key!r}]", f"there is no such key: the keys are {', '.join(_KEYS)}"

    def queue_mistakes(self) -> Iterator[tuple[str, str]]:
        """Yield the place and the text of each mistake in ``QUEUES``."""
        if isinstance(self._queues, str | bytes) or not isinstance(self._queues, Collection):
            yield "['QUEUES']", f"a list of names is needed, not {self._queues!r}: write ['default', 'mail']"
            return
        for queue in self._queues:
            if not isinstance(queue, str) or not queue:
                yield "['QUEUES']", f"{queue!r} is no name: write text that is not empty"
            elif len(self.name_of(queue).encode()) > _LONGEST:
                yield "['QUEUES']", f"{self.name_of(queue)!r} has over {_LONGEST} bytes: shorten the queue's name"

    def _option_mistakes(self) -> Iterator[tuple[str, str]]:
        if not isinstance(self._options, Mapping):
            yield "['OPTIONS']", f"a dict is needed, not {type(self._options).__name__}: write {{'workers': 4}}"
            return
        for option in self._options:
            if option in OF_TASK and option not in _OPTIONS:
                yield f"['OPTIONS'][{option!r}]", f"it belongs to one task: write 'tasks': {{PATH: {{{option!r}: ..}}}}"
            elif option not in _OPTIONS:
                yield f"['OPTIONS'][{option!r}]", no_option(option, _OPTIONS, self._options[option])
        for option, text in option_mistakes(declare(print, "tasks", self.subscriber_options)):
            yield f"['OPTIONS'][{option!r}]", text
        use = ComponentUse(brokers={_DEFAULT: MemoryBroker()}, subscribers=(), publishes=False)
        for text in Jobs(keep=self.keep, store=_DEFAULT).check(use):
            yield "['OPTIONS']['keep']", text
        for option, found in (
            ("database", self._database_mistakes()),
            ("tasks", self._task_mistakes()),
            ("schedules", self._schedule_mistakes()),
        ):
            yield from ((f"['OPTIONS'][{option!r}]{where}", text) for where, text in found)

    def _database_mistakes(self) -> Iterator[tuple[str, str]]:
        if self.names_database and self.database not in settings.DATABASES:
            yield "", f"settings.DATABASES has no {self.database!r}{near(self.database, settings.DATABASES)}"
        for name in task_aliases()[:1]:
            first = Alias(name, settings.TASKS[name])
            if isinstance(first._options, Mapping) and first.database != self.database:
                yield "", f"the alias {name!r} has its tasks in {first.database!r}: give all aliases the same database"

    def _task_mistakes(self) -> Iterator[tuple[str, str]]:
        given: Any = self.task_options
        if not isinstance(given, Mapping):
            yield "", "a dict is needed: write {'shop.tasks.report': {'attempts': 3}}"
            return
        for path, options in given.items():
            if not isinstance(path, str):
                yield f"[{path!r}]", "the path of a task is needed, such as 'shop.tasks.report'"
            elif not isinstance(options, Mapping):
                yield f"[{path!r}]", f"a dict is needed, not {type(options).__name__}: write {{'attempts': 3}}"
            else:
                yield from ((f"[{path!r}][{option!r}]", text) for option, text in task_option_mistakes(options))

    def _schedule_mistakes(self) -> Iterator[tuple[str, str]]:
        if not isinstance(self._options.get("schedules", {}), Mapping):
            yield "", "a dict is needed: write {'nightly': {'task': 'shop.tasks.report', 'cron': '0 3 * * *'}}"
            return
        for one in self.schedules:
            yield from ((f"[{one.key!r}]{where}", text) for where, text in one.mistakes())


def sound_aliases() -> list[Alias]:
    """Return the aliases with this backend. Raises `ConfigError` if there is none, and for the first mistake."""
    aliases = [Alias(name, settings.TASKS[name]) for name in task_aliases()]
    if not aliases:
        raise ConfigError(
            "settings.TASKS",
            f"no alias has streamfw's backend: write TASKS = {{'default': {{'BACKEND': {BACKEND!r}}}}}",
        )
    for alias in aliases:
        if mistakes := alias.mistakes():
            raise mistakes[0]
    return aliases


def database_of_tasks() -> str:
    """Return the alias of the database that has the tasks. A wrong option counts as none, and the checks report it."""
    for name in task_aliases()[:1]:
        options = settings.TASKS[name].get("OPTIONS")
        if isinstance(options, Mapping) and str(options.get("database")) in settings.DATABASES:
            return str(options["database"])
    return str(DEFAULT_DB_ALIAS)


def _escaped(part: str) -> str:
    """Return a part of a name without signs that have a meaning. The ending ``.dead`` is that of dead letters."""
    return re.sub(r"[^\w.-]|(?<![^.])d(?=ead\Z)", _percent, part)


def _percent(sign: re.Match[str]) -> str:
    return "".join(f"%{byte:02X}" for byte in sign[0].encode(errors="surrogatepass"))
