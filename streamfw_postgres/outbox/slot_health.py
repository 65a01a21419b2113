"""Makes an app unhealthy while its outbox cannot write into the log, also if it runs no relay."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, Protocol, cast

from streamfw.broker import Health
from streamfw.brokerkit.signal import Signal
from streamfw.component import Component, RunningApp
from streamfw.errors import BrokerError
from streamfw_postgres.publish.emit_slots import MISSING, READY, STATE_SQL, USABLE_SQL, EmitSlots
from streamfw_postgres.sessions.dedicated import DedicatedConnection

log = logging.getLogger("streamfw.postgres")
ON_PRIMARY = 5.0  # seconds between two looks. There, only health depends on them
ON_STANDBY = 1.0
_IS_READ: Final = f"select exists (select from pg_replication_slots where slot_name = $1 and active and {USABLE_SQL})"


class _Host(Protocol):
    """See `PostgresConnection`."""

    publishing: DedicatedConnection


class OutboxSlotHealth(Component):
    """Looks at the slots `names` of the app's broker `store`. `former`: those that it would have without ``slot=``."""

    name = "outbox_slots"

    def __init__(self, store: str, slots: EmitSlots, names: Sequence[str], former: Sequence[str]) -> None:
        self._store = store
        self._slots = slots
        self._names = names
        self._former = former
        self._primary: DedicatedConnection
        self._standby: DedicatedConnection | None = None
        self._seen: set[str] = set()
        self._read_on_primary: set[str] = set()  # by a relay without log_host
        self._stopped = Signal()

    async def begin(self, app: RunningApp) -> None:
        """See `Component.begin`."""
        self._primary = cast(_Host, app.connection(self._store)).publishing
        if self._slots.settings.log_host is not None:
            self._standby = self._slots.standby()
        await self._look()
        if self._slots.trouble.text is None:
            with suppress(BrokerError):
                await self._warn_of_former_slots()

    async def _warn_of_former_slots(self) -> None:
        for slot in self._former:
            if await (self._standby or self._primary).value(STATE_SQL, slot) == READY:
                log.warning(
                    "the outbox has slot=%r, and its former slot %s still exists. Messages that wait there are only "
                    "sent by a relay without slot=. Afterwards, run `streamfw postgres slots --drop %s`",
                    *(self._names[0], slot, slot),
                )

    async def run(self) -> None:
        """See `Component.run`."""
        while not self.stopping:
            await self._stopped.wait_for(ON_PRIMARY if self._standby is None else ON_STANDBY)
            if not self.stopping:
                await self._look()

    async def _look(self) -> None:
        states = self._slots.states
        with suppress(BrokerError):  # the health of the broker tells that
            if self._standby is None:
                for slot in self._names:
                    states[slot] = await self._primary.value(STATE_SQL, slot)
            else:
                await self._slots.look_at_standby(self._standby, self._primary, self._names)
                faulty = [slot for slot in self._names if not self._slots.is_ready(slot)]
                self._read_on_primary = {slot for slot in faulty if await self._primary.value(_IS_READ, slot)}
        self._seen.update(slot for slot in self._names if states.get(slot) == READY)

    def stop(self) -> None:
        """See `Component.stop`."""
        self._stopped.set()

    async def close(self) -> None:
        """See `Component.close`."""
        if self._standby is not None:
            await self._standby.close()

    def health(self) -> Health:
        """See `Component.health`. An app may have a broker that it never stores for, and that has no relay."""
        slots = self._slots
        faulty = [slot for slot in self._names if not slots.is_ready(slot) and slot not in self._read_on_primary]
        for slot in faulty:
            is_used = slot in slots.needed or slot in self._seen or slots.states[slot] != MISSING
            if is_used or len(faulty) == len(self._names):
                return Health(False, f"the outbox refuses messages, because {slots.fault(slot)}")
        return Health(True, slots.trouble.text or "")
