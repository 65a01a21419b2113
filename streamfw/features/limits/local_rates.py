"""The rates of limits, stored in memory."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from streamfw.contracts.limits import RateClaim, RateGrant

__all__ = ["MemoryRates"]

_MANY = 1000  # rates from which expired ones are looked for


class MemoryRates:
    """See `Rates`."""

    def __init__(self) -> None:
        self._uses: dict[str, list[tuple[str, int, float]]] = {}  # member, count, until
        self._many = _MANY

    async def reserve(self, scope: str, member: str, claims: Sequence[RateClaim]) -> Sequence[RateGrant]:
        """See `Rates.reserve`."""
        now = asyncio.get_running_loop().time()
        if len(self._uses) > self._many:
            self._uses = {name: uses for name, uses in self._uses.items() if any(use[2] > now for use in uses)}
            self._many = _MANY + 2 * len(self._uses)
        return [self._grant(member, claim, now) for claim in claims]

    def _grant(self, member: str, claim: RateClaim, now: float) -> RateGrant:
        others = [use for use in self._uses.get(claim.name, ()) if use[0] != member and use[2] > now]
        granted = max(0, min(claim.wanted, claim.room - sum(count for _, count, _ in others)))
        own = [*zip(claim.counts, claim.seconds, strict=True), (granted, claim.lasts)]
        self._uses[claim.name] = others + [(member, count, now + seconds) for count, seconds in own if count]
        return RateGrant(granted, min((until - now for _, _, until in others), default=0.0))
