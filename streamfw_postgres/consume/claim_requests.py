"""A claim as a value, so that the lease form can batch those of several queues."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple, Protocol, TypeAlias

import asyncpg

Record: TypeAlias = asyncpg.Record | tuple[Any, ...]


class ClaimRequest(NamedTuple):
    """A claim of one queue. `open_tokens`: those of its open rows. `shards` and `member` are for a source with shards,
    and `deadline` for the others; see `late_claims`."""

    consumer: int
    limit: int
    token: int
    lease: float
    inline: int
    open_tokens: Sequence[int] = ()
    shards: int = 0
    member: int = 0
    deadline: float = 0.0


class Batched(Protocol):
    """See `BatchedQueue`."""

    @property
    def is_open(self) -> bool: ...

    async def claim(self, request: ClaimRequest) -> list[Record] | None: ...
