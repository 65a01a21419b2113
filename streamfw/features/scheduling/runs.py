"""When a firing of a schedule was last published, for views.

A schedule's own time cannot tell: it also moves at the first start, with a new rule, and for a skipped firing, and a
firing by hand leaves it. So the store keeps a second time, under a name that no schedule has.
"""

from __future__ import annotations

import logging
from typing import Final

from streamfw.contracts.store.jobs import JobStore
from streamfw.contracts.store.schedules import ScheduleStore
from streamfw.errors import BrokerError
from streamfw.util.clock import wall_time

logger = logging.getLogger("streamfw")
_NEVER: Final = 0.0


def _key(schedule: str) -> str:
    return f"run.{schedule.removeprefix('schedule.')}"


async def time_of(store: ScheduleStore) -> float:
    """Return the time of a store, which all machines share."""
    return await store.jobs().now() if isinstance(store, JobStore) else wall_time()


async def last_run(store: ScheduleStore, schedule: str) -> float | None:
    """Return the `time_of` the store at the last firing, or None if none was noted."""
    return await store.fired(_key(schedule), _NEVER) or None


async def note_run(store: ScheduleStore, schedule: str) -> None:
    """Note that a firing was published. A failure is only logged, because the caller must not fire again."""
    try:
        await store.fire(_key(schedule), await store.fired(_key(schedule), _NEVER), await time_of(store), [])
    except BrokerError as error:
        logger.warning("%s has fired, but the time of that run is not stored: %s", schedule, error)
