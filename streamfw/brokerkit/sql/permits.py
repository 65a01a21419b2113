"""The reserved permits of a group: one row of ``streamfw_member`` for each process that has some, or waits for one.

Processes of release 2c68d70f divide a limit evenly among these rows, and take only the permits that no row has. They
count `permits` in parts of the limit (`PermitClaim.parts`), and note in `since` when they joined. Our rows have their
exact count there, negated. So they also come first, and get what cannot be divided.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

from streamfw.brokerkit.leases.rows import new_token
from streamfw.contracts.limits import PermitClaim, PermitGrant

from .database import SECOND, Database, Record, Session
from .schema import as_key

_OTHERS: Final = "select token, permits, since, expires from streamfw_member where grp = ? and token <> ?"
_REMOVE: Final = "delete from streamfw_member where grp = ? and token = ?"


class SqlPermits:
    """See `StoredPermits`."""

    def __init__(self, database: Database, name: str, group: str, term: float) -> None:
        self._database = database
        self.term = term
        database.serve(term)
        self._group = f"{name}\0{group}"
        self._keys = [as_key(self._group), new_token()]

    async def check(self) -> None:
        """Raise `BrokerError` if the table cannot be read."""
        await self._database.rows(_OTHERS, self._keys)

    async def reserve(self, claim: PermitClaim) -> PermitGrant:
        """See `StoredPermits.reserve`. It does not wait for a handler of this process that has locked the database."""
        return await self._database.renew(partial(self._store, claim=claim), partial(self._look, claim=claim))

    async def _look(self, session: Session, claim: PermitClaim) -> PermitGrant:
        return _grant(claim, await session.rows(_OTHERS, self._keys), await session.now())

    async def _store(self, session: Session, claim: PermitClaim) -> PermitGrant:
        dialect = self._database.dialect
        await dialect.take_turn(session, self._group)
        others = await session.rows(_OTHERS, self._keys)
        now = await session.now()
        grant = _grant(claim, others, now)
        ended = [[self._keys[0], token] for token, _, _, expires in others if expires <= now]
        if (held := claim.used + grant.count) or claim.wanted:
            parts = (held * claim.parts + claim.limit - 1) // claim.limit
            expires = now + int((claim.lasts if held else claim.waits) * SECOND)
            sql = "insert into streamfw_member values (?, ?, ?, ?, ?) "
            sql += dialect.on_conflict(["grp", "token"], ["permits", "since", "expires"])
            await session.many(sql, [(*self._keys, parts, -held, expires)])
        else:
            ended.append(self._keys)
        await session.many(_REMOVE, ended)
        return grant


def _grant(claim: PermitClaim, others: Sequence[Record], now: int) -> PermitGrant:
    taken = 0
    awaited = False
    for _, parts, since, expires in others:
        if expires > now:
            taken += -since if since <= 0 else parts * claim.limit // claim.parts
            awaited = awaited or since == 0
    free = claim.limit - claim.used - taken
    return PermitGrant(max(0, min(claim.wanted, free)), taken > 0 and free <= claim.wanted, awaited)
