"""The state of one group on one log.

Theory of operation
    Every process applies the same requests in the same order, and so has the same state. The machine has no I/O and no
    clock, and never depends on `hash` or the order of a set. Each row brings the store's time.

    An unfinished message either waits in the `Backlog` or is in one `Lease`. A lease holds the messages of a claim, or
    messages that pause before a retry. When it ends, they wait again at their old places. A message on its first
    delivery costs two array entries. Only one that leaves its first lease unfinished gets a `Tried`.

    A late success finishes its message. If a newer ordered claim has it, it is only marked as done, so that the key
    stays locked while that handler runs.
"""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from heapq import heapify, heappop, heappush
from typing import Literal, TypeAlias

import msgspec

from streamfw.contracts.logs import OFFSET_BITS, Scan

from .backlog import Backlog, Key, Limits
from .requests import Claim, Extend, Finish, Int64, Note, Refill, Renew, Request, Return, Row, Seek, Trim

Standing: TypeAlias = Literal["held", "expired", "finished"]
"""A message, seen from a claim that had it."""
LeaseKind: TypeAlias = Literal["claimed", "paused", "passed"]
"""A paused message counts for its key. A passed one lets later messages go first."""


class Lease(msgspec.Struct, gc=False):
    """Messages that come back at `until`, with the key of each. `began` is the store's time."""

    addresses: array[int]
    keys: tuple[Key, ...]
    until: int
    began: int
    kind: LeaseKind = "claimed"


class Tried(msgspec.Struct, array_like=True, gc=False):
    """The history of a message. `lease` is 0 while it waits, and `claim` is 0 unless a claim has it."""

    key: int
    first: int
    claim: int
    lease: int
    attempts: Int64 = 1
    recovered: Int64 = 0
    done: bool = False


class _Detached(msgspec.Struct, gc=False):
    """An unfinished message that is in no lease and does not wait yet. It still counts for its key."""

    address: int
    key: Key
    tried: Tried


class Grant(msgspec.Struct, gc=False):
    """The result of a claim. `tried` has attempts, recoveries and the first time of messages that come again."""

    addresses: list[int]
    tried: dict[int, tuple[int, int, int]]
    at: int


Result: TypeAlias = Grant | list[int] | Standing | int | None


