"""Lets a call wait for a worker that has its task.

In a rolling deploy, new code enqueues a task while old workers still run. A worker cannot tell such a task from one
that was removed. So it gives the call back without using an attempt, and only an hour of that makes a dead letter. The
job's history records each time. So the hour is the same for all processes, and excludes a delay or a backlog before it.
"""

import logging
from itertools import takewhile
from typing import Final

from streamfw.jobs.history import GivenBack, Run

from .api import Task
from .registry import UnknownTask, find_task

logger = logging.getLogger("streamfw")
_MAX_WAIT_SECONDS: Final = 3600.0


def find_task_or_wait(path: str, history: list[Run]) -> Task:
    """Return the task at a path, or raise `GivenBack`. After an hour of that, raise what `find_task` raises.

    `history` ends with the current run.
    """
    try:
        return find_task(path)
    # An `ImportError`: a deploy has replaced the files, and a new module needs a new name from an imported one.
    except (UnknownTask, ImportError) as error:
        *earlier, current = history
        given_back = list(takewhile(lambda run: run.given_back, reversed(earlier)))
        waited = current.started - given_back[-1].started if given_back else 0.0
        if waited >= _MAX_WAIT_SECONDS:
            raise
        outcome = GivenBack(min(max(waited / 2, 1.0), 60.0))
        outcome.reason = f"waits up to an hour for a worker that has its task, as is usual during a deploy: {error}"
        if not given_back:
            logger.warning("a call of %r %s", path[:200], outcome.reason, exc_info=isinstance(error, ImportError))
        raise outcome from None
