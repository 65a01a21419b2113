"""The state machine against a naive model, and its size."""

import gc
import lzma
import random
import tracemalloc
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

import msgspec
import pytest

from streamfw.brokerkit.shared import snapshots
from streamfw.brokerkit.shared.backlog import GroupLimits
from streamfw.brokerkit.shared.requests import (
    Claim,
    Extend,
    Finish,
    JournalRow,
    Refill,
    Renew,
    Return,
    Seek,
    SetAttempts,
    Trim,
    decode_row,
    encode_row,
    validate,
)
from streamfw.brokerkit.shared.state_machine import StateMachine
from streamfw.contracts.logs import Scan, pack_int64s
from streamfw.errors import BrokerRefused


def do(machine, request, at=0):
    return machine.apply(at, JournalRow(1, 0, 0, [request]))[0]


def scan(machine, keys, partition=0):
    first = machine.backlog.scan_position(partition)
    do(machine, Scan(first, first + len(keys), pack_int64s(key << 15 | partition for key in keys)))


@dataclass
class Entry:
    key: int
    claim: int = 0
    until: int | None = None
    attempts: int = 0
    holds: bool = True
    extended: bool = False
    done: bool = False


class Trial:
    """Random requests. The model is one entry per unfinished message. A second machine is often reloaded."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.run, limits = self.random.choice([0, 1, 3]), GroupLimits(share=self.random.choice([2, 5, 1000]))
        self.machine, self.twin = StateMachine(limits), StateMachine(limits)
        self.log, self.open, self.receipts, self.rows, self.scans = {}, {}, [(1, 0)], [], []
        self.ends, self.starts = {0: 0, 1: 1 << 48}, {0: 0, 1: 1 << 48}
        self.now, self.claims = 0, 1

    def do(self, request):
        self.rows.append((self.now, data := encode_row(JournalRow(1, 0, 0, [request]))))
        result = self.machine.apply(self.now, decode_row(data))
        assert self.twin.apply(self.now, decode_row(data)) == result
        return result[0]

    def back(self, address):
        entry = self.open[address]
        entry.claim, entry.until, entry.holds, entry.extended = 0, None, True, False
        if entry.done:
            del self.open[address]

    def ordered(self, key):
        return self.run and key >> 15

    def index(self, partition):
        first, end = self.machine.backlog.scan_position(partition), self.ends[partition]
        first = max(partition << 48, first - self.random.randrange(3))
        found = [a for a in self.log if first <= a < end]
        self.scans.append(Scan(first, end, pack_int64s(map(self.log.get, found)), pack_int64s(found)))
        self.do(self.scans[-1])

    def publish(self):
        partition = self.random.randrange(2)
        for _ in range(self.random.randrange(8)):
            address = self.ends[partition] + self.random.choice([0, 0, 2])
            self.log[address] = self.random.choice([0, 1, 1, 1, 2, -3]) << 15 | partition
            self.open[address], self.ends[partition] = Entry(self.log[address]), address + 1
        self.index(partition)

    def repeat_a_scan(self):
        if self.scans:
            self.do(self.random.choice(self.scans))

    def wait(self):
        self.now += self.random.randrange(8)
        for address in [a for a, e in self.open.items() if e.until is not None and e.until <= self.now]:
            self.back(address)
        self.do(Renew(1, 0))

    def claim(self):
        backlog = self.machine.backlog
        while hungry := [one.first for name, one in backlog.parked.items() if backlog.key_capacity(name)]:
            first, end = hungry[0], min(hungry[0] + 6, self.ends[hungry[0] >> 48])
            found = {name: [a for a in range(first, end) if self.log.get(a) == name] for name in backlog.parked}
            self.scans.append(Refill(first, end, found))
            self.do(self.scans[-1])
        held = {e.key for e in self.open.values() if e.until is not None and e.holds and self.ordered(e.key)}
        free = sorted(a for a, e in self.open.items() if e.until is None and e.key not in held)
        self.claims += 1
        limit, greedy = self.random.randint(1, 7), self.random.random() < 0.3
        request = Claim(self.claims, limit, 10, self.run, greedy)
        grant = self.do(request)
        assert self.do(request) == grant
        keys = Counter(self.log[a] for a in grant.addresses)
        assert bool(free) <= len(grant.addresses) <= limit
        assert greedy or len(keys) == min(limit, len({self.log[a] for a in free})), "every key before any second"
        for key, count in keys.items():
            assert [a for a in grant.addresses if self.log[a] == key] == [a for a in free if self.log[a] == key][:count]
            assert not self.ordered(key) or count <= self.run
        for address in grant.addresses:
            entry = self.open[address]
            entry.claim, entry.until, entry.attempts = self.claims, self.now + 10, entry.attempts + 1
            assert grant.tried.get(address, [1])[0] == entry.attempts
            self.receipts.append((self.claims, address))

    def some(self):
        claim, address = self.random.choice(self.receipts[-15:])
        return claim, [address, *(a for c, a in self.receipts if c == claim and self.random.random() < 0.5)]

    def mine(self, claim, addresses):
        return {a: self.open[a] for a in addresses if a in self.open and self.open[a].claim == claim}

    def finish(self):
        (claim, addresses), late = self.some(), self.random.random() < 0.7
        mine = self.mine(claim, addresses)
        expired = set(self.do(Finish(claim, addresses, late)))
        assert expired == {a for a in addresses if a in self.open and a not in mine}
        for address in [*mine, *(expired if late else ())]:
            entry = self.open[address]
            if address not in mine and entry.claim and self.ordered(entry.key):
                entry.done = True
            else:
                del self.open[address]

    def give_back(self):
        claim, addresses = self.some()
        pause, counted, holds = self.random.choice([0, 6]), self.random.random() < 0.7, self.random.random() < 0.7
        mine = self.mine(claim, addresses)
        assert set(self.do(Return(claim, addresses, pause, counted, holds))) == set(addresses) - set(mine)
        for address, entry in mine.items():
            self.back(address)
            if pause:
                entry.until, entry.holds = self.now + pause, holds
            if not counted:
                entry.attempts -= 1
                self.receipts.remove((claim, address))

    def renew(self):
        claim, _ = self.some()
        mine = [e for e in self.mine(claim, self.open).values() if not e.extended]
        assert self.do(Renew(claim, 10)) == bool(mine)
        for entry in mine:
            entry.until = self.now + 10

    def extend(self):
        (claim, (address, *_)), lease = self.some(), self.random.choice([0, 20])
        entry, held = self.open.get(address), self.mine(claim, [address])
        standing = "held" if held else "finished" if entry is None or entry.done else "expired"
        assert self.do(Extend(claim, address, lease, not self.run)) == standing
        if held or (standing == "expired" and not self.run):
            entry.claim, entry.until, entry.extended = entry.claim or claim, self.now + lease, True
            if not lease:
                self.back(address)

    def note(self):
        claim, (address, *_) = self.some()
        self.do(SetAttempts(claim, address, 7, 0))
        for entry in self.mine(claim, [address]).values():
            entry.attempts = 7

    def trim(self):
        self.starts[0] = start = self.random.randint(self.starts[0], self.ends[0])
        self.do(Trim(start))
        self.open = {a: e for a, e in self.open.items() if a >= start or e.until is not None}

    def seek(self):
        to = self.random.randint(self.starts[0], self.ends[0])
        self.do(Seek([to]))
        self.open = {a: e for a, e in self.open.items() if a >> 48}
        self.open |= {a: Entry(key) for a, key in self.log.items() if to <= a < 1 << 48}
        self.receipts = [one for one in self.receipts if one[1] >> 48]
        self.index(0)

    def reload(self):
        data = snapshots.dump(self.twin)
        assert data == snapshots.dump(self.machine)
        self.twin = snapshots.load(data)

    def play(self, count):
        steps = [self.publish, self.claim, self.finish] * 8 + [self.wait, self.give_back, self.extend] * 4
        steps += [self.renew, self.note, self.reload, self.repeat_a_scan] * 2 + [self.trim, self.seek]
        self.receipts = [(1, 5 << 48)]
        for _ in range(count):
            self.random.choice(steps)()
            assert self.machine.leased == sum(e.until is not None for e in self.open.values())


@pytest.mark.long
@pytest.mark.parametrize("first", [0, *(pytest.param(n, marks=pytest.mark.repetition) for n in range(60, 1500, 60))])
def test_it_agrees_with_the_model(first):
    for seed in range(first, first + 60):
        trial = Trial(seed)
        trial.play(250)
        while trial.open:
            trial.wait()
            trial.claim()
            trial.finish()
        trial.claim()
        machine, backlog = trial.machine, trial.machine.backlog
        assert not any(
            [machine.leases, machine.tried, backlog.keys, backlog.parked, backlog.ready_keys, backlog.waiting]
        )


@pytest.mark.parametrize("limit", [1, 2, 4, 10, 100])
def test_keys_of_all_partitions_get_equal_shares(limit):
    machine, got = StateMachine(), Counter()
    scan(machine, [1] * 5000 + [0] * 5000)
    scan(machine, [2] * 5000, partition=1)
    for claim in range(1, 31):
        got.update(
            address // 5000 if address < 10_000 else 2 for address in do(machine, Claim(claim, limit, 9)).addresses
        )
    assert list(got.values()) == [10 * limit] * 3


def test_a_greedy_claim_empties_one_key_after_another():
    machine = StateMachine()
    scan(machine, [1, 2, 1, 2, 1, 3])
    assert do(machine, Claim(1, 4, 9, run=10, greedy=True)).addresses == [0, 2, 4, 1]
    assert do(machine, Claim(2, 4, 9, run=10, greedy=True)).addresses == [5]


def test_an_ordered_claim_waits_for_an_unordered_one():
    machine = StateMachine()
    scan(machine, [1, 1])
    do(machine, Claim(1, 1, 9))
    assert do(machine, Claim(2, 1, 9, run=1)).addresses == []
    do(machine, Finish(1, [0]))
    assert do(machine, Claim(3, 1, 9, run=1)).addresses == [1]


def test_only_the_holder_of_all_leased_messages_continues_a_key():
    machine = StateMachine()
    scan(machine, [1] * 9)
    do(machine, Claim(1, 2, 9, run=4))

    def follow(claim, *held):
        return do(machine, Claim(claim, 9, 9, run=4, follows=[held])).addresses

    assert follow(2, 7, 1, 2) == []
    assert follow(2, 1, 1, 2) == [2, 3]
    do(machine, Finish(1, [0]))
    do(machine, Return(1, [1], pause=5))
    assert follow(3, 2, 3, 2) == [], "an earlier one pauses"
    do(machine, Renew(2, 9), at=6)
    assert follow(3, 2, 3, 2) == [], "an earlier one has come back"


def test_limits_pause_claims_and_scans():
    machine = StateMachine(GroupLimits(keys=2, leased=5, leased_per_key=3))
    scan(machine, [1] * 9)
    assert do(machine, Claim(1, 9, 9)).addresses == [0, 1, 2]
    scan(machine, [2] * 9)
    assert do(machine, Claim(2, 9, 9)).addresses == [9, 10]
    scan(machine, [3])
    assert (machine.has_claimable, machine.backlog.scan_position(0)) == (False, 18)
    do(machine, Finish(1, [0, 1]))
    assert do(machine, Claim(3, 9, 9)).addresses == [11, 3]


def test_a_lease_ends_although_the_clock_is_set_back():
    machine = StateMachine()
    scan(machine, [1])
    do(machine, Claim(1, 1, 10), at=5000)
    assert do(machine, Claim(2, 1, 10), at=100).addresses == []
    assert do(machine, Claim(3, 1, 10), at=110).addresses == [0]


@pytest.fixture
def memory():
    def traced():
        gc.collect()
        return tracemalloc.get_traced_memory()[0]

    tracemalloc.start()
    yield traced
    tracemalloc.stop()


@pytest.mark.long
def test_bytes_per_message(memory):
    before, machine = memory(), StateMachine()
    scan(machine, list(range(1, 101)) * 1200)
    assert memory() - before <= 10 * 120_000
    for claim in range(1200):
        do(machine, Claim(2**61 + claim, 100, 30_000_000), at=2**50)
    assert machine.leased == 120_000
    assert memory() - before <= 32 * 120_000


@pytest.mark.long
@pytest.mark.parametrize("flood", [150_000, pytest.param(5_000_000, marks=pytest.mark.repetition)])
def test_a_flood_costs_no_memory_and_hides_no_key(memory, flood):
    before, machine, hashes = memory(), StateMachine(), pack_int64s([1 << 15] * 5000)
    for first in range(0, flood, 5000):
        do(machine, Scan(first, first + 5000, hashes))
    scan(machine, [2])
    assert do(machine, Claim(1, 2, 9, run=10)).addresses == [0, flood]
    assert memory() - before < 200_000


@pytest.mark.parametrize("wrong", [Claim(0, 1, 1), Claim(1, -1, 1), Renew(1, 1.5), Finish(1, ["1"]), Seek([2**64])])
def test_a_request_that_would_stop_replicas_is_refused(wrong):
    with pytest.raises(ValueError, match="invalid request"):
        validate([wrong])


def test_damage_and_newer_versions_are_refused():
    for read, data in (
        (snapshots.load, snapshots.dump(StateMachine())),
        (decode_row, encode_row(JournalRow(1, 0, 0, []))),
    ):
        with pytest.raises(ValueError, match="checksum"):
            read(data[:-1] + b"?")
        with pytest.raises(BrokerRefused, match="upgrade streamfw"):
            read(b"\2" + data[1:])


def test_recorded_journals_give_the_recorded_states():
    """The rules are a stored format. A change of them needs a new `VERSION`, and never a new recording of this one."""
    recorded = lzma.decompress(Path(__file__).with_name("journals-1.msgpack.xz").read_bytes())
    for first, rows, last in msgspec.msgpack.decode(recorded):
        machine = snapshots.load(first)
        for at, row in rows:
            machine.apply(at, decode_row(row))
        assert snapshots.dump(machine) == last
