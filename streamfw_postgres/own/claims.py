"""The statements that claim and read rows of a service's table.

Each returns the columns of `ClaimSql.read`. A claim has these parameters: $1 how many rows, $2 the largest body to
return, $3 the token, $4 the lease in seconds, $5 the key after which an ordered claim begins, $6 keys to pass over, and
from $7 on the ids to leave alone. A claim by lease has its deadline after those; see `late_claims`.

An ordered claim steps from key to key in the index, so its cost does not depend on the rows of a busy key. It takes a
key if its first row is ready and none of its first rows has a lease. The claim is divided among these keys. Of each, it
keeps the rows before the first one that it cannot have.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import count
from typing import Final

from streamfw_postgres.consume.late_claims import one_in_time
from streamfw_postgres.schema.identifiers import quoted
from streamfw_postgres.schema.row_locks import TAKEN_LOCKS_SQL
from streamfw_postgres.store.scripts import literal

from .sql import NOW, TableSql, all_of, statement_of

# Each statement names all parameters, so that the server knows their types.
_TYPED: Final = "streamfw_typed as (select $1::int, $2::int, $3::bigint, $4::float8, $5::text, $6::text[])"
_LOCK: Final = "for no key update of {} skip locked"
_FIRST_ROWS: Final = 32  # a row whose commit came late lies before the leased ones of its key
_BYTES: Final = "convert_to({}::text, 'UTF8')"
_AS_JSON: Final = {  # as msgspec and pydantic read them
    "bytea": "translate(encode({0}, 'base64'), E'\\n', '')",
    "interval": "case when {0} < '0' then '-' else '' end || 'PT' || abs(extract(epoch from {0})) || 'S'",
}


def _parameters(first: int) -> Iterator[str]:
    return map("${}".format, count(first))


class ClaimSql:
    """`columns`: name and base type of each column that makes up the body, from the table or from its query."""

    def __init__(self, sql: TableSql, columns: Mapping[str, str], retries_hold_key: bool = True) -> None:
        self._sql = sql
        table = sql.table
        self._not_spared = sql.is_not_among(_parameters(7))
        self._no_retry: str | None = None
        if not retries_hold_key and table.due and table.attempts:
            self._no_retry = f"({sql.is_later('due')} and {sql['attempts']} > 0) is not true"
        self._lock = _LOCK.format(sql.alias)
        self.next_due = table.due and self._next_due()
        self.use(columns)

    def use(self, columns: Mapping[str, str]) -> None:
        """Set the columns of the body. `built` is for callers' statements with them, by kind of claim."""
        sql = self._sql
        self.columns = columns
        self.built: dict[bool | None, tuple[str, ...]] = {}
        given = f"{sql.name}, {sql.given(_parameters(1))}"
        body = f"from {given}, {self.body()} where {sql.is_given()}"
        self.sizes = f"select {sql.id}, octet_length(streamfw_body) {body}"
        self.bodies = f"select {sql.id}, streamfw_body {body}"

    def _next_due(self) -> str:
        sql = self._sql
        after = sql.stored("due", f"least({NOW}, to_timestamp(greatest($2::float8, 0)))")
        before = sql.stored("due", f"{NOW} + $1::float8 * interval '1 s'", "ceil")
        return (
            f"select date_part('epoch', {NOW}), (select date_part('epoch', {sql.time('due')} - {NOW}) from {sql.name} "
            f"where {sql.pending} and {sql['due']} > {after} and {sql['due']} < {before} order by {sql['due']} limit 1)"
        )

    def body(self) -> str:
        """Return a relation with the body of the current row, and the number of rows that the query has for it."""
        sql = self._sql
        table = self._sql.table
        source = "streamfw_q" if table.query else sql.alias
        if table.payload is not None:
            column = f"{source}.{quoted(table.payload)}"
            body = f"coalesce({column if self.columns[table.payload] == 'bytea' else _BYTES.format(column)}, '')"
        else:
            fields = ", ".join(
                f"{_AS_JSON.get(base, '{}').format(f'{source}.{quoted(name)}')} as {quoted(name)}"
                for name, base in self.columns.items()
            )
            body = f"(select {_BYTES.format('row_to_json(streamfw_r.*)')} from (select {fields}) streamfw_r)"
        if table.query is None:
            return f"lateral (select {body}, 1 offset 0) streamfw_b (streamfw_body, streamfw_rows)"
        return (
            f"lateral (with claimed as (select {sql.alias}.*) select coalesce((array_agg({body}))[1], ''), count(*) "
            f"from (select * from ({statement_of(table.query)}) streamfw_q limit 2) streamfw_q) "
            "streamfw_b (streamfw_body, streamfw_rows)"
        )

    def read(self, inline: str, lock: str = "null", attempt: str = "+ 1", expired: str = "false") -> str:
        """Return the columns of a claimed row: id, attempt, key, headers, body, message id, timestamp, rows of the
        query, end of the lease, whether the last lease has expired, the advisory lock, and the due time."""
        sql = self._sql
        roles = self._sql.table.roles

        def column(role: str, form: str) -> str:
            return form.format(sql[role]) if role in roles else "null"

        times = [sql.seconds(role) for role in ("created", "due") if role in roles]
        raw = "headers" in roles and sql.column("headers").base == "bytea"
        return ", ".join(
            [
                sql.id,
                f"greatest(coalesce({column('attempts', '{}')}, 0) {attempt}, 1)",
                sql.key_text(sql["key"]) if "key" in roles else "null",
                column("headers", "{}" if raw else "convert_to(nullif({}::text, 'null'), 'UTF8')"),
                f"case when octet_length(streamfw_body) <= {inline} then streamfw_body end",
                column("message_id", "{}::text"),
                f"date_part('epoch', {sql.time('created')})" if "created" in roles else "null",
                "streamfw_rows",
                "null" if attempt else sql.fence,
                expired,
                lock,
                f"greatest({', '.join(times)})" if times else "null",
            ]
        )

    def rows(self, keyless: bool = False) -> str:
        """Return the ``from`` to ``order by`` of the ready rows. `keyless`: only those without a key."""
        sql = self._sql
        where = all_of(sql.ready, self._not_spared, f"{sql['key']} is null" if keyless else None)
        return f"from {sql.name} where {where} order by {self._order(keyless)}"

    def _order(self, by_key: bool) -> str:
        return self._sql.order("key") if by_key else self._sql.order("priority", "due")

    def locked(self) -> str:
        """Return the claim by row locks."""
        picked = f"(select {self._sql.alias}.* {self.rows()} limit $1 {self._lock}) {self._sql.alias}"
        return f"with {_TYPED} select {self.read('$2')} from {picked}, {self.body()} order by {self._order(False)}"

    def leased(self, keyless: bool = False) -> str:
        """Return the claim by lease."""
        picked = f"select {self._picked()} {self.rows(keyless)} limit $1 {self._lock}"
        return self._leasing(f"with {_TYPED}, streamfw_p as materialized ({picked})", keyless)

    def leased_by_key(self) -> str:
        """Return the ordered claim by lease."""
        keys = f"{self._keys(self._lock)} limit $1"
        return self._leasing(f"with recursive {_TYPED}, {self._runs(keys, self._lock)}", True)

    def candidates(self, by_key: bool | None) -> str:
        """Return the statement that reads id and lane of the rows that a claim would take, without any lock."""
        sql = self._sql
        if not by_key:
            return f"with {_TYPED} select {sql.id}, null {self.rows(by_key is not None)} limit $1"
        runs = self._runs(f"{self._keys('')} limit $1", "")
        key = sql.key_text("streamfw_key")
        return f"with {_TYPED}, {runs} select {sql.id}, {key} from streamfw_p, {sql.name} where {self._is_picked()}"

    def due(self, by_key: bool | None) -> str:
        """Return the statement that reads id and attempts of rows that no process has. Of a key, it reads the first."""
        sql = self._sql
        columns = f"{sql.id}, {sql['attempts'] if sql.table.attempts else 'null'}"
        lock = self._lock_of(sql.key_text("streamfw_key"), 1) if by_key else self._lock_of(sql.id, 0)
        free = f"{lock} not in ({TAKEN_LOCKS_SQL})" if sql.table.form == "advisory" else "true"
        if by_key:
            keys = f"({self._keys('')} limit $1) streamfw_y, lateral ({self._of_key(columns, '1')}) streamfw_h"
            return f"with {_TYPED} select streamfw_h.* from {keys} where {free}"
        rows = f"select {columns}, {free} {self.rows(by_key is not None)} limit $1"
        return f"with {_TYPED} select id, attempts from ({rows}) streamfw_x (id, attempts, free) where free"

    def _picked(self) -> str:
        sql = self._sql
        ids = ", ".join(f"{column} as {name}" for column, name in zip(sql.ids, sql.id_names, strict=True))
        expired = f"coalesce({sql.time('leased_until')} > 'epoch', false)" if sql.table.leased_until else "false"
        return f"{ids}, {expired} as streamfw_expired"

    def _is_picked(self) -> str:
        return all_of(*(f"{a} = {b}" for a, b in zip(self._sql.ids, self._sql.id_names, strict=True)))

    def _leasing(self, picked: str, by_key: bool) -> str:
        sql = self._sql
        attempts = self._sql.table.attempts
        counted = attempts and f", {quoted(attempts)} = " + sql.attempts(f"coalesce({sql['attempts']}, 0) + 1")
        in_time = one_in_time(f"${7 + len(sql.ids)}")
        return f"""{picked},
streamfw_c as (
  update {sql.name} set {sql.lease("$3", "$4")}{counted or ""} from streamfw_p where {self._is_picked()}
    and case when streamfw_expired then {in_time} = 1 else true end
  returning {sql.alias}.*, streamfw_expired)
select {self.read("$2", attempt="", expired="streamfw_expired")} from streamfw_c {sql.alias}, {self.body()}
order by {self._order(by_key)}"""

    def _of_key(self, columns: str, limit: str) -> str:
        sql = self._sql
        where = all_of(sql.pending, f"{sql['key']} = streamfw_key", self._not_spared, self._no_retry)
        return f"select {columns} from {sql.name} where {where} order by {sql.order()} limit {limit}"

    def _keys(self, lock: str) -> str:
        """Return the keys that can be claimed, in their order."""
        sql = self._sql
        ids = ", ".join(self._sql.ids)

        # One step passes all keys without a due row. The planner cannot take an index on the time for a ``case``.
        due = sql.table.due and f"case when {sql.is_later('due')} then false else true end"

        def first(after: str) -> str:
            return f"select {sql['key']} from {sql.name} where {all_of(sql.pending, due, after)} order by 1 limit 1"

        start = (
            f"case when $5 is null then {sql['key']} is not null else {sql['key']} > $5::{sql.column('key').type} end"
        )
        leases = sql.free and (
            f"not exists (select from ({self._of_key(f'{sql.free} as streamfw_free', str(_FIRST_ROWS))}) streamfw_l "
            "where not streamfw_free)"
        )
        head = f"exists (select from {sql.name} where ({ids}) = ({self._of_key(ids, '1')}) and {sql.ready} {lock})"
        return f"""
  with recursive streamfw_k (streamfw_key) as (
    ({first(start)}) union all
    select ({first(f"{sql['key']} > streamfw_key")}) from streamfw_k where streamfw_key is not null)
  select streamfw_key from streamfw_k
  where case when streamfw_key is null or {sql.key_text("streamfw_key")} in (select unnest($6)) then false
    when not ({all_of(leases)}) then false else {head} end"""

    def _runs(self, keys: str, lock: str) -> str:
        """Return the relation ``streamfw_p``: the first rows of these keys."""
        sql = self._sql
        names = ", ".join(self._sql.id_names)
        run = self._of_key(
            f"{', '.join(sql.ids)}, row_number() over (order by {sql.order()})",
            "$1 / greatest(1, (select count(*) from streamfw_f))",
        )
        return f"""streamfw_f as materialized ({keys}),
streamfw_g as materialized (
  select {self._picked()}, streamfw_key, streamfw_rank
  from streamfw_f, lateral ({run}) streamfw_w ({names}, streamfw_rank), {sql.name}
  where {self._is_picked()} and {sql.ready} {lock}),
streamfw_p as materialized (
  select * from (
    select *, row_number() over (partition by streamfw_key order by streamfw_rank) as streamfw_got from streamfw_g)
    streamfw_g where streamfw_got = streamfw_rank)"""

    # -- The advisory form takes locks, and then reads the rows with a new snapshot.

    def _lock_of(self, value: str, kind: int) -> str:
        table = self._sql.table
        queue = f"{literal(f'{len(table.name)}:{table.name}')} || " if kind and table.queue else ""  # each has its keys
        return f"hashtextextended({queue}{value}::text, {self._sql.shape.oid * 2 + kind})"

    def locks_of_rows(self, keyless: bool = False) -> str:
        """Return the statement that locks rows, with lock and id. ``offset 0`` keeps it from locking any others."""
        rows = f"select {self._lock_of(self._sql.id, 0)}, {self._sql.id} {self.rows(keyless)} offset 0"
        return f"with {_TYPED} select * from ({rows}) streamfw_x (l, id) where pg_try_advisory_lock(l) limit $1"

    def locks_of_keys(self) -> str:
        """Return the statement that locks keys, with lock and key."""
        key = self._sql.key_text("streamfw_key")
        keys = f"select {self._lock_of(key, 1)}, {key} from ({self._keys('')}) streamfw_y offset 0"
        return f"with {_TYPED} select * from ({keys}) streamfw_x (l, id) where pg_try_advisory_lock(l) limit $1"

    def rows_of_locks(self) -> str:
        """Return the statement that reads the ready ones of the rows from $7 on."""
        sql = self._sql
        return (
            f"with {_TYPED} select {self.read('$2', self._lock_of(sql.id, 0))} "
            f"from {sql.given(_parameters(7))}, {sql.name}, {self.body()} "
            f"where {sql.is_given()} and {sql.ready} order by streamfw_n"
        )

    def rows_of_keys(self) -> str:
        """Return the statement that reads the first rows of the keys $6."""
        sql = self._sql
        keys = f"select unnest($6)::{sql.column('key').type} as streamfw_key"
        lock = self._lock_of(sql.key_text("streamfw_key"), 1)
        return (
            f"with {_TYPED}, {self._runs(keys, '')} "
            f"select {self.read('$2', lock)} from streamfw_p, {sql.name}, {self.body()} "
            f"where {self._is_picked()} order by {self._order(True)}"
        )
