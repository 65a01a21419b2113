"""The status of the groups that read the write-ahead log, for ``status`` and the dashboard."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from streamfw.broker import Subscription
from streamfw.contracts.administration import LogStatus, QueueStatus
from streamfw_postgres.wal.change import LogSource, Wal
from streamfw_postgres.wal.gaps import Gap, gap_sentence
from streamfw_postgres.wal.handover import former_slots
from streamfw_postgres.wal.plans import LogServer
from streamfw_postgres.wal.setup import SlotStatus, read_slots
from streamfw_postgres.wal.standby_lag import absent_standbys

from .copy_progress import with_copy_progress
from .standby import read_standby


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
        names = await _slot_names(server, one.source, one.group)
        own = [slots[name] for name in names if name in slots]
        if server.is_standby:
            obstacle = "" if standby.error else standby.problem
        else:
            obstacle = await absent_standbys(server.primary, names)
        log = LogStatus(
            behind=max(slot.behind or 0 for slot in own) + standby.unreplayed if own else None,
            unreplayed=standby.unreplayed,
            fault=standby.problem if standby.error else _first_fault(names, slots),
            gap=_first_gap(names, gaps),
            obstacle=obstacle,
        )
        if own and isinstance(one.source, Wal) and one.source.snapshot:
            log = await with_copy_progress(server, one.source, one.group, log)
        found.append(QueueStatus(name=one.name, group=one.group, consumers=sum(slot.active for slot in own), log=log))
    return found


async def _slot_names(server: LogServer, source: LogSource, group: str) -> list[str]:
    """Return the slots of a group's shards, and those of former shards that still have to be read."""
    names = [source.slot_of(group, shard) for shard in range(source.shard_count)]
    former = await former_slots(server, names[0])
    return names + [old.slot for old in former if not old.passed and old.slot not in names]


def _first_fault(names: Sequence[str], slots: Mapping[str, SlotStatus]) -> str:
    for name in names:
        if name not in slots:
            command = "streamfw postgres wal --app MODULE:APP"
            return f"slot {name!r} is missing, so no changes are kept: create it with `{command}`"
        if reason := slots[name].reason:
            return f"slot {name!r} is lost, with its waiting changes: {reason}"
    return ""


def _first_gap(names: Sequence[str], gaps: Sequence[Gap]) -> str:
    for name in names:
        if of_slot := [gap for gap in gaps if gap.slot == name]:
            return gap_sentence(of_slot)
    return ""
