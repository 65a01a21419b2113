"""The statements that renew and settle rows of a service's table. Their first parameters are ids and fences."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import count
from typing import Final, NamedTuple

from streamfw.brokerkit.leases.table import DEAD, DEFER, DONE, RETRY, Ending
from streamfw.brokerkit.own_tables.placeholders import filled
from streamfw.brokerkit.own_tables.rows import PENDING, TableRow
from streamfw.outcome import ACK, DeadLetter
from streamfw_postgres.schema.content import inserting
from streamfw_postgres.schema.identifiers import quoted
from streamfw_postgres.store.scripts import literal

from .sql import HELD, NOW, TableSql, all_of, statement_of

LOST: Final = "streamfw: a row was lost"
_IS_DEAD: Final = f"streamfw_kind = {DEAD}"
_OUTCOME: Final = {
    "fence": "bigint",
    "attempt": "int",
    "kind": "int",
    "after": "float8",
    "suspect": "bool",
    "error": "text",
    "message_id": "text",
    "key": "text",
    "headers": "bytea",
    "body": "bytea",  # of a letter
}


class _Change(NamedTuple):
    """SQL for the new `value` of a column, and for the endings that set it."""

    when: str
    value: str


def reason_of(ending: Ending[TableRow]) -> str | None:
    """Return the text for the column of errors, as the server can store it."""
    if not isinstance(outcome := ending.outcome, DeadLetter):
        return None
    kind = getattr(outcome, "error_type", "")
    text = outcome.reason if not kind or outcome.reason.startswith(kind) else f"{kind}: {outcome.reason}"
    return text.encode("utf-8", "replace").decode().replace("\0", "\ufffd")


def _guard(condition: str, text: str, rows: str) -> str:
    """Return a statement that fails with `text` unless the condition holds, so the rest of a script does not run."""
    return f"select (case when {condition} then '0' else '{text}' end)::int from ({rows}) streamfw_x"


def _queue_exists(schema: str, queue: str) -> str:
    return f"exists (select from {quoted(schema)}.consumer c where c.queue = {literal(queue)})"


def _inserting_letters(schema: str, queue: str) -> str:
    """Return the part of `EndSql.write` that copies dead rows to each group of a queue."""
    content = {column: f"streamfw_{column}" for column in ("message_id", "key", "headers", "body")}
    insert = inserting(None, consumer="c.id", priority="c.usual_priority", **content)
    return (
        f"{insert.format(schema=quoted(schema))} "
        f"from streamfw_ours join streamfw_u using (streamfw_n), {quoted(schema)}.consumer c "
        f"where {_IS_DEAD} and c.queue = {literal(queue)} order by streamfw_n, c.id"
    )


class EndSql:
    """`letters`: the schema and the queue to which dead rows are copied, or None."""

    def __init__(self, sql: TableSql, letters: tuple[str, str] | None) -> None:
        self._sql = sql
        self._letters = letters
        table = sql.table
        self._hooks = {DONE: table.on_done, RETRY: table.on_retry, DEFER: table.on_retry, DEAD: table.on_dead}
        self._deletes = table.deletes
        self.copies = letters is not None
        self.finish = self._finishing(self._given(fence="bigint", attempt="int"), sql.is_ours())
        self.write = self._writing()
        given = f"from {sql.name}, {self._given(fence='bigint')}"
        self.ours = f"select {sql.id} {given} where {sql.is_ours()}"
        self.stuck = f"{self.ours} and {sql.pending}"
        self.existing = f"select {sql.id} {given} where {sql.is_given()} and {sql.pending}"
        self.unlocked = f"select {sql.id} {given} where {sql.is_given()} for update of {sql.alias} skip locked"
        self.as_json = f"select {sql.id}, row_to_json({sql.alias}.*)::text {given} where {sql.is_given()}"

    def _given(self, **more: str) -> str:
        return self._sql.given(map("${}".format, count(1)), **more)

    def _after(self, arrays: int) -> str:
        return f"${len(self._sql.ids) + arrays + 1}"

    def renew(self, seconds: float) -> str:
        """Return the renewal. After the fences comes the new end of each lease, which is null beside a token.

        It returns the locked rows, because a trigger may skip an update that leaves a coarse time as it is.
        """
        sql = self._sql
        column = quoted(self._sql.table.roles["leased_until"])
        names = ", ".join([*sql.id_names, "streamfw_fence", "streamfw_until"])
        value = (
            sql.lease("streamfw_fence", f"{seconds:f}")
            if sql.table.token
            else f"{column} = {sql.time_of('streamfw_until')}"
        )
        return f"""
