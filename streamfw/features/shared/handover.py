"""Passes a group's position on: from another form of the group to its journal, and beyond a `forget`.

Theory of operation
    A group may have several positions on one log, such as its journal and a consumer group of Kafka. A message is
    finished if any of them says so. A reader merges them before its first claim, and a repeat changes nothing.

    A forgotten group leaves a second journal, which only holds the end of the log at that time. If the group returns,
    it continues there, or at a later `start`. So neither finished nor discarded messages come again.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import suppress
from itertools import zip_longest
from typing import Final

from streamfw.contracts.logs import (
    OFFSET_BITS,
    OFFSET_MASK,
    WHERE_FORGOTTEN,
    Progress,
    ReadableLog,
    Removed,
    Scan,
    packed,
)
from streamfw.contracts.store.journals import JournalStore
from streamfw.errors import BrokerRefused

from .inspection import inspecting, status_of
from .machine import Machine, Result
from .replica import Replica
from .requests import Request, Seek

logger = logging.getLogger("streamfw.shared")

FORGOTTEN: Final = " forgotten"
"""Follows the identity of a log, for the journals of its forgotten groups."""
WINDOW: Final = 200_000  # offsets behind the first unfinished one, of which a `Progress` tells


def offsets_in(addresses: Iterable[int]) -> dict[int, int]:
    """Return the offsets by partition."""
    return {address >> OFFSET_BITS: address & OFFSET_MASK for address in addresses}


def merged(*some: Progress) -> Progress:
    """Return what any of these has finished, in its shortest form."""
    first = max(one.first for one in some)
    tails = [one.digits[first - one.first :] for one in some]
    digits = "".join(map(min, zip_longest(*tails, fillvalue="1"))).rstrip("1")
    rest = digits.lstrip("0")
    return Progress(first + len(digits) - len(rest), rest)


def progress_of(machine: Machine, window: int = WINDOW) -> dict[int, Progress]:
    """Return the progress by partition. It ends at the first parked key, whose further messages are not listed."""
    ends = dict(machine.backlog.scanned)
    for parked in machine.backlog.parked.values():
        ends[parked.first >> OFFSET_BITS] = min(parked.first, ends[parked.first >> OFFSET_BITS])
    lists = [key.waiting for key in machine.backlog.keys.values() if key.waiting]
    leased = [address for lease in machine.leases.values() for address in lease.addresses]
    firsts = dict(ends)
    for address in (*[some[0] for some in lists], *leased):
        firsts[address >> OFFSET_BITS] = min(address, firsts[address >> OFFSET_BITS])
    maps = {part: bytearray(b"0") * min(window, ends[part] - first) for part, first in firsts.items()}
    for some in (*lists, *zip(leased)):
        first = firsts[some[0] >> OFFSET_BITS]
        digits = maps[some[0] >> OFFSET_BITS]
        for address in some:
            if address - first >= len(digits):
                break
            digits[address - first] = ord("1")
    return {part: Progress(first, maps[part].decode().rstrip("1")) for part, first in firsts.items()}


async def take_over(log: ReadableLog, replica: Replica, store: JournalStore, group: str) -> None:
    """Merge the group's other positions into its journal. They overrule the `start` of a new group."""
    start: list[int] = []
    if log.start != "earliest":  # first, or it might pass messages of a process that has begun meanwhile
        with suppress(ValueError):  # the survey reports it
            start = await log.locate(log.start)
    await replica.submit([])
    others = await log.positions_of(group, replica.machine.now)
    if not replica.machine.epoch:
        with suppress(Removed):
            left = Replica(await store.open_journal(log.identity + FORGOTTEN, group, False), replica.what)
            await left.load()
            if left.machine.epoch == log.epoch:
                others[WHERE_FORGOTTEN] = progress_of(left.machine).values()
    if start and WHERE_FORGOTTEN in others:
        others["its start, whichever is later"] = [Progress(address) for address in start]
    await _merge(log, replica, others, replica.submit)


async def recover(log: ReadableLog, replica: Replica, before: Machine) -> None:
    """Merge the former state of a replica into a journal that has lost rows. See `Replica.on_loss`."""
    if log.has_epoch(before.epoch):
        await _merge(log, replica, {"the position in this process": progress_of(before).values()}, replica.write)


async def _merge(
    log: ReadableLog,
    replica: Replica,
    others: Mapping[str, Collection[Progress]],
    write: Callable[[list[Request]], Awaitable[list[Result]]],
) -> None:
    while others:
        await write([])
        machine = replica.machine
        seeks = replica.machine.seeks
        own = progress_of(machine) if log.has_epoch(machine.epoch) else {}
        ahead = dict(own)
        for one in [one for some in others.values() for one in some]:
            ahead[one.first >> OFFSET_BITS] = merged(one, ahead.get(one.first >> OFFSET_BITS, one))
        if not (moves := [one for part, one in ahead.items() if one != own.get(part)]):
            return
        requests: list[Request] = [Seek([one.first for one in moves], log.epoch, seeks)]
        for one in moves:
            requests += await _unfinished(log, one, machine.backlog.limits.share)
        if (await write(requests))[0]:
            offsets = offsets_in(one.first for one in moves)
            logger.warning("%s continues at %s: offsets %s", replica.what, " and ".join(others), offsets)
            return


async def _unfinished(log: ReadableLog, progress: Progress, share: int) -> Iterable[Scan]:
    """Return scans that leave out the finished records. They park no key, because a refill would list those again."""
    first, digits = progress
    end = first + len(digits.replace("1", "0", share).partition("1")[0])
    scans: list[Scan] = []
    while (at := scans[-1].end if scans else first) < end:
        scan = await log.rescan(at, end)
        kept = {address: name for name, address in scan.records() if digits[address - first] == "1"}
        scans.append(Scan(at, min(scan.end, end), packed(kept.values()), packed(kept)))
    return scans


async def mark_forgotten(log: ReadableLog, store: JournalStore, group: str) -> None:
    """Let a later journal of this group begin at the present end of the log."""
    ends = await log.locate("latest")
    left = Replica(await store.open_journal(log.identity + FORGOTTEN, group), f"group {group!r} of {log.name!r}")
    await left.load()
    await left.write([Seek(ends, log.epoch, left.machine.seeks)])


async def forget(log: ReadableLog, store: JournalStore, group: str) -> int:
    """Remove a group, close the log, and return the number of unfinished messages.

    Raises `Removed` for an unknown group, and `BrokerRefused` while a subscriber reads it.
    """
    async with inspecting(log, store, group) as replica:
        status = await status_of(log, replica, group)
        if status.consumers:
            raise BrokerRefused(f"group {group!r} still reads {log.name!r}; stop its processes first")
        await mark_forgotten(log, store, group)
        await store.drop_journal(log.identity, group)
    return (status.waiting or 0) + (status.delayed or 0) + (status.in_work or 0)
