"""The addresses of brokers, in the table of relays."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Final, cast

import msgspec

from streamfw.contracts.store.addresses import StoredAddresses, UsedAddress, list_of
from streamfw.errors import BrokerRefused
from streamfw_postgres.schema.identifiers import placed

# $1 schema, $2 table, $3 right. Null if there is no such table.
_MAY: Final = """
select pg_catalog.has_table_privilege(pg_catalog.to_regclass(pg_catalog.quote_ident($1::text) || '.' || $2::text),
  $3::text)"""

# $1 queues. A relay that reads the write-ahead log has no consumer, and no lasting `since`.
_USED: Final = """
select coalesce(pg_catalog.json_agg(pg_catalog.json_build_array(app, target, alive_until > pg_catalog.clock_timestamp())
  order by case when consumer is not null then since end, target)::text, '[]')
from {schema}.relay where queue = any($1::text[])"""

# $1 queue, $2 app, $3 target.
_NOTE: Final = """
with noted as (
  insert into {schema}.relay (queue, app, target, grp, aliases, alive_until)
  values ($1::text, $2::text, $3::text, '', array[]::text[], '-infinity') on conflict do nothing)
select true"""

# $1 queues, $2 keys.
_LATEST: Final = """
select (select k.place::int - 1
  from rows from (pg_catalog.unnest($1::text[]), pg_catalog.unnest($2::text[])) with ordinality k (queue, key, place)
  cross join lateral (select ids from {schema}.unique_key where queue = k.queue and key = k.key offset 0) u
  order by (select max(id) from pg_catalog.unnest(u.ids) id) desc nulls last limit 1)"""


class PostgresAddresses(StoredAddresses):
    """See `StoredAddresses`. `fetch` returns the value of a statement, maybe in a caller's transaction. An error would
    end that transaction, so rights are checked first."""

    def __init__(self, schema: str, fetch: Callable[[str, Sequence[object]], Awaitable[object]]) -> None:
        self._schema = schema
        self._fetch = fetch

    async def _value(self, table: str, right: str, sql: str, *values: object) -> object:
        if not await self._fetch(_MAY, [self._schema, table, right]):
            raise BrokerRefused(f"Postgres: run `grant {right} on {self._schema}.{table}` for this role, or `migrate`")
        return await self._fetch(placed(sql, self._schema), values)

    async def used(self, queue: str) -> Sequence[UsedAddress]:
        """See `StoredAddresses.used`."""
        text = await self._value("relay", "select", _USED, [queue, list_of(queue)])
        return msgspec.json.decode(cast(str, text), type=list[UsedAddress])

    async def note(self, queue: str, app: str, target: str) -> None:
        """See `StoredAddresses.note`."""
        await self._value("relay", "insert", _NOTE, list_of(queue), app, target)

    async def latest_key(self, keys: Sequence[tuple[str, str]]) -> int | None:
        """See `StoredAddresses.latest_key`."""
        columns = [queue for queue, _ in keys], [key for _, key in keys]
        return cast("int | None", await self._value("unique_key", "select", _LATEST, *columns))
