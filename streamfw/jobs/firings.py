"""Makes the record of a firing by `App.fire`. The app need not run."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from contextlib import AbstractAsyncContextManager

from streamfw.broker import Connection
from streamfw.contracts.store.jobs import JobStore
from streamfw.errors import BrokerError

from .keeper import Keeper
from .keys import key_of
from .kinds import JobRecord

logger = logging.getLogger("streamfw")


def keeper_of_firings(components: Iterable[object], name: str) -> Keeper | None:
    """Return the keeper of a built app, if a firing by hand of the schedule with this queue is a job."""
    return next((one for one in components if isinstance(one, Keeper) and name not in one.sets.unrecorded), None)


async def record_firing(keeper: Keeper, store: AbstractAsyncContextManager[Connection], name: str, id: str) -> None:
    """Add the record of a published firing. A failure is only logged, because the caller must not fire again."""
    record = JobRecord(key_of(id), name, "waiting", keep=keeper.sender.keep_open)
    try:
        async with store as connection:
            await JobStore.of(connection).jobs().add([record])
    except BrokerError as error:
        logger.warning("firing %s is published, but it has no record until it is handled: %s", id, error)
