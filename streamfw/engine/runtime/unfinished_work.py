"""Deals with the work that a handler's call leaves unfinished: a publish that nobody awaits, or a running thread.

`WorkerState.coroutines` and `WorkerState.cancelled_threads` record that work. `finish_work` runs just outside the
middleware, so before a commit, and before a limit or the message's key is released. For a subscriber without layers,
the worker calls it. A transaction is rolled back before the wait for a thread, which may itself wait for a lock.
"""

import asyncio
import logging
from contextlib import suppress

from anyio import CancelScope

from streamfw.contracts.worker_state import WorkerState
from streamfw.outcome import SETTLED, Ack
from streamfw.unit_of_work import CURRENT_UNIT
from streamfw.vocabulary.missing_awaits import refuse_dropped_calls

logger = logging.getLogger("streamfw")


async def finish_work(worker: WorkerState, result: object) -> None:
    """Wait for the threads of a cancelled call. Raise `TypeError` if a call without a failure has dropped a publish.

    `result` is what the call has returned or raised.
    """
    if isinstance(result, GeneratorExit):  # The worker's coroutine is being closed, and can await nothing.
        return
    if worker.stop_reasons and CURRENT_UNIT.get(None) is None:  # A handler's own `asyncio.timeout` leaves no reason.
        await wait_for_threads(worker)

    coroutines = worker.coroutines
    worker.coroutines = []
    if isinstance(result, BaseException) and not isinstance(result, Ack) and result is not SETTLED:
        return
    try:
        refuse_dropped_calls(coroutines)
    except TypeError as error:
        if worker.phase != "committing":
            raise
        logger.error("%s: after the commit: %s", worker.subscriber, error)  # A failure would repeat committed work.


async def wait_for_threads(worker: WorkerState) -> None:
    """Wait for the threads of a cancelled call, as for that of a `def` handler, even if it is cancelled again."""
    if not worker.uses_executor:
        return
    with suppress(asyncio.CancelledError):
        await asyncio.sleep(0)  # asgiref raises before its cancellation has reached the executor.
    calls = worker.cancelled_threads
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
