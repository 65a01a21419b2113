"""How long a member can be sure that its group has not removed it. `membership` explains what depends on that."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable

from streamfw.broker import Subscription
from streamfw.errors import BrokerRefused
from streamfw_kafka.settings import Settings

SURE = 0.9  # of the session timeout or the rebalance timeout; the rest is for ending handlers and joining
TWINS = 3  # a static member that was removed so often in a row has a twin


class Session:
    """`on_doubt` is called when the session may end. `removals`: when the group removed the member or its predecessors.

    `in_doubt`: the member has held its handlers back for that reason.
    """

    def __init__(
        self, subscription: Subscription, settings: Settings, on_doubt: Callable[[], None], removals: list[float]
    ) -> None:
        self._subscription = subscription
        self._settings = settings
        self._on_doubt = on_doubt
        self._removals = removals
        self._timer: asyncio.TimerHandle | None = None
        self._sure_until = math.inf
        self.in_doubt = False

    def extend(self, alive_at: float) -> bool:
        """Note that the session was alive at this monotonic time. Return whether it surely still is."""
        self.stop_timer()
        left = alive_at + SURE * self._settings.session_timeout - time.monotonic()
        if left <= 0:
            self._on_doubt()
            return False
        if self._subscription.ordered_by is not None or limits_keys(self._subscription):
            self._timer = asyncio.get_running_loop().call_later(left, self._on_doubt)
        self._sure_until = time.monotonic() + left
        self._subscription.pump.claims_valid_for(left, self._check)
        return True

    def stop_timer(self) -> None:
        """Cancel the call of `on_doubt` that would end running handlers."""
        if self._timer is not None:
            self._timer.cancel()

    def _check(self) -> None:
        """Called before a handler begins. After a suspension, that is earlier than any timer or heartbeat."""
        if time.monotonic() >= self._sure_until:
            self._on_doubt()

    def note_removal(self) -> BrokerRefused | None:
        """Return an error if two processes have the same ``group.instance.id``. They remove each other again and again,
        and both believe that they own the partitions. aiokafka sends no instance id with heartbeats and commits, so the
        server does not tell them."""
        settings = self._settings
        now = time.monotonic()
        self._removals[:] = [at for at in self._removals if now - at < settings.session_timeout] + [now]
        if not settings.static_member or len(self._removals) < TWINS:
            return None
        return BrokerRefused(
            f"{self._subscription!r}: thrown out of the group {len(self._removals)} times in "
            f"{settings.session_timeout:g} s: another process uses static_member="
            f"{settings.static_member!r} as well; give each process its own"
        )


def limits_keys(subscription: Subscription) -> bool:
    """Return whether a `Limit` by key relies on each key having one owner."""
    permits = subscription.permits
    return permits is not None and permits.by_key
