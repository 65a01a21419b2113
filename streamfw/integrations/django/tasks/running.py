"""The handler of a queue: it runs one task in its thread, and sends Django's signals.

Theory of operation
    ``task_finished`` must say what the record will say, and is sent before the runtime decides. So the handler asks
    the policy, and looks whether it was timed out or cancelled. Every error of a task uses an attempt (`ON_ERROR`).
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import time
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Final

from asgiref.sync import async_to_sync
from django.db import connections
from django.dispatch import Signal
from django.utils import timezone

from streamfw.app.frozen import show_tasks
from streamfw.brokerkit.private.django import set_return_value
from streamfw.contracts.slot import SLOT, Slot
from streamfw.engine.runtime.calling.second_look import Refused
from streamfw.engine.runtime.offload.task_calls import TASK_CALLS, TaskCall
from streamfw.errors import MessageError, StreamError
from streamfw.errors.in_full import class_path, full_traceback
from streamfw.jobs.history import Details, Wrapped, current_details
from streamfw.jobs.progress import PROGRESS, Progress
from streamfw.jobs.recorder import Cancelled
from streamfw.observe.task_counts import count_attempt
from streamfw.outcome import ACK, Backoff, DeadLetter, ErrorRule, Outcome, Retry
from streamfw.outcome.deciding import Ending
from streamfw.outcome.policy import CallOptions
from streamfw.util.waiting import run_in

from .aliases import Alias
from .api import RESULTS, TaskResult, base, signals
from .calls import Call
from .children import Children
from .registry import find
from .results import removed, result_of
from .values import BadResult, arguments, storable

logger = logging.getLogger("streamfw")
_LOOK: Final = 0.05  # seconds between two looks whether an async task or a child process has to stop


class TaskExited(Wrapped):
    """A task has raised something that would end the worker, such as `SystemExit`."""


_HOPELESS: Final = (BadResult, MessageError)
ON_ERROR: Final[Mapping[type[BaseException], ErrorRule]] = {
    **dict.fromkeys(_HOPELESS, DeadLetter),
    StreamError: Retry,
    Exception: Retry,
}


def handler_of(alias: Alias, sender: type, name: str, children: Children) -> Callable[..., bytes]:
    """Return a handler with this name. `sender` is the class of the alias's backend."""

    def handler(body: bytes) -> bytes:
        return _run(Call.of(body), alias, sender, children)

    handler.__name__ = name
    handler.__qualname__ = name
    return handler


def _run(call: Call, alias: Alias, sender: type, children: Children) -> bytes:
    result = None
    details = current_details()
    began = time.monotonic()
    if details is None:
        raise MessageError("the id of this message is that of another job: create a task with its enqueue()")
    try:
        task = find(call.task)
        if options := alias.options_of(task):
            _choose(options)
        result = result_of(details, call, task, alias.name, "RUNNING")
        _send(signals.task_started, sender, result)
        in_child = options.get("run_in") == "process" and children.built is not None
        value, stored = storable(_call(result, details, call, children if in_child else None), call)
    except Refused:  # the message was lost while it waited for a child process
        raise
    except BaseException as error:
        if SLOT.get().drained and not SLOT.get().expired and not isinstance(error, Outcome):
            raise  # the worker stops, and another one repeats the task
        if result is not None:
            count_attempt(result.task.module_path, time.monotonic() - began, failed=True)
        if not _ending(error).comes_again:
            _fail(result or result_of(details, call, removed(call.task), alias.name, "RUNNING"), error, sender)
        if isinstance(error, Exception):
            raise
        raise TaskExited(f"the task has raised {error!r}") from error
    count_attempt(result.task.module_path, time.monotonic() - began, failed=False)
    if not RESULTS.problem:  # only the receivers of `task_finished` read it here
        set_return_value(result, value)
    _finish(result, "SUCCESSFUL", sender)
    return stored


def _choose(options: Mapping[str, Any]) -> None:
    """Give the runtime the options of this call."""
    slot = SLOT.get()
    chosen = CallOptions()
    if "timeout" in options:
        chosen["timeout"] = options["timeout"]
    if "backoff" in options:
        chosen["backoff"] = options["backoff"] or Backoff()
    if "attempts" in options:
        chosen["attempts"] = options["attempts"]
    slot.choose(chosen)


def _call(result: TaskResult, details: Details, call: Call, children: Children | None) -> object:
    """Return the value of the task. A timeout or a cancellation replaces whatever the task has done."""
    task = result.task
    slot = SLOT.get()
    progress = PROGRESS.get()
    running = TaskCall(task.module_path, in_child=children is not None)
    TASK_CALLS[slot] = running
    try:
        if children is not None:
            return _wait_for_child(partial(children.call, result, details, call), slot, progress)
        show_tasks()
        if inspect.iscoroutinefunction(task.func):
            function = partial(task.acall, *arguments(result), **result.kwargs)
            return async_to_sync(_stoppable)(partial(running.acall, function), slot, progress)
        return running.call(partial(task.call, *arguments(result), **result.kwargs))
    except Exception as error:
        if _ending(error).outcome is not ACK:
            raise
        return None
    finally:
        slot.wait()  # the receivers of `task_finished` cannot make the task late
        del TASK_CALLS[slot]
        if running.interrupted:  # perhaps in the middle of a driver's exchange with its server
            connections.close_all()
        if progress.cancelled:
            raise Cancelled("the task was cancelled")
        if slot.expired:
            raise TimeoutError(f"{task.module_path} ran longer than its timeout")


def _wait_for_child(work: Callable[[], Awaitable[object]], slot: Slot, progress: Progress) -> object:
    answer = run_in(slot.task.get_loop(), _stoppable(work, slot, progress))
    if isinstance(answer, BaseException):
        raise answer
    return answer


async def _stoppable(work: Callable[[], Awaitable[object]], slot: Slot, progress: Progress) -> object:
    """Await the work of a task's thread. The runtime cannot cancel a thread, so its wish is looked for."""
    running = asyncio.current_task()
    assert running is not None

    async def watch() -> None:
        while not (slot.expired or slot.drained or progress.cancelled):  # noqa: ASYNC110 - another thread sets them
            await asyncio.sleep(_LOOK)
        running.cancel()

    watcher = asyncio.create_task(watch())
    try:
        return await work()
    finally:
        watcher.cancel()


def _ending(error: BaseException) -> Ending:
    slot = SLOT.get()
    return slot.pool.policy.ending(slot.messages[0], error, slot.options)


def _fail(result: TaskResult, error: BaseException, sender: type) -> None:
    """Call it inside ``except``, because Django logs the current exception."""
    if isinstance(error, Wrapped):
        error = error.__cause__ or error
    result.errors.append(base.TaskError(exception_class_path=class_path(type(error)), traceback=full_traceback(error)))
    _finish(result, "FAILED", sender)


def _finish(result: TaskResult, status: str, sender: type) -> None:
    object.__setattr__(result, "status", base.TaskResultStatus[status])
    object.__setattr__(result, "finished_at", timezone.now())
    _send(signals.task_finished, sender, result)


def _send(signal: Signal, sender: type, result: TaskResult) -> None:
    """Send a signal. The error of a receiver is logged, and changes nothing."""
    try:
        signal.send_robust(sender, task_result=result)
    except BaseException:
        logger.exception("a receiver of a signal of task %s has failed", result.id)
