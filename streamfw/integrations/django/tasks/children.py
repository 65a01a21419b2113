"""Runs the function of a task with ``run_in="process"`` in one of the app's child processes.

The task keeps its thread, which waits for the child. So signals, counts and outcomes are those of any other task, also
when the child is killed.
"""

from __future__ import annotations

import os
from functools import cache, partial

from django.apps import apps

from streamfw.app.stuck import TASK_HANDLERS
from streamfw.engine.assembly.built import Built
from streamfw.engine.runtime.offload.dispatch import Runner
from streamfw.engine.runtime.offload.target import Target
from streamfw.errors import ConfigError
from streamfw.integrations.django.urls import USED
from streamfw.jobs.history import Details
from streamfw.util.django_setup import VARIABLE

from .api import TaskResult
from .calls import Call
from .loading import load_project
from .references import named_task
from .results import result_of
from .values import arguments, storable

_task_at = cache(named_task)


class Children:
    """The way from the tasks of one app to its child processes. `built` is None in tests, which get no child."""

    def __init__(self) -> None:
        self.built: Built | None = None
        self._run: Runner

    def open(self, built: Built) -> None:
        """Allow one child for each worker of a queue. Call it before the app's processes start."""
        if built is self.built:
            return
        self.built = built
        handlers = list(TASK_HANDLERS)  # another handler may be unhashable
        workers = sum(one.declaration.workers for one in built.subscribers if one.declaration.handler in handlers)
        target = Target(where="a task", module=__name__, name=_call.__name__, prepare=partial(_prepare, set(USED)))
        self._run = built.offload.in_process(target, workers, on_demand=True)

    async def call(self, result: TaskResult, details: Details, call: Call) -> object:
        """Return the task's value or its error. A `SystemExit` that is raised here would end the event loop."""
        if not os.environ.get(VARIABLE):
            return ConfigError(call.task, f'run_in="process": a child process cannot find the settings: set {VARIABLE}')
        try:
            return await self._run(result.task.module_path, details, call, result.backend)
        except BaseException as error:
            return error


def _prepare(databases_of_brokers: set[str]) -> None:
    """Import the project when a child starts, so that no time limit pays for it."""
    USED.update(databases_of_brokers)
    if apps.ready:
        load_project()


def _call(path: str, details: Details, call: Call, alias: str) -> object:
    """Runs in the child. The parent has found a task at `path`, so its module may be imported."""
    result = result_of(details, call, _task_at(path), alias, "RUNNING")
    value, _ = storable(result.task.call(*arguments(result), **result.kwargs), call)
    return value
