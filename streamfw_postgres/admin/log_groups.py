"""The status of the groups that read the write-ahead log, for ``status`` and the dashboard."""

from __future__ import annotations

from collections.abc import Sequence

from streamfw.broker import Subscription
from streamfw.contracts.administration import LogStatus, QueueStatus
from streamfw_postgres.wal.change import LogSource
from streamfw_postgres.wal.gaps import Gap, gap_sentence
from streamfw_postgres.wal.handover import former_slots
from streamfw_postgres.wal.plans import LogServer
from streamfw_postgres.wal.setup import SlotStatus, read_slots

from .standby import read_standby

__all__ = ["read_log_groups"]


async def read_log_groups(
    server: LogServer, subscriptions: Sequence[Subscription], gaps: Sequence[Gap]
) -> list[QueueStatus]:
    """Return a status for each subscription to the log. Its worst shard counts. Raises `BrokerError`."""
    standby = await read_standby(server)
    slots = {} if standby.error else {slot.name: slot for slot in await read_slots(server.reader)}
    found = []
    for one in subscriptions:
        if not isinstance(one.source, LogSource):
            continue
        names = [one.source.slot_of(one.group, shard) for shard in range(one.source.shard_count)]
        names += [old.slot for old in await former_slots(server, names[0]) if not old.passed and old.slot not in names]
        own = [slots[name] for name in names if name in slots]
        faults = [fault for name in names if (fault := _fault(name, slots.get(name)))]
        own_gaps = [theirs for name in names if (theirs := [gap for gap in gaps if gap.slot == name])]
        log = LogStatus(
            behind=max(slot.behind or 0 for slot in own) + standby.unreplayed if own else None,
            unreplayed=standby.unreplayed,
            fault=standby.problem if standby.error else next(iter(faults), ""),
            gap=gap_sentence(own_gaps[0]) if own_gaps else "",
            obstacle="" if standby.error else standby.problem,
        )
        found.append(QueueStatus(name=one.name, group=one.group, consumers=sum(slot.active for slot in own), log=log))
    return found


def _fault(name: str, slot: SlotStatus | None) -> str:
    if slot is None:
        return (
            f"slot {name!r} is missing, so no changes are kept: create it with `streamfw postgres wal --app MODULE:APP`"
        )
    if slot.reason:
        return f"slot {name!r} is lost, with its waiting changes: {slot.reason}"
    return ""
