"""Listing, requeueing and purging dead letters.

Theory of operation
    A dead letter is stored once for each group that has subscribed to the dead letters, like any message. These copies
    differ only in their id and `consumer`. Publishers may use a message id twice, so equal ids do not mean copies.
    Copies are matched by their whole content and by number: three equal letters with three copies each are requeued
    three times.

    Each group's rows are read through its part of two partial indexes: one for available rows, and one for rows that
    wait for a retry.
"""

from __future__ import annotations

import builtins
import hashlib
from collections import Counter, defaultdict
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final, TypeAlias

import asyncpg
import msgspec

from streamfw.broker import DeadLetters
from streamfw.brokerkit.own_tables.letters import copied_row
from streamfw.brokerkit.own_tables.routes import TableRoutes
from streamfw.contracts.administration import LETTERS_PER_PAGE
from streamfw.contracts.logs import ONLY_FOR, only_for
from streamfw.errors import NotPutBack
from streamfw.message import ORIGIN, ORIGIN_GROUP, Message, original_headers
from streamfw_postgres.log.tables import INTAKE, INTAKE_OF_GROUP_SQL
from streamfw_postgres.schema import headers
from streamfw_postgres.schema.content import content_of, inserting
from streamfw_postgres.schema.identifiers import placed
from streamfw_postgres.sessions.dedicated import DedicatedConnection

from .restoring import Restorer

_BATCH = 500
Origin: TypeAlias = tuple[str, str]
"""The queue and group that a dead letter comes from."""

READY = "run_at is null"
WAITING = "run_at is not null"
# $1 consumer, $2 message ids (null: all), $3 highest id. Leaves out letters that a subscriber is handling. The
# subquery becomes a hash table. With `= any`, the server would compare each letter with each id.
_CHOSEN = """m.consumer = $1 and m.{state} and m.id <= $3 and m.lease_until < now()
  and ($2::text[] is null or m.message_id in (select unnest($2::text[])))"""
_SQL: Final = {
    "consumers": "select array(select c.id from {schema}.consumer c where c.queue = $1::text order by c.id)",
    # The highest id when the command starts, so that letters which fail again meanwhile are not included.
    "end": "select coalesce(max(id), 0) from {schema}.message",
    # $1 consumer, $2 limit. The oldest of each priority. There is usually only one priority.
    "list": """
select m.id, m.created_at, m.message_id, m.key, m.headers, m.body, m.attempt from {schema}.message m
where m.consumer = $1 and m.{state} order by m.consumer, m.{order} limit $2""",
    # $1 consumer, $2 message ids. No index has those, so the server walks over the letters of this consumer.
    "find": """
select m.id, m.created_at, m.message_id, m.key, m.headers, m.body, m.attempt from {schema}.message m
where m.consumer = $1 and m.{state} and m.message_id = any($2::text[]) order by m.consumer, m.{order}""",
    # $1 consumer.
    "ids": "select array(select m.id from {schema}.message m where m.consumer = $1 and m.{state})",
    # $1 ids.
    "page": """
select m.id, m.created_at, m.message_id, m.key, m.headers, m.body, m.attempt, m.consumer from {schema}.message m
where m.id = any($1::bigint[]) order by m.id""",
    # $4 limit, $5 and $6 the last place in the index, $7 whether there may be copies.
    "take": f"""
select m.id, m.{{by}} as place, m.created_at, m.message_id, m.key, m.headers,
  case when $7::bool then md5(m.body) end as hash
from {{schema}}.message m where {_CHOSEN} and m.{{by}} >= $5 and (m.{{by}}, m.id) > ($5, $6::bigint)
order by m.{{by}}, m.id limit $4 for update skip locked""",
    # $1 consumer, $2 message ids, $3 highest id.
    "copies": f"""
select m.id, m.created_at, m.message_id, m.key, m.headers, md5(m.body) as hash
from {{schema}}.message m where {_CHOSEN} for update skip locked""",
    "purge": f"""
delete from {{schema}}.message where id = any(array(
  select m.id from {{schema}}.message m where {_CHOSEN}
  order by m.{{order}} limit $4 for update skip locked))
returning created_at, message_id""",
    "group": "select c.id from {schema}.consumer c where c.queue = $1::text and c.grp = $2::text",
    # One batch at a time, because a copy must not be taken for a letter while the letter itself is being moved.
    "turn": "select pg_advisory_xact_lock(hashtextextended($1::text, 7378::bigint))",
    # $1 ids, $2 consumers, $3 headers.
    "requeue": f"""
with u as (select * from unnest($1::bigint[], $2::int[], $3::bytea[]) u (id, consumer, headers)),
gone as (delete from {{schema}}.message m using u where m.id = u.id
  returning m.id, m.priority, u.consumer, {content_of("m", headers="u.headers")})
{inserting("g", consumer="g.consumer", priority="coalesce(nullif(g.priority, 0), c.usual_priority)")}
from gone g join {{schema}}.consumer c on c.id = g.consumer order by g.id""",
    "discard": "delete from {schema}.message where id = any($1::bigint[])",
}
_EARLIEST: Final = datetime(1970, 1, 1, tzinfo=UTC)
_PLACES: Final = {
    READY: {"state": READY, "by": "priority", "order": "priority, m.id"},
    WAITING: {"state": WAITING, "by": "run_at", "order": "run_at"},
}


