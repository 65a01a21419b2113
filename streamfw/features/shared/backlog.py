"""The waiting messages of a group, by key. A part of the state machine; see `machine`.

Theory of operation
    Each key lists its waiting addresses in order. Keys that can give a message stand in a ring. A key with `share`
    waiting messages is *parked*: scans only count its further messages, and go on for the other keys. A `Refill` lists
    them later. So a flood in one key costs constant memory and delays no other key.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, insort
from collections import deque
from collections.abc import Container, Iterable, Sequence

import msgspec

from streamfw.contracts.logs import OFFSET_BITS, PARTITIONS, Scan

from .requests import Int64, Refill


class Limits(msgspec.Struct, frozen=True, array_like=True):
    """The bounds of one group's state. They are rules, so all replicas must have the same."""

    share: int = 10_000
    waiting: int = 1_000_000
    keys: int = 120_000
    leased: int = 120_000
    leased_per_key: int = 100_000


class Key(msgspec.Struct, gc=False, eq=False):
    """One key. `busy` counts its leased messages. It is `locked` by an ordered claim until none is left."""

    name: int
    waiting: array[int]
    busy: int = 0
    queued: bool = False
    locked: bool = False


class Parked(msgspec.Struct, array_like=True, gc=False):
    """The unlisted messages of a key: at most `count`, from address `first` on."""

    first: int
    count: Int64


