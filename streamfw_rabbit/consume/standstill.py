"""Begins no handler after the process stood still for so long that the server may have ended its connection.

The server ends a connection that is silent for two heartbeat intervals, and gives its messages to other processes. A
process that was suspended, or whose event loop was blocked, reads of that only some turns of the loop later. So the
pump is held until the server has answered a request. If the connection has ended, the source has dropped its
deliveries by then.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from typing import Final

from streamfw.broker import Subscription
from streamfw.contracts.supervisor import DONE, Pause, Supervisor
from streamfw_rabbit.amqp.supervisor import ConnectionSupervisor
from streamfw_rabbit.settings import Settings

# In heartbeat intervals. The server waits for two, and our last heartbeat may be half an interval old.
_SURE: Final = 1.25
_TICK: Final = 0.25
_PAUSE: Final = 0.1  # seconds between two requests


class Standstill:
    """Watches the clock for one source, from `start` to `close`. `resume` continues the pump, if the source may."""

    def __init__(
        self,
        subscription: Subscription,
        settings: Settings,
        consuming: ConnectionSupervisor,
        resume: Callable[[], None],
        owner: Supervisor,
    ) -> None:
        self._subscription = subscription
        self._settings = settings
        self._consuming = consuming
        self._resume = resume
        self._sure_until = math.inf
        self._timer: asyncio.TimerHandle | None = None
        self._tasks = owner.child()

    def start(self) -> None:
        """Begin to watch. Without heartbeats, the server ends no silent connection."""
        if self._settings.heartbeat:
            self._vouch()

    async def close(self) -> None:
        """Stop watching."""
        self._sure_until = math.inf
        if self._timer is not None:
            self._timer.cancel()
        await self._tasks.close()

    def _vouch(self) -> None:
        heartbeat = self._settings.heartbeat
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(_TICK * heartbeat, self._tick)
        self._sure_until = time.monotonic() + _SURE * heartbeat
        self._subscription.pump.claims_valid_for(_SURE * heartbeat, self._check)

    def _tick(self) -> None:
        if time.monotonic() < self._sure_until:
            self._vouch()
        else:
            self._check()

    def _check(self) -> None:
        if time.monotonic() < self._sure_until:
            return
        self._subscription.pump.hold()
        self._tasks.repeat("asking after a standstill", self._ask, retry=_PAUSE)

    async def _ask(self) -> Pause:
        """Open a channel, which needs no rights. The process may stand still again before it reads the answer."""
        timeout = self._settings.connect_timeout
        connection = await self._consuming.connected(timeout)
        channel = await connection.channel(timeout=timeout)
        asked_at = time.monotonic()
        await channel.close()
        if time.monotonic() - asked_at > _SURE * self._settings.heartbeat:
            return None
        self._vouch()
        self._resume()
        return DONE
