"""Removes messages of a shared group, by requests that the replicas of every release know.

Theory of operation
    A `Trim` to the end of a partition drops all that waits there, and leaves the leases alone. The log keeps the
    records, so they are read afterwards, for their number and ids. A late `Finish` ends a message that has been
    delivered before, such as one that pauses. No request takes a single message that was never delivered.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from typing import Final, TypeAlias

from streamfw.broker import Subscription
from streamfw.brokerkit.leases.rows import Claim, new_token
from streamfw.contracts.administration import PORTION, Portion, Removal
from streamfw.contracts.logs import OFFSET_BITS, ReadableLog, SharedDelivery, is_for, only_for
from streamfw.errors import PublishError, Unsupported
from streamfw.message import Outgoing

from .inspection import leased, waiting_in
from .replica import Replica
from .requests import Finish, Request, Trim

Publish: TypeAlias = Callable[[Sequence[Outgoing]], Awaitable[Sequence[PublishError | None]]]
_BYTES: Final = 1 << 26  # of one read
_SEARCHED: Final = 10_000  # waiting messages among which an id is looked for, to refuse it


class SharedRemoval:
    """One removal; see `Discarding.remove`. `replica` is loaded, and not started."""

    def __init__(self, log: ReadableLog, replica: Replica, subscription: Subscription, removal: Removal) -> None:
        self._log = log
        self._replica = replica
        self._subscription = subscription
        self._removal = removal

    async def portions(self, publish: Publish) -> AsyncIterator[Portion]:
        """Remove the messages. `publish` gets a dead letter."""
        if not self._log.has_epoch(self._replica.machine.epoch):  # the group has not read this log yet
            return
        if self._removal.message_id is None:
            async for portion in self._purge():
                yield portion
        else:
            yield await self._discard(publish)

    async def _purge(self) -> AsyncIterator[Portion]:
        log = self._log
        replica = self._replica
        starts = await log.locate("earliest")
        ends = await log.locate("latest")
        await replica.write([])
        backlog = replica.machine.backlog
        last = {end >> OFFSET_BITS: end for end in ends}
        ended, pausing, _ = leased(replica)
        listed = [address for key in backlog.keys.values() for address in key.waiting] + ended
        scanned = {partition: backlog.position(partition) for partition in last}
        parked = {name: one.first for name, one in backlog.parked.items()}
        requests: list[Request] = [*map(Trim, ends), Finish(new_token(), pausing)]
        await replica.write(requests)
        replica.journal.notify()
        stay = replica.machine.unfinished()  # a worker may have claimed some meanwhile
        gone = sorted({one for one in (*listed, *pausing) if one not in stay})
        for first in range(0, len(gone), PORTION):
            yield await self._portion(gone[first : first + PORTION])
        for start in starts:
            partition = start >> OFFSET_BITS
            async for addresses in self._unlisted(start, scanned[partition], last[partition], parked):
                yield await self._portion([one for one in addresses if one not in stay])
        yield Portion(claimed=leased(replica)[2], note=await self._note_of_delayed())

    async def _note_of_delayed(self) -> str:
        _, delayed, _ = await self._log.pending()
        if not delayed:
            return ""
        return f"{delayed:,} delayed messages stay: they enter the log when they are due, for all of its groups."

    async def _unlisted(
        self, start: int, scanned: int, end: int, parked: Mapping[int, int]
    ) -> AsyncIterator[list[int]]:
        """Yield the addresses of a partition that the journal has not listed: of parked keys, and beyond its index."""
        firsts = [first for first in parked.values() if first >> OFFSET_BITS == start >> OFFSET_BITS]
        at = max(start, min([scanned, *firsts]))
        while at < end:
            scan = await self._log.rescan(at, min(end, at + PORTION))
            yield [address for name, address in scan.records() if address >= min(scanned, parked.get(name, scanned))]
            at = max(scan.end, at + 1)

    async def _records(self, addresses: Sequence[int]) -> AsyncIterator[SharedDelivery]:
        """Yield the records that the log still has, without the requeued letters of other groups."""
        while addresses:
            records = await self._log.read(addresses[:PORTION], Claim(0, 0.0), _BYTES)
            addresses = addresses[len(records) :]
            for record in records:
                if record is not None and (not record.may_ask or is_for(record, self._subscription.group)):
                    yield record

    async def _portion(self, addresses: Sequence[int]) -> Portion:
        return Portion([record.message_id async for record in self._records(addresses)])

    async def _discard(self, publish: Publish) -> Portion:
        replica = self._replica
        removal = self._removal
        subscription = self._subscription
        known = {address for lease in replica.machine.leases.values() for address in lease.addresses}
        known.update(replica.machine.tried)
        records = [one async for one in self._records(sorted(known)) if removal.takes(one.message_id)]
        if not records:
            await self._refuse_undelivered()
            return Portion(note=await self._note_of_delayed())
        await replica.write([])
        tried = replica.machine.tried
        ended, _, _ = leased(replica)
        free = [one for one in records if one.id in ended or (one.id in tried and not tried[one.id].claim)]
        for record in free if removal.letter is not None else ():
            record.reader = only_for(self._log.name, subscription.group)
            attempts = tried[record.id].attempts if record.id in tried else 1
            letter = removal.letter_of(subscription, record, attempts, place=record.origin_headers())
            for refusal in filter(None, await publish([letter])):
                raise refusal
        if free:
            await replica.write([Finish(new_token(), [one.id for one in free])])
            replica.journal.notify()
        stay = replica.machine.unfinished().difference(one.id for one in free)
        return Portion([one.message_id for one in free], claimed=sum(one.id in stay for one in records))

    async def _refuse_undelivered(self) -> None:
        if any(self._removal.takes(one.message_id) for one in await waiting_in(self._log, self._replica, _SEARCHED)):
            raise Unsupported(
                f"a shared reader cannot {self._removal.step} before its first delivery: let the handler raise Drop "
                "for it, or purge the group"
            )
