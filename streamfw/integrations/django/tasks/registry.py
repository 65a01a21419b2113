"""Finds the task for a path from the queue.

Whoever can write to the queue chooses the path. So only tasks are returned, and a module is imported only if its
source shows that it defines the task. The path must lie in an installed application, or in a module that is imported
already. The old module of a moved task is only read, because any script that imports a task looks the same.
Only plain imports and assignments are followed there. A module that computes the old name in another way has to be
imported by a ``tasks.py``.
"""

from __future__ import annotations

import inspect
import sys
from functools import lru_cache
from importlib import import_module
from types import FunctionType, ModuleType
from typing import Final

from django.apps import apps

from streamfw.errors import MessageError

from .api import Task, is_task
from .sources import defines_task, module_of, origins, source_of

_MOST_STEPS: Final = 100  # imports and assignments that one search follows
_tasks: Final[dict[str, Task]] = {}


class UnknownTask(MessageError):
    """A path from the queue names no task of this process."""

    def __init__(self, path: str) -> None:
        super().__init__(
            f"there is no task {path[:200]!r}. If it was moved or renamed, let its old name stand for it again, as in "
            "`old = new`, and requeue the dead letter. Otherwise import its module in the tasks.py of an installed "
            "application"
        )


def register(task: Task) -> None:
    """Note a task. Django validates each one when it is defined."""
    _tasks[task.module_path] = task


def forget(module: str) -> None:
    """Forget the tasks that a module has defined before its import failed."""
    for path, task in list(_tasks.items()):
        if task.func.__module__ == module:
            _tasks.pop(path, None)


def find(path: str) -> Task:
    """Return the task that this path stands for. Raises `UnknownTask`, and what the task's module raises on import."""
    return _loaded(path) or _searched(path)


@lru_cache(maxsize=1024)
def _searched(path: str) -> Task:
    found = _in_sources(path, set()) if apps.get_containing_app_config(path) else []
    if len({task.module_path for task in found}) != 1:  # with several, only the old module's code could decide
        raise UnknownTask(path)
    return found[0]


def _loaded(path: str) -> Task | None:
    if (task := _tasks.get(path)) is not None:
        return task
    # A moved task comes here, and a task of another backend for which only the publisher has called `using`.
    value = _value_at(path)
    if type(value) is FunctionType:  # as in `send = task(deliver)`, whose path ends with `deliver`
        task = _tasks.get(f"{value.__module__}.{value.__qualname__}")
        return task if task is not None and task.func is value else None
    return value if is_task(value) else None


def _value_at(path: str) -> object:
    """Return what the imported modules and their classes have at a path, or None. None of their code runs."""
    first, *names = path.split(".")
    value: object = sys.modules.get(first)
    for name in names:
        first = f"{first}.{name}"
        if not issubclass(type(value), ModuleType | type):
            return None
        inner = inspect.getattr_static(value, name, None)
        # A package may give a task the name of its module.
        value = inner if first == path else sys.modules.get(first, inner)
    return value.__func__ if type(value) is staticmethod else value


def _in_sources(path: str, seen: set[str]) -> list[Task]:
    """Return the tasks to which the sources lead from a path, and import the modules that define them."""
    parts = path.split(".")
    if path in seen or len(seen) > _MOST_STEPS or "__main__" in parts or not all(map(str.isidentifier, parts)):
        return []
    seen.add(path)
    if len(parts) < 2 or (spec := module_of(path)) is None:
        return []
    if spec.name not in sys.modules and not defines_task(source := source_of(spec), parts[-1]):
        name, dot, rest = path.removeprefix(f"{spec.name}.").partition(".")
        return [task for origin in origins(source, spec, name) for task in _in_sources(origin + dot + rest, seen)]
    try:
        import_module(spec.name)  # also waits while another thread imports it
    except BaseException:
        forget(spec.name)
        raise
    task = _loaded(path)
    return [] if task is None else [task]
