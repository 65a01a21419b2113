"""Claims messages that were requeued while later ones of their key are still leased. SQS hands these out at once.

`SharedReader.receive` uses this with `returned=True`. A `Claim` request never gets such messages, because their key is
locked, and a new rule would stop the replicas of older releases. So they are taken by address. A late `Extend` gives a
waiting message to its claim, and a `SetAttempts` in the same row of the journal counts the attempt and reports whether
the claim has it. If another process was faster, that one keeps the message, with the length of our lease.
"""

from __future__ import annotations

import asyncio
from itertools import takewhile

from .replica import Replica
from .requests import Claim, Extend, Request, Return, SetAttempts
from .state_machine import ClaimResult


class RequeuedMessages:
    """Finds and claims these messages. While there are any, it cuts the wait of one receiver short."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._claim_lock = asyncio.Lock()
        self._checked_version: object = None  # the machine and its count of such requeues, at the last search
        self._cached_for: object = None  # the state for which `_first_leased` was computed
        self._first_leased: dict[int, float] = {}  # by the key's hash: its lowest leased address
        replica.on_change.append(self._wake_receiver)

    def _wake_receiver(self) -> None:
        if self._replica.receivers and self.addresses():
            self._replica.dismiss_after_claim(next(iter(self._replica.receivers)))

    def addresses(self) -> list[int]:
        """Return the addresses of the requeued messages that come before all leased messages of their key.

        This runs after each exchange with the journal, so it searches the histories and the leases only after a change.
        """
        machine = self._replica.machine
        tried = machine.tried
        first_leased = self._first_leased
        if self._checked_version != (version := (machine, machine.locked_requeues)):
            first_leased = {history.key: 0 for history in tried.values() if not history.lease}
        elif not first_leased:
            return []
        candidates = filter(None, map(machine.backlog.keys.get, first_leased))
        keys = [key for key in candidates if key.is_locked and key.waiting and key.waiting[0] in tried]
        if self._cached_for != (state := (version, [(key.leased, key.waiting[0]) for key in keys])):
            first_leased = dict.fromkeys([key.name for key in keys], float("inf"))
            self._first_leased = first_leased
            for lease in machine.leases.values() if keys else ():
                for address, key in zip(lease.addresses, lease.keys, strict=True):
                    if address < first_leased.get(key.name, 0):
                        first_leased[key.name] = address
        self._checked_version = version
        self._cached_for = state
        addresses: list[int] = []
        for key in () if self._replica.paused else keys:
            end = self._first_leased[key.name]
            addresses += takewhile(lambda address: address < end and address in tried, key.waiting)  # noqa: B023 - used at once
        return addresses

    async def fill_grant(self, grant: ClaimResult | None, claim: Claim, limit: int) -> ClaimResult | None:
        """Add requeued messages to the result of a claim, up to `limit` messages in all."""
        replica = self._replica
        capacity = limit - (len(grant.addresses) if grant else 0)
        if capacity <= 0 or not self.addresses():
            return grant
        async with self._claim_lock:
            await replica.submit([])  # no claim of this process gets between our check and our row
            tried = replica.machine.tried
            addresses = self.addresses()[:capacity]
            histories = {
                address: (tried[address].attempts + 1, tried[address].recovered, tried[address].first)
                for address in addresses
            }
            requests: list[Request] = [Extend(claim.claim, address, claim.lease or 1, True) for address in addresses]
            requests += [SetAttempts(claim.claim, address, *histories[address][:2]) for address in addresses]
            claimed: list[int] = []
            try:
                statuses = (await replica.submit(requests))[len(addresses) :] if addresses else []
                claimed = addresses[: len(list(takewhile(lambda status: status == "held", statuses)))]
            finally:
                if len(claimed) < len(addresses):
                    replica.post([Return(claim.claim, addresses[len(claimed) :])])
        if not claimed:
            return grant
        grant = grant or ClaimResult([], {}, replica.machine.wall)
        return ClaimResult(grant.addresses + claimed, grant.tried | histories, grant.at)
