"""Replication slots as a table, for the command line, `SlotWatch` and the dashboard."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import Final

import msgspec
from msgspec.structs import asdict, replace

from streamfw.contracts.administration import Detail
from streamfw.observe.findings import sentence
from streamfw.util.quantities import mebibytes
from streamfw_postgres.wal.gaps import Gap, gap_sentence
from streamfw_postgres.wal.old_slots import left_on_primary, left_sentence
from streamfw_postgres.wal.plans import LogServer
from streamfw_postgres.wal.setup import SlotStatus, read_slots

from .standby import StandbyState, read_standby

_MUCH: Final = 1024**3  # bytes of the log that one slot may hold back before it is pointed out


class ListedSlot(SlotStatus, frozen=True, kw_only=True):
    """A slot with its place. `server`: ``primary`` or ``standby`` if ``log_host=`` names a standby, and otherwise
    empty. `left`: it was read before that option was added. `gaps`: those that nobody has accepted."""

    server: str = ""
    left: bool = False
    gaps: tuple[Gap, ...] = ()


class SlotListing(msgspec.Struct, frozen=True):
    """The slots and gaps. With an error of the `standby`, its slots are not among them."""

    slots: Sequence[ListedSlot]
    gaps: Sequence[Gap]
    standby: StandbyState


async def list_slots(server: LogServer, gaps: Sequence[Gap]) -> SlotListing:
    """Return the slots of the server whose log is read, and then those of its primary. Raises `BrokerError`."""
    standby = await read_standby(server)
    found = []
    left = set[str]()
    if standby.error is None:
        place = "standby" if standby.exists else ""
        for slot in await read_slots(server.reader):
            if slot.behind is not None:
                slot = replace(slot, behind=slot.behind + standby.unreplayed)
            own_gaps = tuple(gap for gap in gaps if gap.slot == slot.name)
            found.append(ListedSlot(**asdict(slot), server=place, gaps=own_gaps))
        if standby.exists:
            left = {slot.name for slot in await left_on_primary(server)}
    if standby.exists:
        for slot in await read_slots(server.primary):
            found.append(ListedSlot(**asdict(slot), server="primary", left=slot.name in left))
    return SlotListing(found, gaps, standby)


def is_abandoned(slot: SlotStatus) -> bool:
    """Return whether it has no reader and holds back much of the log."""
    return not slot.active and (slot.retained or 0) > _MUCH


def gap_sentences(gaps: Sequence[Gap]) -> dict[str, str]:
    """Describe the gaps of each slot. `gaps`: sorted by slot."""
    return {slot: gap_sentence(list(theirs)) for slot, theirs in groupby(gaps, lambda gap: gap.slot)}


def slot_problems(slots: Sequence[ListedSlot], gaps: Sequence[Gap]) -> Iterator[tuple[str, str]]:
    """Yield a heading and a reason for each gap, and for each slot that is lost, nearly lost, or left."""
    for name, text in gap_sentences(gaps).items():
        yield f"Slot {name} has a gap", sentence(text)
    for one in slots:
        if one.reason:
            yield f"Slot {one.name} is lost", f"Its waiting changes are missed: {one.reason}."
        elif one.status == "unreserved":
            yield f"Slot {one.name} is unreserved", "It exceeds max_slot_wal_keep_size, so it may soon be lost."
        if one.left:
            yield f"Slot {one.name} is left on the primary", sentence(left_sentence(one.name))


def slot_detail(listing: SlotListing) -> Detail:
    """Return the table of these slots."""
    slots = listing.slots
    problems = [
        (f"Slot {one.name} has no reader", f"The server keeps {mebibytes(one.retained)} of its log for it.")
        for one in slots
        if is_abandoned(one)
    ]
    problems += slot_problems(slots, listing.gaps)
    if listing.standby.problem:
        problems.append(("Changes wait for the standby", sentence(listing.standby.problem)))
    columns = ["slot", "plugin", "database", "read", "log", "held back", "behind"]
    if any(one.server for one in slots):
        columns.append("server")
    rows = [_cells(one)[: len(columns)] for one in slots]
    return Detail(title="Replication slots", columns=columns, rows=rows, problems=problems)


def _cells(slot: ListedSlot) -> tuple[str, ...]:
    sizes = (mebibytes(slot.retained), mebibytes(slot.behind))
    return (slot.name, slot.plugin, slot.database, "yes" if slot.active else "no", slot.status, *sizes, slot.server)
