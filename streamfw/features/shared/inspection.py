"""Reads the counts and the waiting messages of a shared reader's group, for commands and the dashboard.

The shared reader uses a log as a queue, and keeps a group's state as a journal in a store. The functions here combine a
`Replica`, which holds that state as loaded from the journal, with reads of the log. They never write to the journal.

- An *address* is a record's partition and offset in one integer.
- A waiting message is in the state's `backlog`, or in the part of the log that is not *indexed* yet. Of a *parked* key,
  which has too many messages, the backlog only counts the further ones.
- A *lease* holds claimed messages, or messages that wait for a retry.
- A message is *tried* if it has left a claim unfinished. `machine.tried` has its history.

In `log.read`, `Claim(0, 0.0)` is a placeholder for reads that claim nothing. The last argument is the most bytes to
read: `1 << 26` is 64 MiB, and `1 << 30` is 1 GiB.
"""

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
async def inspect_group(log: ReadableLog, store: JournalStore, group: str) -> AsyncIterator[Replica]:
    """Yield a loaded replica, and close the log afterwards. Raises `Removed` for an unknown group."""
    try:
        # False: do not create the journal if it is missing.
        replica = Replica(await store.open_journal(log.identity, group, False), f"group {group!r} of {log.name!r}")
        await replica.load()
        yield replica
    finally:
        await log.close()


def classify_leased(replica: Replica) -> tuple[list[int], list[int], int]:
    """Sort the leased messages by their state, and return three results.

    These are the addresses whose lease has expired, the addresses that wait for a retry, and the number of claimed
    messages.
    """
    now = asyncio.get_running_loop().time()
    expired: list[int] = []
    retrying: list[int] = []
    for lease in replica.machine.leases.values():
        if replica.to_loop_time(lease.until) <= now:
            expired += lease.addresses
        elif lease.kind != "claimed":
            retrying += lease.addresses
    return expired, retrying, replica.machine.leased - len(expired) - len(retrying)


async def group_status(log: ReadableLog, replica: Replica, group: str) -> QueueStatus:
    """Count the messages of a group. Gaps in the part of the log that is not indexed count as messages."""
    ready, delayed, age = await log.pending()  # messages that are not in the log yet
    backlog = replica.machine.backlog
    # 0: scan nothing, and only find the bounds.
    survey = await log.survey(dict(backlog.scanned), replica.machine.epoch, 0)
    unindexed = [range(max(start, backlog.scan_position(end >> OFFSET_BITS)), end) for start, end in survey.bounds]
    expired, retrying, claimed = classify_leased(replica)
    waiting = (
        backlog.waiting
        + sum(parked.count for parked in backlog.parked.values())
        + len(expired)
        + sum(map(len, unindexed))
    )
    age = max(
        age,
        _age_of_tried(replica),
        await _age_of_untried(log, replica, [addresses[0] for addresses in unindexed if addresses]),
    )
    crashes, crashed = await _worst_suspect(log, replica)
    # The present subscribers, and the seconds since the last one left.
    consumers, unread = await replica.journal.attendance()
    if unread:  # Processes of earlier releases report no presence, so the last row counts too.
        unread = min(unread, asyncio.get_running_loop().time() - replica.to_loop_time(replica.machine.now))
    return QueueStatus(
        name=log.name,
        group=group,
        waiting=waiting + ready,
        delayed=delayed + len(retrying),
        in_work=claimed,
        oldest=age,
        consumers=consumers,
        unread=unread,
        paused=survey.paused,
        crashes=crashes,
        crashed=crashed,
    )


def _age_of_tried(replica: Replica) -> float:
    """Return the greatest age in seconds of the messages that wait for a redelivery.

    For a message that was requeued before the last snapshot, only the time of its first claim is known.
    """
    machine = replica.machine
    now = asyncio.get_running_loop().time()
    # The messages of an expired lease wait since its end. A lease that ends in the future gives no age.
    waiting_since = [lease.until for lease in machine.leases.values()]
    for address, tried in machine.tried.items():
        if not tried.lease:  # It waits in the backlog.
            # The default converts the store's time of the first claim to the machine's time.
            waiting_since.append(machine.requeued_at.get(address, machine.now - (machine.wall - tried.first)))
    return max(0.0, now - replica.to_loop_time(min(waiting_since))) if waiting_since else 0.0


