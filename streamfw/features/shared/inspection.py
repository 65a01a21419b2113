"""Counts and waiting messages of a group, without a change of its journal."""

from __future__ import annotations

import asyncio
import heapq
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import filterfalse, islice

from streamfw.broker import QueueStatus
from streamfw.brokerkit.ages import end_of_delay
from streamfw.brokerkit.leases.rows import Claim
from streamfw.brokerkit.suspects import ALONE
from streamfw.contracts.administration import RetryingMessage
from streamfw.contracts.logs import OFFSET_BITS, OFFSET_MASK, ReadableLog, SharedDelivery
from streamfw.contracts.store.journals import JournalStore

from .replica import Replica


@asynccontextmanager
async def inspecting(log: ReadableLog, store: JournalStore, group: str) -> AsyncIterator[Replica]:
    """Yield a loaded replica, and close the log afterwards. Raises `Removed` for an unknown group."""
    try:
        replica = Replica(await store.open_journal(log.identity, group, False), f"group {group!r} of {log.name!r}")
        await replica.load()
        yield replica
    finally:
        await log.close()


def leased(replica: Replica) -> tuple[list[int], list[int], int]:
    """Return the messages of ended leases, those that pause, and the number of claimed ones."""
    now = asyncio.get_running_loop().time()
    ended: list[int] = []
    pausing: list[int] = []
    for lease in replica.machine.leases.values():
        if replica.time_of(lease.until) <= now:
            ended += lease.addresses
        elif lease.kind != "claimed":
            pausing += lease.addresses
    return ended, pausing, replica.machine.leased - len(ended) - len(pausing)


async def status_of(log: ReadableLog, replica: Replica, group: str) -> QueueStatus:
    """Count the messages of a group. Gaps in the part of the log that is not indexed count as messages."""
    ready, delayed, age = await log.pending()
    backlog = replica.machine.backlog
    survey = await log.survey(dict(backlog.scanned), replica.machine.epoch, 0)
    ahead = [range(max(start, backlog.position(end >> OFFSET_BITS)), end) for start, end in survey.bounds]
    ended, pausing, claimed = leased(replica)
    waiting = backlog.waiting + sum(one.count for one in backlog.parked.values()) + len(ended) + sum(map(len, ahead))
    age = max(age, _age_of_tried(replica), await _age_of_untried(log, replica, [one[0] for one in ahead if one]))
    crashes, crashed = await _suspect(log, replica)
    consumers, unread = await replica.journal.attendance()
    if unread:  # processes of earlier releases only leave rows
        unread = min(unread, asyncio.get_running_loop().time() - replica.time_of(replica.machine.now))
    return QueueStatus(
        name=log.name,
        group=group,
        waiting=waiting + ready,
        delayed=delayed + len(pausing),
        in_work=claimed,
        oldest=age,
        consumers=consumers,
        unread=unread,
        paused=survey.paused,
        crashes=crashes,
        crashed=crashed,
    )


def _age_of_tried(replica: Replica) -> float:
    """Return the greatest age of the messages that wait again. Of one that has come back before the last snapshot,
    only the first claim is known."""
    machine = replica.machine
    now = asyncio.get_running_loop().time()
    times = [lease.until for lease in machine.leases.values()]
    for address, tried in machine.tried.items():
        if not tried.lease:
            times.append(machine.came_back.get(address, machine.now - (machine.wall - tried.first)))
    return max(0.0, now - replica.time_of(min(times))) if times else 0.0


async def _age_of_untried(log: ReadableLog, replica: Replica, unread: list[int]) -> float:
    """Return the greatest age of the other waiting messages. `unread`: the first ones that are not indexed."""
    machine = replica.machine
    heads = list(unread)
    for key in machine.backlog.keys.values():
        heads += islice(filterfalse(machine.tried.__contains__, key.waiting), 1)
    firsts = {address >> OFFSET_BITS: address for address in sorted(heads, reverse=True)}
    records = await log.read(list(firsts.values()), Claim(0, 0.0), 1 << 26) if firsts else ()
    return max([time.time() - (end_of_delay(one) or one.timestamp) for one in records if one is not None], default=0.0)


async def _suspect(log: ReadableLog, replica: Replica) -> tuple[int, str]:
    """Return `QueueStatus.crashes` and `crashed`."""
    machine = replica.machine
    now = asyncio.get_running_loop().time()
    most = 0
    suspect = 0
    for address, tried in machine.tried.items():
        has_expired = tried.claim and replica.time_of(machine.leases[tried.lease].until) <= now
        if (crashes := tried.recovered % ALONE + bool(has_expired)) > most:
            most = crashes
            suspect = address
    if most > 1 and (record := (await log.read([suspect], Claim(0, 0.0), 1 << 26))[0]) is not None:
        return most, record.message_id
    return 0, ""


async def waiting_in(log: ReadableLog, replica: Replica, limit: int) -> list[SharedDelivery]:
    """Return the first waiting messages of a group. Those that pause come last."""
    machine = replica.machine
    survey = await log.survey(dict(machine.backlog.scanned), machine.epoch, limit)
    addresses, pausing, _ = leased(replica)
    addresses += [address for key in machine.backlog.keys.values() for address in key.waiting[:limit]]
    addresses += [address for scan in survey.scans for _, address in scan.records()]
    addresses = (heapq.nsmallest(limit, addresses, key=OFFSET_MASK.__and__) + pausing)[:limit]
    records = await log.read(addresses, Claim(0, 0.0), 1 << 30) if addresses else ()
    found = [one for one in records if one is not None]
    for one in found:
        one.attempt = machine.tried[one.id].attempts if one.id in machine.tried else 0
    return found


async def retries_in(log: ReadableLog, replica: Replica, limit: int) -> list[RetryingMessage]:
    """Return the first messages that pause. The journal has no errors."""
    machine = replica.machine
    now = asyncio.get_running_loop().time()
    pauses = {
        address: lease
        for lease in machine.leases.values()
        if lease.kind != "claimed" and replica.time_of(lease.until) > now
        for address in lease.addresses
    }
    addresses = heapq.nsmallest(limit, pauses)
    found = []
    for one in filter(None, await log.read(addresses, Claim(0, 0.0), 1 << 30) if addresses else ()):
        lease = pauses[one.id]
        tried = machine.tried[one.id]
        found.append(RetryingMessage(
            name=one.name, body=one.body, message_id=one.message_id, key=one.key, attempt=tried.attempts + 1,
            timestamp=one.timestamp, raw_headers=one.headers, due=time.time() + replica.time_of(lease.until) - now,
            holds_key=lease.kind == "paused" and machine.backlog.keys[tried.key].locked,
        ))  # fmt: skip
    return found
