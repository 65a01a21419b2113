"""Finds the tasks that ``settings.TASKS`` names, and the mistakes that show only when those tasks are imported."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from importlib import import_module

from streamfw.errors import ConfigError
from streamfw.util.near import near

from .aliases import Alias
from .api import InvalidTask, Task, is_task
from .keys import arguments_of, field_mistakes
from .registry import UnknownTask, find


def named_task(path: str) -> Task:
    """Return the task with a path from the settings. Unlike one from the queue, that path may name any module. Raises
    `UnknownTask`, and what the module raises on import."""
    module = path.rpartition(".")[0]
    if all(part.isidentifier() for part in module.split(".")):
        try:
            import_module(module)
        except ModuleNotFoundError as error:
            if not f"{module}.".startswith(f"{error.name}."):
                raise
    value = _values_beside(path).get(path)
    return value if is_task(value) else find(path)


def _values_beside(path: str) -> dict[str, object]:
    module = path.rpartition(".")[0]
    return {f"{module}.{name}": value for name, value in getattr(sys.modules.get(module), "__dict__", {}).items()}


def reference_mistakes(alias: Alias) -> Iterator[ConfigError]:
    """Yield what is wrong with the tasks that a sound alias names."""
    for path in alias.task_options:
        for where, text in _of_options(alias, path):
            yield alias.mistake(f"['OPTIONS']['tasks'][{path!r}]{where}", text)
    for one in alias.schedules:
        where = f"['OPTIONS']['schedules'][{one.key!r}]"
        if isinstance(task := _task_or_mistake(one.path), str):
            yield alias.mistake(f"{where}['task']", task)
            continue
        try:
            arguments_of(task.using(backend=alias.name), one.args, one.kwargs)
        except (TypeError, InvalidTask) as error:
            yield alias.mistake(where, str(error))


def _of_options(alias: Alias, path: str) -> Iterator[tuple[str, str]]:
    if isinstance(task := _task_or_mistake(path), str):
        yield "", task
    elif task.module_path != path:
        yield "", f"the task is defined elsewhere: write {task.module_path!r}"
    else:
        yield from ((f"[{option!r}]", text) for option, text in field_mistakes(task, alias.task_options[path]))


def _task_or_mistake(path: str) -> Task | str:
    try:
        return named_task(path)
    except UnknownTask:
        values = _values_beside(path)
        if path in values:
            return f"{path} is no task: put @task above it"
        tasks = [name for name, value in values.items() if is_task(value)]
        return f"there is no task {path!r}{near(path, tasks) or ': write its module and its name, shop.tasks.report'}"
    except Exception as error:
        return f"the module of {path} cannot be imported: {error!r}"
