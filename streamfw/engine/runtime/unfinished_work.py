"""Deals with the work that a handler's call leaves unfinished: a publish that nobody awaits, or a running thread.

`WorkerState.coroutines` and `WorkerState.cancelled_threads` record that work. `finish_work` runs just outside the
middleware, so before a commit, and before a limit or the message's key is released. For a subscriber without layers,
the worker calls it.
"""

import asyncio
import logging
from contextlib import suppress

from anyio import CancelScope

from streamfw.contracts.worker_state import ExecutorCall, WorkerState
from streamfw.outcome import Ack
from streamfw.vocabulary.missing_awaits import refuse_dropped_calls

logger = logging.getLogger("streamfw")


async def finish_work(worker: WorkerState, result: object) -> None:
    """Wait for the threads of a cancelled call. Raise `TypeError` if a call without a failure has dropped a publish.

    `result` is what the call has returned or raised.
    """
    if isinstance(result, GeneratorExit):  # The worker's coroutine is being closed, and can await nothing.
        return
    if worker.cancelled_threads and worker.stop_reasons:  # A handler's own `asyncio.timeout` leaves no such reason.
        await _wait_for_threads(worker, worker.cancelled_threads)

    coroutines = worker.coroutines
    worker.coroutines = []
    has_failed = isinstance(result, BaseException) and not isinstance(result, Ack)
    if not has_failed and worker.phase != "committing":  # A failure after the commit would repeat committed work.
        refuse_dropped_calls(coroutines)


async def _wait_for_threads(worker: WorkerState, calls: list[ExecutorCall]) -> None:
    """Wait as for the thread of a `def` handler, whatever cancels this task meanwhile."""
    if all(call.future.done() for call in calls):
        return
    if not worker.is_drained:  # The drain has a warning of its own.
        logger.warning(
            "%s: message %s was cancelled, but its thread cannot be stopped, so the worker waits for that thread",
            worker.subscriber,
            worker.format_ids(3),
            extra={"subscriber": worker.subscriber, "message_ids": worker.message_ids},
        )
    with CancelScope(shield=True):  # anyio's scopes cancel again at every iteration of the loop
        for call in calls:
            worker.record_wait_for_thread(call.thread)
            ended = asyncio.wrap_future(call.future)
            while not ended.done():
                with suppress(asyncio.CancelledError):
                    await asyncio.wait((ended,))
            ended.exception()  # The cancellation decides the outcome, so asyncio must not log the thread's error.
    worker.record_thread_end()