def statements(schema: str) -> dict[str, str]:
    """All statements by name. Those that read one of the two indexes exist for both."""
    made: dict[str, str] = {}
    for name, sql in _SQL.items():
        for state, values in _PLACES.items():
            text = sql
            for key, value in values.items():
                text = text.replace("{" + key + "}", value)
            if text != sql or name not in made:
                made[f"{name} {state}" if text != sql else name] = placed(text, schema)
    return made


class _Batch(msgspec.Struct):
    """The result of one transaction: the number of requeued letters, the last place in the index, and the letters that
    stay because their group does not exist, or that a table has `refused`, by reason."""

    moved: int
    last: tuple[Any, int] | None
    stay: Counter[Origin]
    refused: Counter[str]


class _Copies:
    """Tells letters from the copies that other groups have. It keeps only digests, so that pages can be dropped."""

    def __init__(self) -> None:
        self._letters = Counter[bytes]()
        self._rows_of: defaultdict[int, Counter[bytes]] = defaultdict(Counter)

    def is_first(self, consumer: int, row: asyncpg.Record) -> bool:
        """Count a row, and return whether it is the first copy of its letter."""
        content = (row["created_at"], row["message_id"], row["key"], row["headers"], row["body"])
        digest = hashlib.sha256(msgspec.msgpack.encode(content)).digest()
        rows = self._rows_of[consumer]
        rows[digest] += 1
        if rows[digest] <= self._letters[digest]:
            return False
        self._letters[digest] += 1
        return True