class Backlog:
    """`scanned` is the next address to index in each partition, and `starts` the first one that the log has."""

    def __init__(self, limits: Limits) -> None:
        self.limits = limits
        self.keys: dict[int, Key] = {}
        self.ring: deque[Key] = deque()
        self.parked: dict[int, Parked] = {}
        self.scanned: dict[int, int] = {}
        self.terms: dict[int, tuple[int, int]] = {}  # the end and the term of each partition's last scan
        self.starts: dict[int, int] = {}
        self.waiting = 0

    @property
    def full(self) -> bool:
        """True while scans do nothing."""
        return self.waiting >= self.limits.waiting or len(self.keys) >= self.limits.keys

    def position(self, partition: int) -> int:
        """Return the next address to index."""
        return self.scanned.get(partition, partition << OFFSET_BITS)

    def key(self, name: int) -> Key:
        """Return a key, which is created if necessary."""
        return self.keys.get(name) or self.keys.setdefault(name, Key(name, array("q")))

    def offer(self, key: Key) -> None:
        """Put a key into the ring if it can give a message, and forget it if it has none at all."""
        if key.waiting:
            if not (key.queued or key.locked) and key.busy < self.limits.leased_per_key:
                key.queued = True
                self.ring.append(key)
        elif not key.busy:
            del self.keys[key.name]

    def free(self, keys: Iterable[Key]) -> None:
        """Count one leased message less for each of `keys`."""
        known = self.keys
        append = self.ring.append
        for key in keys:
            busy = key.busy - 1
            key.busy = busy
            if key.queued:
                continue
            if busy:
                if key.waiting and not key.locked:
                    self.offer(key)
            elif key.waiting:
                key.locked = False
                key.queued = True
                append(key)
            else:
                del known[key.name]

    def put(self, name: int, address: int) -> None:
        """Let a message wait again, before the later ones of its key."""
        key = self.key(name)
        insort(key.waiting, address)
        self.waiting += 1
        self.offer(key)

    def remove(self, name: int, address: int) -> Key:
        """Take a waiting message out of turn. It counts as leased for its key."""
        key = self.keys[name]
        del key.waiting[bisect_left(key.waiting, address)]
        self.waiting -= 1
        key.busy += 1
        if key.queued and not key.waiting:
            key.queued = False
            self.ring.remove(key)
        return key

    def take(self, limit: int, run: int, greedy: bool, tried: Container[int]) -> tuple[list[int], list[Key]]:
        """Take messages in turn; see `Claim`. Return them with their keys."""
        ring = self.ring
        left = limit
        addresses: list[int] = []
        keys: list[Key] = []
        unlocked: list[Key] = []
        while left and ring:
            key = ring.popleft()
            key.queued = False
            if run and not 0 <= key.name < PARTITIONS:
                key.locked = True
                if key.busy:  # an unordered claim has some of its messages
                    continue
            else:
                unlocked.append(key)
            addresses.append(key.waiting.pop(0))
            keys.append(key)
            key.busy += 1
            left -= 1
            if greedy:
                left -= self._take_more(key, left, run, addresses, keys)
        if left and not greedy:
            # A message that has failed before comes alone, because a run behind it would be read for each attempt.
            more = [
                k for k, first in zip(keys, addresses, strict=True) if k.waiting and not (k.locked and first in tried)
            ]
            while left and more:
                step = left // len(more) or 1
                turn = more
                more = []
                for key in turn:
                    if count := self._take_more(key, min(step, left), run, addresses, keys):
                        left -= count
                        more.append(key)
            if len(unlocked) > 1:  # the key that gave last comes last
                unlocked = list(dict.fromkeys(reversed(keys)))[::-1]
        for key in unlocked:
            self.offer(key)
        self.waiting -= len(addresses)
        return addresses, keys

    def follow(self, held: Sequence[Key], limit: int, run: int) -> tuple[list[int], list[Key]]:
        """Like `take`, from locked keys."""
        addresses: list[int] = []
        keys: list[Key] = []
        for key in held[:limit]:
            self.waiting -= self._take_more(key, limit // len(held) or 1, run, addresses, keys)
        return addresses, keys

    def _take_more(self, key: Key, most: int, run: int, addresses: list[int], keys: list[Key]) -> int:
        room = (min(run, self.limits.leased_per_key) if key.locked else self.limits.leased_per_key) - key.busy
        count = max(0, min(most, room, len(key.waiting)))
        addresses += key.waiting[:count]
        del key.waiting[:count]
        keys += [key] * count
        key.busy += count
        return count

    def current_terms(self) -> dict[int, int]:
        """Return the `Scan.term` of each partition by its position, unless the position has moved without a scan."""
        return {end: term for partition, (end, term) in self.terms.items() if end == self.position(partition)}

    def scan(self, scan: Scan) -> bool:
        """Index the part of a scan that continues its partition. Return False if there is none."""
        partition = scan.first >> OFFSET_BITS
        position = self.position(partition)
        if not scan.first <= position < scan.end or self.full:
            return False
        self.scanned[partition] = scan.end
        if scan.term >= 0:
            self.terms[partition] = scan.end, scan.term
        elif self.terms:
            self.terms.pop(partition, None)
        records = scan.records()
        count = len(scan.hashes) // 8
        if scan.first < position:
            records = [record for record in records if record[1] >= position]
            count = len(records)
        keys = self.keys
        parked = self.parked
        share = self.limits.share
        append = self.ring.append
        for name, address in records:
            if parked and name in parked:
                parked[name].count += 1
                count -= 1
            elif (key := keys.get(name)) is None:
                key = Key(name, array("q", (address,)), 0, True)
                keys[name] = key
                append(key)
            elif len(key.waiting) < share:
                key.waiting.append(address)
                if not (key.queued or key.locked):
                    self.offer(key)
            else:
                parked[name] = Parked(address, 1)
                count -= 1
        self.waiting += count
        return True

    def room(self, name: int) -> int:
        """Return how many more addresses a key may list."""
        key = self.keys.get(name)
        return max(0, self.limits.share - (len(key.waiting) if key else 0))

    def refill(self, refill: Refill) -> bool:
        """List more messages of parked keys. Return False if no key continues in this range."""
        position = self.position(refill.first >> OFFSET_BITS)
        end = min(refill.end, position)
        used = False
        for name, addresses in refill.addresses.items():
            parked = self.parked.get(name)
            if parked is None or not refill.first <= parked.first < end:
                continue
            used = True
            new = addresses[bisect_left(addresses, parked.first) : bisect_left(addresses, end)]
            count = min(len(new), self.room(name))
            key = self.key(name)
            key.waiting.extend(new[:count])
            self.waiting += count
            self.offer(key)
            parked.first = new[count] if count < len(new) else end
            parked.count = parked.count - count
            if parked.first >= position or parked.count <= 0:
                del self.parked[name]
        return used

    def drop(self, partition: int, before: int) -> list[int]:
        """Remove and return the listed messages of a partition before an address."""
        gone: list[int] = []
        for key in [k for k in self.keys.values() if k.name % PARTITIONS == partition and k.waiting]:
            count = bisect_left(key.waiting, before)
            gone += key.waiting[:count]
            del key.waiting[:count]
            if not key.waiting:
                key.queued = False
                self.offer(key)
        self.ring = deque(key for key in self.ring if key.queued)
        self.waiting -= len(gone)
        return gone

    def skip(self, partition: int, before: int) -> int:
        """Move the parked keys of a partition on to an address. Return how many messages they have surely lost."""
        lost = 0
        rest = max(0, self.position(partition) - before)
        for name, parked in list(self.parked.items()):
            if name % PARTITIONS == partition and parked.first < before:
                lost += max(0, parked.count - rest)
                parked.first = before
                parked.count = min(parked.count, rest)
                if not rest:
                    del self.parked[name]
        return lost
