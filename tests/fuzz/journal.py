"""A snapshot and the rows behind it. They get right checksums, which would otherwise refuse every change."""

import asyncio
from contextlib import suppress

import msgspec

from streamfw.brokerkit.shared import snapshots
from streamfw.brokerkit.shared.replica import Replica
from streamfw.brokerkit.shared.requests import seal, unseal
from streamfw.contracts.store.journals import Tail
from streamfw.errors import BrokerRefused

DOCUMENT = msgspec.msgpack


def seeds():
    from tests.features.shared.test_state_machine import Trial

    for seed in range(40):
        trial = Trial(seed)
        trial.play(seed)
        first, done = snapshots.dump(trial.machine), len(trial.rows)
        trial.play(8) if seed % 2 else [step() for step in (trial.claim, trial.extend, trial.give_back, trial.finish)]
        rows = [(at, msgspec.Raw(unseal(row))) for at, row in trial.rows[done:]]
        yield b"\n\n" + DOCUMENT.encode((msgspec.Raw(unseal(first)), rows))


class Stored:
    """The reading half of a `Journal`."""

    def __init__(self, snapshot, rows):
        self._snapshot, self._tail = snapshot, Tail([at for at, _ in rows], [row for _, row in rows], 0)

    async def snapshots(self):
        return [(0, 0, self._snapshot)]

    async def exchange(self, seen, stamp, row):
        return self._tail


def parse(data):
    try:
        snapshot, rows = DOCUMENT.decode(data[2:], type=tuple[msgspec.Raw, list[tuple[int, msgspec.Raw]]])
        stored = Stored(seal(bytes(snapshot)), [(at % 2**52, seal(bytes(row))) for at, row in rows])
    except ValueError, RecursionError:
        stored = Stored(data, []) if len(data) % 2 else Stored(b"", [(0, seal(data))])
    asyncio.run(_load(stored))


async def _load(stored):
    replica = Replica(stored, "a group")
    with suppress(BrokerRefused):
        await replica.load()
        replica.machine.next_expiry(), replica.machine.unfinished_addresses()
        snapshots.dump(replica.machine)
