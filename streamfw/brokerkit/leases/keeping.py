"""The tasks that keep a lease: of rows, shards, permits, the claims of an inbox, or a member of a group.

A renewal waits for nothing beyond its own pace. So each lease has a task of its own, which asks only the server that
stores this lease. On a database, the task also uses the session for renewals, because other sessions may be taken by
statements whose timeouts are longer than a term. `term` has the pauses, and `pace` the limits for a silent server.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable

from streamfw.brokerkit.trouble import Trouble
from streamfw.contracts.supervisor import DONE, Pause, Supervisor

from .term import RENEW_AFTER, retry_pause


def keep_renewing(
    tasks: Supervisor,
    what: str,
    renew: Callable[[], Awaitable[Pause]],
    term: float,
    trouble: Trouble | None = None,
    wake: asyncio.Event | None = None,
    first: float = 0.0,
) -> None:
    """Renew a lease ten times per term, and soon after any error. See `Supervisor.repeat`."""
    pause = RENEW_AFTER * term
    tasks.repeat(f"renewing {what}", renew, pause, first=first, retry=retry_pause(term), trouble=trouble, wake=wake)


def keep_leaving(tasks: Supervisor, leave: Callable[[], Awaitable[None]], term: float) -> None:
    """Try to end the membership of a closed source until it has expired, because the other members wait for that."""
    expiry = time.monotonic() + term

    async def step() -> Pause:
        if time.monotonic() < expiry:
            await leave()
        return DONE

    tasks.child().repeat("leaving a group", step, retry=retry_pause(term), limit=term)
