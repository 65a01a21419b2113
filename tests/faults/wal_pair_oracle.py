"""Judges a history of `wal_pair` by what an operator can see: the database, the deliveries, health and the gaps.

- Each change that the database has arrives in the order of its key, and each that has arrived is in the database.
- Otherwise there is a gap, and no process is green until an operator accepts it.
- A new gap or copy needs a loss, or a step that leaves a doubt. Without a gap, all processes become green.
"""

import asyncio
import time
from collections import Counter
from functools import partial

from tests.helpers import PATIENCE, eventually

LOOK = 0.25
"""Seconds between two looks of a reader at its slot, in these histories."""


class Oracle:
    def __init__(self, service):
        self._service = service
        self.counts = Counter()
        self.gaps = set()  # seen, and not accepted
        self._reported = set()  # numbers that were missed or lost, and covered by a gap
        self._copies = int(service.snapshot)  # that may arrive

    def _complaints(self):
        return [member.complaints() for member in self._service.members]

    async def expect(self, condition, rule):
        try:
            return await eventually(condition, PATIENCE, rule)
        except AssertionError:
            raise AssertionError(f"{rule}. Health: {self._complaints()}") from None

    def has_arrived(self, numbers):
        """Return whether these are the latest deliveries of their keys."""
        return numbers.items() <= dict(self._service.delivered).items()

    async def delivers_or_complains(self, numbers):
        rule = "the processes are green while changes wait"
        await self.expect(lambda: self.has_arrived(numbers) or any(self._complaints()), rule)

    async def _flows(self):
        """Wait until new changes arrive. Earlier ones have then arrived too, or never will."""
        service, end = self._service, time.monotonic() + PATIENCE
        await self.expect(lambda: all(member.app for member in service.members), "a process does not start")
        while time.monotonic() < end:
            numbers = await self.expect(service.write, "the outbox refuses messages")
            again = time.monotonic() + 2  # a slot may be created after this write
            while time.monotonic() < again:
                if self.has_arrived(numbers):
                    return
                await asyncio.sleep(0.02)
        await self.expect(lambda: self.has_arrived(numbers), "new changes do not arrive")

    async def judge(self, *, doubt=False, must_report=False):
        """Judge the servers and processes, which all run. `doubt`: the last step may have lost something, as far as
        a reader can know. `must_report`: it needs an operator, even if nothing is lost."""
        service = self._service
        await self._flows()
        stored = {row["number"] for row in await service.servers.primary.fetch("select number from written")}
        arrived = {number for _, number in service.delivered}
        missed, lost = stored - arrived - self._reported, arrived - stored - self._reported
        if missed or lost or must_report:
            rule = f"no gap is reported. Never delivered: {sorted(missed)}, delivered and lost: {sorted(lost)}"
            await self.expect(service.gaps, rule)
        assert doubt or not (missed or lost), f"a safe step has missed {sorted(missed)}, and lost {sorted(lost)}"
        self._check_order()
        self._reported |= missed | lost
        await asyncio.sleep(2 * LOOK if doubt else 0)
        gaps = await service.gaps()
        assert self.gaps <= gaps, f"a gap has vanished, and nobody has accepted it: {self.gaps - gaps}"
        assert doubt or gaps == self.gaps, f"a gap is reported, and nothing is in doubt: {gaps - self.gaps}"
        self.counts.update({"missed": len(missed), "lost": len(lost), "gaps": int(gaps != self.gaps)})
        self.gaps = gaps
        if gaps:
            await self.expect(lambda: all("has a gap" in str(one) for one in self._complaints()), "a gap is not shown")
        else:
            await self.expect(lambda: not any(self._complaints()), "a process does not become green")
        if service.snapshot:
            await self._check_copies(doubt)

    async def _check_copies(self, doubt):
        service = self._service
        await asyncio.sleep(LOOK)
        finished = partial(service.servers.primary.fetchval, "select bool_and(finished) from streamfw.table_copy")
        await self.expect(finished, "a copy does not end")
        self._copies += doubt
        assert len(service.copies) <= self._copies, "the table was copied again, and nothing is in doubt"

    def _check_order(self):
        seen, latest = set(self._reported), {}
        for key, number in self._service.delivered:
            if number not in seen:
                assert number > latest.get(key, 0), f"change {latest[key]} of key {key} has overtaken {number}"
                seen.add(number)
                latest[key] = number