with streamfw_p as materialized (
  select {sql.id} as streamfw_id, {names} from {sql.name}, {self._given(fence="bigint", until="bigint")}
  where {sql.is_ours()} for no key update of {sql.alias} skip locked),
streamfw_c as (update {sql.name} set {value} from streamfw_p where {sql.is_given()})
select streamfw_id from streamfw_p"""

    def lease(self, seconds: float) -> str:
        """Return the statement that leases locked rows. After the ids come their attempts, and then the token."""
        sql = self._sql
        values = [sql.lease(f"{self._after(1)}::bigint", f"{seconds:f}"), *self._attempts()]
        return (
            f"update {sql.name} set {', '.join(values)} from {self._given(attempt='int')} "
            f"where {sql.is_given()} and {self._after(1)}::bigint <> 0 "
            f"returning {sql.id}, {sql.fence}"
        )

    def store_attempts(self) -> str:
        """Return the statement that stores the attempts after the fences."""
        given = self._given(fence="bigint", attempt="int")
        return f"update {self._sql.name} set {self._attempts()[0]} from {given} where {self._sql.is_ours()}"

    def _attempts(self) -> list[str]:
        column = self._sql.table.attempts
        return [f"{quoted(column)} = {self._sql.attempts('streamfw_attempt')}"] if column else []

    def _released(self, suspect: str = "false") -> list[str]:
        """Return the assignments that end a lease. That of a suspect stays expired; see `recoveries`."""
        sql = self._sql
        roles = self._sql.table.roles
        values = self._attempts()
        if "leased_until" in roles:
            expired = sql.stored("leased_until", f"{NOW} - '1 s'::interval")
            until = f"case when {suspect} then {expired} else {sql.blank('leased_until')} end"
            values += [f"{quoted(roles['leased_until'])} = {until}"]
        if "token" in roles:
            values += [f"{quoted(roles['token'])} = {sql.blank('token')}"]
        return values

    def _changing(self, values: Sequence[str], given: str, where: str, returning: str) -> str:
        sql = self._sql
        if values:
            return f"update {sql.name} set {', '.join(values)} from {given} where {where} returning {returning}"
        return f"select {returning} from {sql.name}, {given} where {where} for no key update of {sql.alias}"

    def _finishing(self, given: str, where: str) -> str:
        sql = self._sql
        done = self._sql.table.done
        if self._deletes:
            return f"delete from {sql.name} using {given} where {where}"
        values = [*self._released(), *([f"{quoted(done)} = {sql.ended('done')}"] if done else [])]
        if sql.table.status is not None and sql.table.status_done is not None:
            values += [f"{quoted(sql.table.status)} = {sql.value('status', sql.table.status_done)}"]
        return self._changing(values, given, where, "1").removesuffix(" returning 1")

    def _changes(self, finished: str) -> dict[str, _Change]:
        """Return what endings write, by role. `finished`: the condition for rows that count as done."""
        sql = self._sql
        roles = self._sql.table.roles
        ends = {"done": finished, "dead": _IS_DEAD}
        changes = {role: _Change(when, sql.ended(role)) for role, when in ends.items() if role in roles}
        if states := {ends[state]: value for state, value in sql.table.statuses.items() if state in ends}:
            cases = " ".join([f"when {when} then {sql.value('status', value)}" for when, value in states.items()])
            changes["status"] = _Change(f"({' or '.join(states)})", f"case {cases} end")
        if "due" in roles:
            changes["due"] = _Change("streamfw_after > 0", sql.later("due", "streamfw_after"))
        if "error" in roles:
            changes["error"] = _Change(_IS_DEAD, f"streamfw_error::{sql.column('error').type}")
        return changes

    def _writing(self) -> str:
        sql = self._sql
        roles = self._sql.table.roles
        finished = f"streamfw_kind in ({DONE}, {DEAD})" if self.copies else f"streamfw_kind = {DONE}"
        changes = self._changes(finished)
        values = self._released("streamfw_suspect") + [
            f"{quoted(roles[role])} = case when {when} then {value} else {sql[role]} end"
            for role, (when, value) in changes.items()
        ]
        where = sql.is_ours()
        returning = f"{sql.id} as streamfw_id, streamfw_n"
        parts = [f"streamfw_u as materialized (select * from {self._given(**_OUTCOME)})"]
        if self._letters is not None:
            where += f" and (not {_IS_DEAD} or {_queue_exists(*self._letters)})"
        kept = all_of(where, f"not {finished}" if self._deletes else None)
        parts += [f"streamfw_kept as ({self._changing(values, 'streamfw_u', kept, returning)})"]
        ours = "select * from streamfw_kept"
        if values and sql.shape.has_triggers:  # a trigger may skip an update that changes nothing
            marked = [changes[role].when for role in ("done", "dead", "status") if role in changes]
            same = all_of(kept, f"coalesce(streamfw_fence, {HELD}) = {HELD}", *(f"not {when}" for when in marked))
            parts += [f"streamfw_same as ({self._changing([], 'streamfw_u', same, returning)})"]
            ours += " union select * from streamfw_same"
        if self._deletes:
            gone = f"delete from {sql.name} using streamfw_u where {where} and {finished} returning {returning}"
            parts = [*parts, f"streamfw_gone as ({gone})"]
            ours = f"{ours} union all select * from streamfw_gone"
        parts += [f"streamfw_ours as ({ours})"]
        if self._letters is not None:
            parts += [f"streamfw_letters as ({_inserting_letters(*self._letters)})"]
        return f"with {', '.join(parts)} select streamfw_id from streamfw_ours"

    # -- Scripts, with their values as literals.

    def hook(self, kind: int) -> str | None:
        """Return the service's statement for this kind of ending."""
        return self._hooks.get(kind)

    def hooks(self, endings: Sequence[Ending[TableRow]]) -> list[str]:
        """Return the service's statements for rows that are locked and ours, and the proof that they have ended."""
        script = [statement_of(self._filled(hook, one)) for one in endings if (hook := self.hook(one.kind))]
        ended = [one.row for one in endings if one.kind in (DONE, DEAD) and self.hook(one.kind)]
        return [*script, self._have_ended(ended)] if ended else script

    def _filled(self, hook: str, ending: Ending[TableRow]) -> str:
        values = {
            "attempt": f"({ending.row.attempt})",
            "delay": f"({ending.after:f}::float8)",
            "error": f"({literal(reason_of(ending))}::text)",
        }
        ids = self._sql.table.ids
        return filled(
            hook, lambda name: (name not in ids and values.get(name)) or self._sql.typed_id(name, ending.row.id)
        )

    def _listed(self, rows: Sequence[TableRow], **more: tuple[str, Iterable[object]]) -> str:
        arrays = [*self._sql.arrays([row.id for row in rows]), *(values for _, values in more.values())]
        return self._sql.given([literal(list(one)) for one in arrays], **{name: one[0] for name, one in more.items()})

    def _have_ended(self, rows: Sequence[TableRow]) -> str:
        sql = self._sql
        pending = f"select from {sql.name}, {self._listed(rows)} where {sql.is_given()} and {sql.pending}"
        return _guard("count(*) = 0", PENDING, pending)

    def hold(self, rows: Sequence[TableRow]) -> str:
        """Return the statement that locks rows for a handler's transaction. It fails unless all are ours."""
        sql = self._sql
        pairs = [(row, fence) for row in rows for fence in row.fences or (None,)]
        given = self._listed([row for row, _ in pairs], fence=("bigint", [fence for _, fence in pairs]))
        held = f"select from {sql.name}, {given} where {sql.is_ours()} for no key update of {sql.alias}"
        return _guard(f"count(*) = {len(rows)}", LOST, held)

    def finish_held(self, rows: Sequence[TableRow]) -> list[str]:
        """Return the statements that end locked rows, whatever their handler has done to them."""
        sql = self._sql
        script = [self._finishing(self._listed(rows, attempt=("int", [row.attempt for row in rows])), sql.is_given())]
        hooks = self.hooks([Ending(row, DONE, 0.0, ACK) for row in rows])
        return [*script, *(hooks or [self._have_ended(rows)] * sql.shape.has_triggers)]