class PostgresDeadLetters(DeadLetters):
    """The dead letters in one queue. Every method raises `BrokerClosed` after the connection was closed."""

    def __init__(
        self, role: DedicatedConnection, schema: str, name: str, available: Callable[[str], None], routes: TableRoutes
    ) -> None:
        self._role = role
        self._routes = routes
        self._name = name
        self._schema = schema
        self._sql = statements(schema)
        self._available = available

    async def _consumers(self) -> Sequence[int]:
        found: Sequence[int] = await self._role.value(self._sql["consumers"], self._name)
        return found

    async def list(self, limit: int = 100) -> Sequence[Message]:
        """See `DeadLetters.list`. Each letter is listed once, even if several groups have copies."""
        return await self._read("list", limit, limit)

    async def _with_ids(self, message_ids: Sequence[str]) -> Sequence[Message]:
        return await self._read("find", message_ids, None)

    async def _pages(self) -> AsyncGenerator[Sequence[Message], None]:
        consumers = await self._consumers()
        ids: set[int] = set()
        for consumer in consumers:
            for state in (READY, WAITING):
                ids.update(await self._role.value(self._sql[f"ids {state}"], consumer))
        oldest_first = sorted(ids)
        copies = _Copies()
        for start in range(0, len(oldest_first), LETTERS_PER_PAGE):
            rows = await self._role.fetch(self._sql["page"], oldest_first[start : start + LETTERS_PER_PAGE])
            if len(consumers) > 1:
                rows = [row for row in rows if copies.is_first(row["consumer"], row)]
            yield [self._letter(row) for row in rows]

    async def _read(self, statement: str, value: int | Sequence[str], limit: int | None) -> Sequence[Message]:
        found: builtins.list[asyncpg.Record] = []
        copies = _Copies()
        for consumer in await self._consumers():
            for state in (READY, WAITING):
                rows = await self._role.fetch(self._sql[f"{statement} {state}"], consumer, value)
                found += [row for row in rows if copies.is_first(consumer, row)]
        found.sort(key=lambda row: int(row["id"]))
        return [self._letter(row) for row in found[:limit]]

    def _letter(self, row: asyncpg.Record) -> Message:
        return Message(
            name=self._name,
            body=row["body"],
            message_id=row["message_id"],
            key=row["key"],
            attempt=row["attempt"],
            timestamp=row["created_at"].timestamp(),
            raw_headers=headers.readable(row["headers"]),
        )

    async def requeue(self, message_ids: Sequence[str] | None = None) -> int:
        """See `DeadLetters.requeue`. Each batch of 500 is one transaction, so no letter is lost or requeued twice.
        Letters that were published here directly have no origin, and stay.

        Raises `NotPutBack`, after requeueing the others, if the group of a letter does not exist.
        """
        wanted = None if message_ids is None else list(message_ids)
        consumers = await self._consumers()
        end = await self._role.value(self._sql["end"])
        total = 0
        stay = Counter[Origin]()
        refused = Counter[str]()
        for number, consumer in enumerate(consumers):
            kept = Counter[Origin]()
            reasons = Counter[str]()
            for state, first in ((READY, -(2**31)), (WAITING, _EARLIEST)):
                after: tuple[Any, int] | None = (first, 0)
                while after is not None:
                    work = partial(self._requeued, state, (consumer, wanted, end), after, consumers[number + 1 :])
                    batch = await self._role.run(work)
                    total = total + batch.moved
                    after = batch.last
                    kept = kept + batch.stay
                    reasons += batch.refused
            stay |= kept  # the larger part; other consumers have copies of the same letters
            refused |= reasons
        if stay or refused:
            raise self._not_put_back(total, stay, refused)
        return total

    async def _requeued(
        self,
        state: str,
        chosen: tuple[int, Sequence[str] | None, int],
        after: tuple[Any, int],
        others: Sequence[int],
        connection: asyncpg.Connection,
    ) -> _Batch:
        """Requeue one batch, and remove its copies from the consumers in `others`."""
        async with connection.transaction():
            await connection.execute(self._sql["turn"], self._name)
            rows = await connection.fetch(self._sql[f"take {state}"], *chosen, _BATCH, *after, bool(others))
            if not rows:
                return _Batch(0, None, Counter(), Counter())
            plain, in_tables, refused = await self._restored(connection, rows)
            consumers, shared = await self._groups(connection, {_origin(row["headers"]) for row in plain})
            back = [row for row in plain if consumers.get(_origin(row["headers"])) is not None]
            ids = [row["id"] for row in back]
            to = [consumers[_origin(row["headers"])] for row in back]
            restored = [_requeued_headers(row["headers"], _origin(row["headers"]) in shared) for row in back]
            if back:
                await connection.execute(self._sql["requeue"], ids, to, restored)
            back += in_tables
            if back and others and (copies := await self._copies(connection, back, others, chosen[2])):
                await connection.execute(self._sql["discard"], copies)
        for queue in {_origin(row["headers"])[0] for row in back}:
            self._available(queue)
        stay = Counter(origin for row in plain if (origin := _origin(row["headers"])) not in consumers and origin[0])
        return _Batch(len(back), (rows[-1]["place"], rows[-1]["id"]), stay, refused)

    async def _restored(
        self, connection: asyncpg.Connection, letters: Sequence[asyncpg.Record]
    ) -> tuple[Sequence[asyncpg.Record], Sequence[asyncpg.Record], Counter[str]]:
        """Move letters that are rows of a service's table back there. Return the other letters, those that were moved,
        and why some were not."""
        restorer = Restorer(connection, self._routes)
        plain = []
        moved = []
        refused = Counter[str]()
        for letter in letters:
            if (row := copied_row(headers.readable(letter["headers"]))) is None:
                plain.append(letter)
            elif (why := await restorer.restore(_origin(letter["headers"])[0], row)) is None:
                moved.append(letter)
            else:
                refused[why] += 1
        if moved:
            await connection.execute(self._sql["discard"], [letter["id"] for letter in moved])
        return plain, moved, refused

    async def _groups(
        self, connection: asyncpg.Connection, origins: Iterable[Origin]
    ) -> tuple[dict[Origin, int], set[Origin]]:
        """Return the consumers of the origins that exist, and the origins that are no queues but shared groups."""
        found: dict[Origin, int] = {}
        shared: set[Origin] = set()
        for origin in origins:
            if all(origin) and "\0" not in "".join(origin):
                consumer = await connection.fetchval(self._sql["group"], *origin)
                if consumer is None and await connection.fetchval(self._sql["group"], origin[0], INTAKE):
                    consumer = await connection.fetchval(placed(INTAKE_OF_GROUP_SQL, self._schema), *origin)
                    shared.add(origin)
                if consumer is not None:
                    found[origin] = consumer
        return found, shared

    async def _copies(
        self, connection: asyncpg.Connection, letters: Sequence[asyncpg.Record], others: Sequence[int], end: int
    ) -> Sequence[int]:
        """Return the ids of the copies of `letters`: for each other consumer, as many as there are letters."""
        ids = [row["message_id"] for row in letters]
        copies: list[int] = []
        for consumer in others:
            left = Counter(_identity(row) for row in letters)
            for state in (READY, WAITING):
                for row in await connection.fetch(self._sql[f"copies {state}"], consumer, ids, end):
                    if left[_identity(row)] > 0:
                        left[_identity(row)] -= 1
                        copies.append(row["id"])
        return copies

    def _not_put_back(self, done: int, stay: Counter[Origin], refused: Counter[str]) -> NotPutBack:
        groups = [f"{count} of group {group!r} of {queue!r}" for (queue, group), count in sorted(stay.items())]
        named = ", ".join(groups[:10]) + (", .." if len(groups) > 10 else "")
        why = [f"{count} stay, because {reason}" for reason, count in refused.most_common(10)]
        if stay:
            why += [
                f"These stay, because their groups do not exist: {named}. Start a subscriber of the group, or discard "
                "them"
            ]
        total = done + stay.total() + refused.total()
        return NotPutBack(
            f"Postgres: {done} of {total} letters of {self._name!r} were put back. {'. '.join(why)}", done
        )

    async def purge(self, message_ids: Sequence[str] | None = None) -> int:
        """See `DeadLetters.purge`. Removes 5,000 letters per statement."""
        wanted = None if message_ids is None else list(message_ids)
        consumers = await self._consumers()
        end = await self._role.value(self._sql["end"])
        most: Counter[tuple[object, ...]] = Counter()
        for consumer in consumers:
            gone: Counter[tuple[object, ...]] = Counter()
            for state in (READY, WAITING):
                while rows := await self._role.fetch(self._sql[f"purge {state}"], consumer, wanted, end, 5000):
                    gone.update(tuple(row) for row in rows)
            most |= gone
        return most.total()


def _identity(row: asyncpg.Record) -> tuple[object, ...]:
    return row["created_at"], row["message_id"], row["key"], row["headers"], row["hash"]


def _requeued_headers(stored: bytes | None, into_log: bool) -> bytes | None:
    """Return the original headers. In a log, they name the group, which may have been a queue when it failed."""
    original = original_headers(headers.readable(stored))
    return headers.encode(original.merged({ONLY_FOR: only_for(*_origin(stored))}) if into_log else original)


def _origin(raw: bytes | None) -> Origin:
    """Return the queue and group in a letter's headers, or empty strings. Any publisher can write these headers."""
    read = headers.readable(raw)
    queue, group = (read.raw(name) or b"" for name in (ORIGIN, ORIGIN_GROUP))
    return queue.decode(errors="backslashreplace"), group.decode(errors="backslashreplace")