class Machine:
    """`wall` is the store's last time. `now` adds up its forward steps, so leases end even if it is set back."""

    def __init__(self, limits: Limits | None = None) -> None:
        self.backlog = Backlog(limits or Limits())
        self.leases: dict[int, Lease] = {}
        self.tried: dict[int, Tried] = {}
        self.timers: list[tuple[int, int]] = []
        self.epoch = ""
        self.now = 0
        self.wall = 0
        self.digest = 0
        self.leased = 0
        self.seeks = 0
        self.scanner = 0
        self.scanned_at = 0
        self.last_pause = 0  # leases that are no claims have negative numbers
        self.returns = 0  # how often messages came back to a key that stayed locked; no part of the stored state
        self.came_back: dict[int, int] = {}  # since when tried messages wait, for their age; no part of it either

    @property
    def ready(self) -> bool:
        """True if a claim would get a message."""
        return bool(self.backlog.ring) and self.leased < self.backlog.limits.leased

    def next_due(self) -> int | None:
        """Return when the next lease ends."""
        timers = self.timers
        while timers:
            until, number = timers[0]
            if (lease := self.leases.get(number)) is not None and lease.until == until:
                return until
            heappop(timers)
        return None

    def apply(self, at: int, row: Row) -> list[Result]:
        """Apply a row that was stored at time `at`. Return one result per request."""
        self.now += max(0, at - self.wall)
        self.wall = at
        while self.timers and self.timers[0][0] <= self.now:
            until, number = heappop(self.timers)
            if (lease := self.leases.get(number)) is not None and lease.until == until:
                self._expire(number, lease)
        results = [self._apply(request, row.writer) for request in row.requests]
        self.digest = (self.digest * 1_000_003 + self.backlog.waiting * 8191 + self.leased) % 4_294_967_291
        return results

    def _apply(self, request: Request, writer: int) -> Result:
        if isinstance(request, Finish):
            return self._finish(request)
        if isinstance(request, Claim):
            return self._claim(request)
        if isinstance(request, Scan | Refill):
            if self.backlog.scan(request) if isinstance(request, Scan) else self.backlog.refill(request):
                self.scanner = writer
                self.scanned_at = self.now
            return None
        if isinstance(request, Return):
            return self._return(request)
        if isinstance(request, Renew):
            return self._renew(request.claim, request.lease)
        if isinstance(request, Extend):
            return self._extend(request)
        if isinstance(request, Note):
            return self._note(request)
        return self._trim(request) if isinstance(request, Trim) else self._seek(request)

    def standing(self, claim: int, address: int) -> Standing:
        """Return what has become of a message that a claim had."""
        if (tried := self.tried.get(address)) is not None:
            return "held" if tried.claim == claim else "finished" if tried.done else "expired"
        lease = self.leases.get(claim)
        return "held" if lease is not None and address in lease.addresses else "finished"

    def unfinished(self) -> set[int]:
        """Return the addresses of all listed and leased messages."""
        waiting = [key.waiting for key in self.backlog.keys.values()]
        return set[int]().union(*waiting, *[lease.addresses for lease in self.leases.values()])

    def followable(self, claim: int, address: int, count: int) -> Key | None:
        """Return the key of a `Held` if it has more messages, and no others are leased or have come back."""
        lease = self.leases.get(claim)
        if lease is None or address not in lease.addresses:
            return None
        key = lease.keys[lease.addresses.index(address)]
        return key if key.locked and key.busy == count and key.waiting and key.waiting[0] > address else None

    # -- leases

    def _open(self, number: int, addresses: list[int], keys: Sequence[Key], micros: int, kind: LeaseKind) -> None:
        self.leases[number] = Lease(array("q", addresses), tuple(keys), 0, self.wall, kind)
        self.leased += len(addresses)
        self._renew(number, micros)

    def _renew(self, number: int, micros: int) -> bool:
        lease = self.leases.get(number)
        if lease is None:
            return False
        lease.until = self.now + micros
        heappush(self.timers, (lease.until, number))
        if len(self.timers) > 2 * len(self.leases) + 64:
            self.reset_timers()
        return True

    def reset_timers(self) -> None:
        """Keep exactly one timer per lease."""
        self.timers = [(lease.until, number) for number, lease in self.leases.items()]
        heapify(self.timers)

    def _cut(self, number: int, addresses: list[int]) -> tuple[list[int], Sequence[Key]]:
        """Remove messages from a lease. Return those that it had, and their keys, for which they still count."""
        lease = self.leases.get(number)
        if lease is None:
            return [], ()
        count = len(addresses)
        keys: Sequence[Key]
        if lease.addresses[:count].tolist() == addresses:
            keys = lease.keys[:count]
            lease.keys = lease.keys[count:]
            del lease.addresses[:count]
        elif count == 1 and addresses[0] in lease.addresses:
            at = lease.addresses.index(addresses[0])
            keys = lease.keys[at : at + 1]
            lease.keys = lease.keys[:at] + lease.keys[at + 1 :]
            del lease.addresses[at]
        else:
            held = dict(zip(lease.addresses, lease.keys, strict=True))
            found = {address: held.pop(address) for address in addresses if address in held}
            addresses = list(found)
            keys = list(found.values())
            lease.addresses = array("q", held)
            lease.keys = tuple(held.values())
        self.leased -= len(keys)
        if not lease.keys:
            del self.leases[number]
        if lease.kind == "passed":
            keys = [self.backlog.key(key.name) for key in keys]
            for key in keys:
                key.busy += 1
        return addresses, keys

    def _detach(self, number: int, addresses: list[int]) -> list[_Detached]:
        """Like `_cut`, for messages that stay unfinished."""
        began = self.leases[number].began if number in self.leases else 0
        return [
            _Detached(address, key, self.tried.setdefault(address, Tried(key.name, began, number, number)))
            for address, key in zip(*self._cut(number, addresses), strict=True)
        ]

    def _pull(self, address: int, tried: Tried) -> Key:
        """Like `_cut`, for a message in any lease or in the backlog."""
        return self._cut(tried.lease, [address])[1][0] if tried.lease else self.backlog.remove(tried.key, address)

    def _requeue(self, messages: list[_Detached], since: int | None = None) -> None:
        if len(self.came_back) > 2 * len(self.tried) + 64:
            self.came_back = {address: at for address, at in self.came_back.items() if address in self.tried}
        for message in messages:
            address = message.address
            tried = message.tried
            tried.claim = 0
            tried.lease = 0
            if not tried.done:
                self.backlog.put(message.key.name, address)
            if tried.done or not (tried.attempts or tried.recovered):
                del self.tried[address]
            else:
                self.came_back[address] = self.now if since is None else since
        keys = [message.key for message in messages]
        self.backlog.free(keys)
        self.returns += any(key.locked and key.busy for key in keys)

    def _expire(self, number: int, lease: Lease) -> None:
        messages = self._detach(number, lease.addresses.tolist())
        if lease.kind == "claimed":
            for message in messages:
                message.tried.recovered += 1
        self._requeue(messages, lease.until)

    # -- requests

    def _claim(self, request: Claim) -> Grant:
        number = request.claim
        history = self.tried
        repeated = self._renew(number, request.lease)
        if repeated:
            addresses = self.leases[number].addresses.tolist()
        else:
            limit = max(0, min(request.limit, self.backlog.limits.leased - self.leased))
            if request.follows:
                held = [key for one in request.follows if (key := self.followable(*one))]
                addresses, keys = self.backlog.follow(held, limit, request.run)
            else:
                addresses, keys = self.backlog.take(limit, request.run, request.greedy, history)
            if not addresses:
                return Grant([], {}, self.wall)
            self._open(number, addresses, keys, request.lease, "claimed")
            self.digest = self.digest * 31 + sum(addresses)
        again = {}
        for address in filter(history.__contains__, addresses) if history else ():
            tried = history[address]
            tried.claim = number
            tried.lease = number
            tried.attempts += not repeated
            again[address] = (tried.attempts, tried.recovered, tried.first)
        return Grant(addresses, again, self.leases[number].began)

    def _finish(self, request: Finish) -> list[int]:
        """Return the unfinished messages that the claim had lost."""
        history = self.tried
        self.backlog.free(self._cut(request.claim, request.addresses)[1])
        expired = []
        for address in filter(history.__contains__, request.addresses) if history else ():
            tried = history[address]
            if tried.claim != request.claim:
                expired.append(address)
                if not request.late:
                    continue
                if tried.claim and self.backlog.keys[tried.key].locked:
                    tried.done = True
                    continue
            if tried.lease != request.claim:
                self.backlog.free([self._pull(address, tried)])
            del history[address]
        return expired

    def _return(self, request: Return) -> list[int]:
        """Return the messages that the claim did not have."""
        wanted = request.addresses
        if wanted is None:
            wanted = self.leases[request.claim].addresses.tolist() if request.claim in self.leases else []
        messages = self._detach(request.claim, wanted)
        missing = []
        for address in dict.fromkeys(wanted):
            tried = self.tried.get(address)
            if tried is None or tried.claim != request.claim:
                missing.append(address)
            elif tried.lease != request.claim:
                messages.append(_Detached(address, self._pull(address, tried), tried))

        at_once = []
        pausing = []
        for message in messages:
            if request.counted:
                message.tried.recovered = 0
            else:
                message.tried.attempts = max(0, message.tried.attempts - 1)
            if request.pause and not message.tried.done:
                pausing.append(message)
            else:
                at_once.append(message)
        self._requeue(at_once)
        if pausing:
            self._pause(pausing, request.pause, request.holds_key)
        return missing

    def _pause(self, messages: list[_Detached], micros: int, holds_key: bool) -> None:
        """Keep messages in a lease of their own until their retry."""
        self.last_pause -= 1
        for message in messages:
            message.tried.claim = 0
            message.tried.lease = self.last_pause
        addresses = [message.address for message in messages]
        keys = [message.key for message in messages]
        self._open(self.last_pause, addresses, keys, micros, "paused" if holds_key else "passed")
        if not holds_key:
            self.backlog.free(keys)

    def _history(self, claim: int, address: int) -> Tried:
        """Return the history of a message that is not finished for this claim."""
        if address not in self.tried:
            lease = self.leases[claim]
            self.tried[address] = Tried(lease.keys[lease.addresses.index(address)].name, lease.began, claim, claim)
        return self.tried[address]

    def _extend(self, request: Extend) -> Standing:
        address = request.address
        standing = self.standing(request.claim, address)
        if standing == "held" or (standing == "expired" and request.late):
            tried = self._history(request.claim, address)
            key = self._pull(address, tried)
            if request.lease:
                self.last_pause -= 1
                tried.claim = tried.claim or request.claim
                tried.lease = self.last_pause
                self._open(self.last_pause, [address], [key], request.lease, "claimed")
            else:
                self._requeue([_Detached(address, key, tried)])
        return standing

    def _note(self, request: Note) -> Standing:
        standing = self.standing(request.claim, request.address)
        if standing == "held":
            tried = self._history(request.claim, request.address)
            tried.attempts = request.attempts
            tried.recovered = request.recovered
        return standing

    def _drop(self, partition: int, before: int) -> int:
        gone = self.backlog.drop(partition, before)
        for address in gone:
            self.tried.pop(address, None)
        return len(gone) + self.backlog.skip(partition, before)

    def _trim(self, request: Trim) -> int:
        """Return how many unfinished messages were dropped."""
        backlog = self.backlog
        partition = request.start >> OFFSET_BITS
        unseen = max(0, request.start - backlog.scanned.get(partition, request.start))
        lost = self._drop(partition, request.start)
        backlog.starts[partition] = max(request.start, backlog.starts.get(partition, 0))
        backlog.scanned[partition] = max(request.start, backlog.position(partition))
        return lost + unseen

    def _seek(self, request: Seek) -> bool:
        if request.epoch and request.seeks != self.seeks:
            return False
        targets = {address >> OFFSET_BITS: address for address in request.addresses}
        if request.epoch not in ("", self.epoch):  # another log, which may have fewer partitions
            targets = {partition: partition << OFFSET_BITS for partition in self.backlog.scanned} | targets
        self.seeks = self.seeks + 1
        self.epoch = request.epoch or self.epoch
        for number, lease in list(self.leases.items()):
            self.backlog.free(self._cut(number, [a for a in lease.addresses if a >> OFFSET_BITS in targets])[1])
        self.tried = {address: one for address, one in self.tried.items() if address >> OFFSET_BITS not in targets}
        for partition, address in targets.items():
            self._drop(partition, (partition + 1) << OFFSET_BITS)
            self.backlog.scanned[partition] = address
            self.backlog.starts.pop(partition, None)
        return True
