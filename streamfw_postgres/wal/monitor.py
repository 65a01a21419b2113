"""Watches a slot while this process reads it: whether it moves, and how much of the log the server keeps for it."""

from __future__ import annotations

import time

from .handover import Handover
from .old_slots import left_on_primary, left_sentence
from .plans import LogServer
from .routes import Routes
from .setup import SlotStatus, read_slots
from .standby_lag import StandbyLag


class SlotMonitor:
    """The facts for the health and the gauges of one slot."""

    def __init__(self, slot: str, server: LogServer, routes: Routes, handover: Handover, standby: StandbyLag) -> None:
        self._slot = slot
        self._server = server
        self._routes = routes
        self._handover = handover
        self._standby = standby
        self.status: SlotStatus | None = None
        """The slot's status at the last `look`. None while another process reads."""
        self.old_slot: SlotStatus | None = None
        """The same for the slot that was read on the primary before ``log_host=`` was added."""
        self.preparing: float | None = None
        """Since when changes wait for the database."""

    async def look(self) -> None:
        """Read the status, and see whether the server still has our tables. A table that was dropped and created again
        is a new one. Raises `BrokerError`."""
        (self.status,) = await read_slots(self._server.reader, self._slot) or (None,)
        if self._server.is_standby:
            (self.old_slot,) = await left_on_primary(self._server, self._slot) or (None,)
            if self.old_slot is not None:
                self._routes.warn(left_sentence(self._slot))
        await self._routes.watch()

    def trouble(self, max_retained: int, max_stall: float) -> str | None:
        """Return why the slot is unhealthy, or None. See `Wal` for the limits."""
        if (stall := self._handover.stall(max_stall)) is not None:
            return stall
        if self._routes.broken is not None:
            return self._routes.broken
        if (since := self.preparing) is not None and time.monotonic() - since > max_stall:
            return f"slot {self._slot!r} does not move: it waits for a locked table, or a standby"
        if stall := self._standby.stall(max_stall):
            return f"slot {self._slot!r} does not move: {stall}"
        if self.old_slot is not None and self.old_slot.retained > max_retained:
            return left_sentence(self._slot)
        slot = self.status
        if slot is not None and slot.status == "unreserved":
            return f"the server may soon remove what slot {slot.name!r} needs (max_slot_wal_keep_size)"
        if slot is not None and slot.retained > max_retained:
            return f"the server keeps {slot.retained:,} bytes of its log for slot {slot.name!r}"
        return None
