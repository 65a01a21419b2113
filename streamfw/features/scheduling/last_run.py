"""Stores when a firing of a schedule was last published. The scheduler writes this time, and the dashboard shows it.

The time that the store keeps for the schedule itself is no substitute. It also moves at the first start, with a new
rule, and for a skipped firing, and a manual firing does not advance it. So the store keeps a second time, under a name
that no schedule has.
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


def _last_run_key(schedule: str) -> str:
    return f"run.{schedule.removeprefix('schedule.')}"


async def store_time(store: ScheduleStore) -> float:
    """Return the time of a store, which all machines share."""
    return await store.jobs().now() if isinstance(store, JobStore) else wall_time()


async def last_run(store: ScheduleStore, schedule: str) -> float | None:
    """Return the store's time at the last firing, or None if none was recorded."""
    return await store.fired(_last_run_key(schedule), _NEVER) or None


async def record_run(store: ScheduleStore, schedule: str) -> None:
    """Record that a firing was published. A failure is only logged, because the caller must not fire again."""
    try:
        await store.fire(
            _last_run_key(schedule), await store.fired(_last_run_key(schedule), _NEVER), await store_time(store), []
        )
    except BrokerError as error:
        logger.warning("%s has fired, but the time of that run is not stored: %s", schedule, error)
