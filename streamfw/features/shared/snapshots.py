"""The stored form of a `Machine`. Equal states give equal bytes."""

from __future__ import annotations

from array import array
from collections import deque

import msgspec

from streamfw.contracts.logs import packed, unpacked

from .backlog import Key, Limits, Parked
from .machine import Lease, LeaseKind, Machine, Tried
from .requests import Int64, opened, sealed

_COUNTERS = ("now", "wall", "digest", "leased", "seeks", "scanner", "scanned_at", "last_pause")


class _Snapshot(msgspec.Struct, array_like=True):
    limits: Limits
    epoch: str
    counters: list[Int64]
    keys: list[tuple[int, Int64, Int64, bool]]
    waiting: bytes
    ring: list[int]
    parked: dict[int, Parked]
    scanned: dict[int, int]
    starts: dict[int, int]
    leases: list[tuple[int, bytes, bytes, int, int, LeaseKind]]
    tried: dict[int, Tried]
    terms: dict[int, tuple[int, int]] = {}  # stored only if there are any; earlier releases skip it


def dump(machine: Machine) -> bytes:
    """Return the state with its version and checksum."""
    backlog = machine.backlog
    waiting = array("q")
    for key in backlog.keys.values():
        waiting += key.waiting
    snapshot = _Snapshot(
        backlog.limits,
        machine.epoch,
        [getattr(machine, name) for name in _COUNTERS],
        [(key.name, len(key.waiting), key.busy, key.locked) for key in backlog.keys.values()],
        packed(waiting),
        [key.name for key in backlog.ring],
        backlog.parked,
        backlog.scanned,
        backlog.starts,
        [
            (number, packed(one.addresses), packed([key.name for key in one.keys]), one.until, one.began, one.kind)
            for number, one in machine.leases.items()
        ],
        machine.tried,
        backlog.terms,
    )
    fields = msgspec.structs.astuple(snapshot)
    return sealed(msgspec.msgpack.encode(fields if backlog.terms else fields[:-1]))


def load(data: bytes) -> Machine:
    """Undo `dump`. Raises `ValueError` for damaged data, and `BrokerRefused` for a newer version."""
    try:
        snapshot = msgspec.msgpack.decode(opened(data), type=_Snapshot)
    except msgspec.DecodeError as error:
        raise ValueError(str(error)) from error
    machine = Machine(snapshot.limits)
    machine.epoch = snapshot.epoch
    machine.tried = snapshot.tried
    for counter, value in zip(_COUNTERS, snapshot.counters, strict=True):
        setattr(machine, counter, value)
    backlog = machine.backlog
    waiting = unpacked(snapshot.waiting)
    backlog.parked = snapshot.parked
    backlog.scanned = snapshot.scanned
    backlog.starts = snapshot.starts
    backlog.terms = snapshot.terms
    for name, count, busy, locked in snapshot.keys:
        backlog.keys[name] = Key(name, waiting[backlog.waiting : backlog.waiting + count], busy, False, locked)
        backlog.waiting += count
    if not all(name in backlog.keys and backlog.keys[name].waiting for name in snapshot.ring):
        raise ValueError("a key without messages has a turn")
    backlog.ring = deque(backlog.keys[name] for name in snapshot.ring)
    for key in backlog.ring:
        key.queued = True
    for number, addresses, names, until, began, kind in snapshot.leases:
        keys = tuple([backlog.keys.get(name) or Key(name, array("q")) for name in unpacked(names)])
        machine.leases[number] = Lease(unpacked(addresses), keys, until, began, kind)
    machine.reset_timers()
    return machine
