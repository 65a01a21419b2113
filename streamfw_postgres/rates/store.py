"""The rates and permits of limits, stored in Postgres."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from streamfw.brokerkit.leases.rows import new_token
from streamfw.brokerkit.leases.term import PERMITS_LEASE, term_of
from streamfw.contracts.limits import (
    PermitClaim,
    PermitGrant,
    PermitStore,
    RateClaim,
    RateGrant,
    Rates,
    RateStore,
    StoredPermits,
)
from streamfw_postgres.access import Access
from streamfw_postgres.schema.identifiers import placed
from streamfw_postgres.schema.migrations import current_version
from streamfw_postgres.schema.queues import QUEUES
from streamfw_postgres.schema.reserved import DIVIDERS_SQL, RESERVE_PERMITS_SQL, RESERVED_VERSION
from streamfw_postgres.sessions.dedicated import DedicatedConnection
from streamfw_postgres.sessions.shared import SharedConnection
from streamfw_postgres.wal.change import LogSource

from .tables import RATES, RESERVE_SQL


class PostgresRates:
    """See `Rates`."""

    def __init__(self, role: DedicatedConnection, schema: str) -> None:
        self._role = role
        self._sql = placed(RESERVE_SQL, schema)

    async def reserve(self, scope: str, member: str, claims: Sequence[RateClaim]) -> Sequence[RateGrant]:
        """See `Rates.reserve`: one statement."""
        rows = await self._role.fetch(self._sql, scope, member, msgspec.json.encode(claims).decode())
        return [RateGrant(*row) for row in rows]


class PostgresPermits:
    """See `StoredPermits`."""

    def __init__(self, role: DedicatedConnection, schema: str, name: str, group: str, term: float) -> None:
        self._role = role
        self._sql = placed(RESERVE_PERMITS_SQL, schema)
        self.term = term
        self._entry = name, group, new_token()
        role.serve(term)

    async def reserve(self, claim: PermitClaim) -> PermitGrant:
        """See `StoredPermits.reserve`: one statement."""
        return PermitGrant(*await self._role.row(self._sql, *self._entry, *msgspec.structs.astuple(claim)))


class PostgresRateStore(RateStore, PermitStore):
    """See `RateStore` and `PermitStore`."""

    def __init__(self, access: Access) -> None:
        self._access = access
        self._schema = access.settings.schema

    async def rates(self) -> Rates:
        """See `RateStore.rates`."""
        await self._access.require(RATES)
        role = SharedConnection("reserving rates", self._access.renewing)
        role.serve(term_of(PERMITS_LEASE))
        return PostgresRates(role, self._schema)

    async def permits_of(self, name: str, group: str, source: object, parts: int | None) -> StoredPermits | None:
        """See `PermitStore.permits_of`. The write-ahead log has one reader, which has the whole limit."""
        if isinstance(source, LogSource):
            return None
        role = self._access.shared("reserving permits")
        schema = self._schema
        version, _ = await role.run(lambda connection: current_version(connection, schema, QUEUES))
        if version < RESERVED_VERSION:  # the connection has warned
            return None
        if parts is not None and await role.value(placed(DIVIDERS_SQL, schema), name, group) >= parts:
            return None
        term = term_of(getattr(source, "lease", None) or self._access.settings.lease)
        return PostgresPermits(SharedConnection("reserving permits", self._access.renewing), schema, name, group, term)
