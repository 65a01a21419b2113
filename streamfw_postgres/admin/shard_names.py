"""Finds the other shards of a slot without the app that named them.

A name may end with a hash, and may be cut off before it. So two subscribers can have slots that look alike. Such slots
count as shards of one subscriber only if no two of them have the same number.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from functools import partial
from typing import Final

from streamfw_postgres.sessions.dedicated import DedicatedConnection
from streamfw_postgres.wal.publications import shard_of

_KEPT: Final = 54  # characters before the hash; see `LogSource.slot_of`
_NUMBER: Final = re.compile(r"__([0-9]+)$")
_HASH: Final = re.compile(r"_[0-9a-f]{8}$")
_ENDING: Final = re.compile(r"(_|__[0-9]+)*$")  # also the rest of a number that was cut off


def _plain_stem(slot: str) -> str:
    return _NUMBER.sub("", slot)


def _hashed_stem(slot: str) -> str:
    return _ENDING.sub("", _HASH.sub("", slot)[:_KEPT])


async def with_its_shards(primary: DedicatedConnection, slot: str, known: Collection[str]) -> set[str]:
    """Return a slot, and those of the `known` ones that are shards of the same subscriber. Raises `BrokerError`."""
    for stem in (_plain_stem, _hashed_stem):
        alike = {slot} | {name for name in known if stem(name) == stem(slot)}
        if len(alike) > 1 and len({await _shard(primary, name) for name in alike}) == len(alike):
            return alike
    return {slot}


async def _shard(primary: DedicatedConnection, slot: str) -> int:
    if (shard := await primary.run(partial(shard_of, slot))) is not None:
        return shard
    number = _NUMBER.search(_HASH.sub("", slot))  # the publication of a surplus slot is dropped
    return int(number[1]) - 1 if number else 0
