"""Messages that have come back while later ones of their key are still leased. SQS hands them out at once.

Theory of operation
    A `Claim` never gets them, because their key is locked, and a new rule would stop the replicas of older releases.
    So they are taken by address. A late `Extend` gives a waiting message to its claim, and a `Note` in the same row
    counts the attempt and tells whether the claim has it. If another process was faster, that one keeps the message,
    with the length of our lease.
"""

from __future__ import annotations

import asyncio
from itertools import takewhile

from .machine import Grant
from .replica import Replica
from .requests import Claim, Extend, Note, Request, Return


class Returned:
    """Finds and takes them. It ends the wait of a receiver while there are some."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._taking = asyncio.Lock()
        self._seen: object = None
        self._state: object = None
        self._leased_from: dict[int, float] = {}  # by key
        replica.on_change.append(self._wake)

    def _wake(self) -> None:
        if self._replica.receivers and self.addresses():
            self._replica.hurry(next(iter(self._replica.receivers)))

    def addresses(self) -> list[int]:
        """Return those that are before all leased messages of their key."""
        machine = self._replica.machine
        tried = machine.tried
        first = self._leased_from
        if self._seen != (seen := (machine, machine.returns)):
            first = {one.key: 0 for one in tried.values() if not one.lease}
        elif not first:
            return []
        known = filter(None, map(machine.backlog.keys.get, first))
        keys = [key for key in known if key.locked and key.waiting and key.waiting[0] in tried]
        if self._state != (state := (seen, [(key.busy, key.waiting[0]) for key in keys])):
            first = dict.fromkeys([key.name for key in keys], float("inf"))
            self._leased_from = first
            for lease in machine.leases.values() if keys else ():
                for address, key in zip(lease.addresses, lease.keys, strict=True):
                    if address < first.get(key.name, 0):
                        first[key.name] = address
        self._seen = seen
        self._state = state
        found: list[int] = []
        for key in () if self._replica.paused else keys:
            end = self._leased_from[key.name]
            found += takewhile(lambda one: one < end and one in tried, key.waiting)  # noqa: B023 - used at once
        return found

    async def add_to(self, grant: Grant | None, claim: Claim, limit: int) -> Grant | None:
        """Fill the result of a claim up to `limit` messages."""
        replica = self._replica
        room = limit - (len(grant.addresses) if grant else 0)
        if room <= 0 or not self.addresses():
            return grant
        async with self._taking:
            await replica.submit([])  # no claim of this process gets between the look and the row
            tried = replica.machine.tried
            addresses = self.addresses()[:room]
            counts = {one: (tried[one].attempts + 1, tried[one].recovered, tried[one].first) for one in addresses}
            requests: list[Request] = [Extend(claim.claim, one, claim.lease or 1, True) for one in addresses]
            requests += [Note(claim.claim, one, *counts[one][:2]) for one in addresses]
            held: list[int] = []
            try:
                standings = (await replica.submit(requests))[len(addresses) :] if addresses else []
                held = addresses[: len(list(takewhile(lambda one: one == "held", standings)))]
            finally:
                if len(held) < len(addresses):
                    replica.post([Return(claim.claim, addresses[len(held) :])])
        if not held:
            return grant
        grant = grant or Grant([], {}, replica.machine.wall)
        return Grant(grant.addresses + held, grant.tried | counts, grant.at)
