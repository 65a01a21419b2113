"""Knows whether the replication slots of an outbox exist, because a message in the log is lost without its slot.

Theory of operation
    On the primary, the statement that writes a message checks the slot itself. The slots of a standby (`log_host`)
    cannot be seen from there, so a publish relies on the last look at the standby. A running app looks every second.
    Without one (``using=``), a publish looks if the last look is too old. A slot that was missing is always looked for
    again, so a new one counts at once.

    A standby that does not answer keeps its slots, so its last answer stays. If a slot was lost meanwhile, its reader
    reports the gap. If it has never answered, the primary tells whether the slot was ever created, because a first slot
    is no gap.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from streamfw.brokerkit.trouble import Trouble
from streamfw.errors import BrokerError
from streamfw.util.waiting import with_loop
from streamfw_postgres.sessions.dedicated import DedicatedConnection
from streamfw_postgres.wal.emitted import EmittedMessages
from streamfw_postgres.wal.invalidation import REASON_SQL, why_lost

if TYPE_CHECKING:
    from streamfw_postgres.settings import Settings


log = logging.getLogger("streamfw.postgres")
FRESH = 5.0  # seconds for which a publish relies on a look at the standby
_ASKING: Final = 2.0  # seconds for a look
_AWAY: Final = 10.0  # seconds until a publish waits for a standby again that did not answer
_PURPOSE: Final = "checking the outbox's slot"
READY: Final = "ready"
MISSING: Final = "missing"
# A slot that is still being created begins behind what is committed now.
USABLE_SQL: Final = """database = current_database() and plugin = 'pgoutput' and confirmed_flush_lsn is not null
  and wal_status is distinct from 'lost'"""
"""Whether a row of ``pg_replication_slots`` will get a message."""
STATE_SQL: Final = f"""
select coalesce((select case when {USABLE_SQL} then '{READY}' when database = current_database() then {REASON_SQL} end
  from pg_replication_slots s where slot_name = $1), '{MISSING}')"""
"""$1 slot. `READY`, `MISSING`, or why it is lost."""


class EmitSlots:
    """The slots of the outboxes of one broker, for all its connections and threads."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.states: dict[str, str] = {}
        """The last value of `STATE_SQL` for each slot."""
        self.needed: set[str] = set()
        """The slots for which a publish was refused."""
        self._names: dict[tuple[str, str], str] = {}
        self._due: dict[str, float] = {}  # when the look at each slot is too old
        self._answered: set[str] = set()  # the slots whose state is from the standby
        self.trouble = Trouble(log, "checking the outbox's replication slot on log_host")

    def note(self, source: EmittedMessages, group: str) -> None:
        """Note where a group reads its messages."""
        self._names[source.name, group] = source.slot_of(group)

    def slot_of(self, name: str, group: str) -> str:
        """Return the slot for the messages of a name."""
        return self._names.get((name, group)) or EmittedMessages(name).slot_of(group)

    def is_ready(self, slot: str) -> bool:
        """Return whether a slot had no fault at the last look."""
        return self.states.get(slot, READY) == READY

    def fault(self, slot: str) -> str:
        """Return why messages cannot be written for a slot."""
        state = self.states.get(slot, MISSING)
        create = "run `streamfw postgres wal --app MODULE:APP` of the relay"
        where = "in this database" if self.settings.log_host is None else f"on log_host {self.settings.log_host}"
        if self.settings.log_host is not None and slot not in self._answered:
            return (
                f"log_host {self.settings.log_host} does not answer, and the primary has no sign that replication slot "
                f"{slot!r} was ever created: check log_host, and {create}"
            )
        if state in (MISSING, READY):  # it may have appeared after the statement that missed it
            return (
                f"replication slot {slot!r} is missing {where}: {create}. If another database has a slot of this name, "
                "choose another Outbox(group=) or Outbox(slot=)"
            )
        return (
            f"replication slot {slot!r} is lost {where}: {why_lost(state)}. Drop it with `streamfw postgres slots "
            f"--drop {slot}`, and {create}"
        )

    def is_fresh(self, slot: str) -> bool:
        """Return whether a publish may rely on the last look at the standby."""
        return time.monotonic() < self._due.get(slot, 0.0)

    def standby(self) -> DedicatedConnection:
        """Return a new connection to the standby."""
        assert self.settings.log_host is not None
        connect = self.settings.database().at(self.settings.log_host).connect_direct
        return DedicatedConnection(_PURPOSE, connect, _ASKING)

    async def look_at_standby(
        self, role: DedicatedConnection, primary: DedicatedConnection, slots: Sequence[str]
    ) -> None:
        """Note the states of these slots. Raises `BrokerError` if the primary is needed, and does not answer either."""
        seconds = FRESH
        try:
            async with asyncio.timeout(_ASKING):
                for slot in slots:
                    self.states[slot] = await role.value(STATE_SQL, slot)
                    self._answered.add(slot)
        except (BrokerError, TimeoutError) as error:
            role.terminate()
            self.trouble.failed(error)
            seconds = _AWAY
        else:
            self.trouble.worked()
        for slot in slots:
            if slot not in self._answered and self.states.get(slot) != READY:
                self.states[slot] = READY if await self._was_created(primary, slot) else MISSING
        self._due.update(dict.fromkeys(slots, time.monotonic() + seconds))

    async def _was_created(self, primary: DedicatedConnection, slot: str) -> bool:
        from streamfw_postgres.wal.publications import has_had_slot
        from streamfw_postgres.wal.slot_records import SlotRecords

        if await primary.run(partial(has_had_slot, slot)):
            return True
        return bool(await SlotRecords(primary, self.settings.schema).read(slot))  # its publication has another name

    async def look_once(self, slot: str) -> None:
        """Look at the standby from any thread, also without an event loop. Raises `BrokerError`."""

        async def look() -> None:
            role = self.standby()
            primary = DedicatedConnection(_PURPOSE, self.settings.database().connect_direct, _ASKING)
            try:
                await self.look_at_standby(role, primary, [slot])
            finally:
                await role.close()
                await primary.close()

        await with_loop(look())