async def _age_of_untried(log: ReadableLog, replica: Replica, first_unindexed: list[int]) -> float:
    """Return the greatest age in seconds of the other waiting messages.

    `first_unindexed` has the first address of each partition that is not indexed yet.
    """
    machine = replica.machine
    candidates = list(first_unindexed)
    for key in machine.backlog.keys.values():
        candidates += islice(filterfalse(machine.tried.__contains__, key.waiting), 1)  # the key's first untried address
    # Keep the lowest address of each partition, which is the last one to be assigned.
    oldest_by_partition = {address >> OFFSET_BITS: address for address in sorted(candidates, reverse=True)}
    records = await log.read(list(oldest_by_partition.values()), Claim(0, 0.0), 1 << 26) if oldest_by_partition else ()
    return max(
        [time.time() - (end_of_delay(record) or record.timestamp) for record in records if record is not None],
        default=0.0,
    )


async def _worst_suspect(log: ReadableLog, replica: Replica) -> tuple[int, str]:
    """Return the most crashes of any one message, and its id, or `(0, "")` if none has more than one.

    These are `QueueStatus.crashes` and `QueueStatus.crashed`. An expired lease counts as a crash.
    """
    machine = replica.machine
    now = asyncio.get_running_loop().time()
    max_crashes = 0
    suspect = 0
    for address, tried in machine.tried.items():
        has_expired = tried.claim and replica.to_loop_time(machine.leases[tried.lease].until) <= now
        # `recovered` counts the expired claims. It has `ALONE` added if the message ran alone in its process, which `%`
        # removes.
        if (crashes := tried.recovered % ALONE + bool(has_expired)) > max_crashes:
            max_crashes = crashes
            suspect = address
    if max_crashes > 1 and (record := (await log.read([suspect], Claim(0, 0.0), 1 << 26))[0]) is not None:
        return max_crashes, record.message_id
    return 0, ""


async def waiting_messages(log: ReadableLog, replica: Replica, limit: int) -> list[SharedDelivery]:
    """Return the first waiting messages of a group. Those that wait for a retry come last."""
    machine = replica.machine
    survey = await log.survey(dict(machine.backlog.scanned), machine.epoch, limit)
    addresses, retrying, _ = classify_leased(replica)  # The first result is the addresses with an expired lease.
    addresses += [address for key in machine.backlog.keys.values() for address in key.waiting[:limit]]
    addresses += [address for scan in survey.scans for _, address in scan.records()]
    # The lowest offsets, whatever their partition.
    addresses = (heapq.nsmallest(limit, addresses, key=OFFSET_MASK.__and__) + retrying)[:limit]
    records = await log.read(addresses, Claim(0, 0.0), 1 << 30) if addresses else ()
    messages = [record for record in records if record is not None]
    for message in messages:
        message.attempt = machine.tried[message.id].attempts if message.id in machine.tried else 0
    return messages


async def retrying_messages(log: ReadableLog, replica: Replica, limit: int) -> list[RetryingMessage]:
    """Return the first messages that wait for a retry. They lack their last error, which the journal does not store."""
    machine = replica.machine
    now = asyncio.get_running_loop().time()
    retry_leases = {
        address: lease
        for lease in machine.leases.values()
        if lease.kind != "claimed" and replica.to_loop_time(lease.until) > now
        for address in lease.addresses
    }
    addresses = heapq.nsmallest(limit, retry_leases)
    messages = []
    for record in filter(None, await log.read(addresses, Claim(0, 0.0), 1 << 30) if addresses else ()):
        lease = retry_leases[record.id]
        tried = machine.tried[record.id]
        messages.append(
            RetryingMessage(
                name=record.name,
                body=record.body,
                message_id=record.message_id,
                key=record.key,
                attempt=tried.attempts + 1,
                timestamp=record.timestamp,
                raw_headers=record.headers,
                due=time.time() + replica.to_loop_time(lease.until) - now,
                # A "paused" lease still counts for its key. Later messages wait for it if the key is locked by an
                # ordered claim.
                holds_key=lease.kind == "paused" and machine.backlog.keys[tried.key].is_locked,
            )
        )
    return messages
