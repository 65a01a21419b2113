"""The records of jobs, in their table. ``expires`` is null while a record is held."""

from __future__ import annotations

import logging
import re
from collections.abc import Awaitable, Collection, Mapping, Sequence
from typing import Final, Protocol, TypeVar

from msgspec.structs import replace

from streamfw.contracts.store.jobs import NOT_STORED, OPEN, SET, JobState, Position, Record, Records
from streamfw.errors import BrokerRefused
from streamfw.util.task_names import HEAD

from .database import SECOND, Dialect, Session, Work, chunks, slots
from .database import Record as Row
from .job_lists import list_query, next_task_query, task_query

log = logging.getLogger("streamfw")
T = TypeVar("T")
_CHANGING: Final = ("state", "round", "owner", "attempt", "error", "progress", "value", "started", "changed", "expires")
_INSERT: Final = f"insert into streamfw_job (id, name, tag, created, {', '.join(_CHANGING)}) values ({'?, ' * 13}?) "
_INSERT_DETAILED: Final = _INSERT.replace(") values (", ", history, input) values (?, ?, ")
_READ: Final = "id, name, state, round, owner, attempt, error, progress, value, started, tag, expires, created, changed"
_LISTED: Final = _READ.replace("value", "null")
_OPEN: Final = f"state in {OPEN}"
_RELEASE: Final = "set expires = case when state = 'cancelled' and value is null then ? else ? end"
_NO_DETAILS: Final = (
    "the table streamfw_job lacks the columns `history` and `input`: run `manage.py migrate` in a Django project. "
    "Otherwise run `streamfw mysql migrate`, or start any app on the SQLite file"
)


class _Run(Protocol):
    def __call__(self, work: Work[T], /) -> Awaitable[T]: ...


def _row(one: Record, now: int, held: bool = False) -> Sequence[object]:
    expires = None if held or one.keep is None else now + int(one.keep * SECOND)
    changing = one.state, one.round, one.owner, one.attempt, one.error, one.progress, one.value, one.started
    return one.key.encode(), one.name, one.tag and one.tag.encode(), now, *changing, now, expires


def _record(row: Row, now: int) -> Record:
    one = Record(row[0].decode(), *row[1:10])
    one.tag = row[10] and row[10].decode()
    one.keep = row[11] and (row[11] - now) / SECOND
    one.created = row[12] / SECOND
    one.changed = row[13] / SECOND
    one.age = (now - row[13]) / SECOND
    if row[14:]:
        one.history, one.input = row[14:]
    return one


def _explained(run: _Run) -> _Run:
    """Return `run` for statements with the columns that were added later."""

    async def explained(work: Work[T]) -> T:
        try:
            return await run(work)
        except Exception as error:  # also of a caller's driver
            if re.search(r"(no such column:|no column named|Unknown column) \W*(history|input)", str(error)):
                raise BrokerRefused(_NO_DETAILS) from error
            raise

    return explained


class SqlRecords(Records):
    """See `Records`. `read` and `write` run work."""

    seals = True

    def __init__(self, dialect: Dialect, read: _Run, write: _Run, has_details: bool = False) -> None:
        self._dialect = dialect
        self._reading = read
        self._writing = write
        self._has_details = has_details
        self._by_id = dialect.indexed("streamfw_job")
        self._by_tag = dialect.indexed("streamfw_job", "streamfw_job_tag")

    def detailed(self) -> Records:
        """See `Records.detailed`."""
        return SqlRecords(self._dialect, _explained(self._reading), _explained(self._writing), has_details=True)

    async def _read(
        self, session: Session, keys: Sequence[str], lock: str = "", with_input: bool = False
    ) -> dict[str, Record]:
        found = {}
        now = await session.now()
        columns = _READ
        if self._has_details:
            columns += ", history, input" if with_input else ", history, null"
        for some in chunks([key.encode() for key in sorted(keys)], 900):
            for row in await session.rows(
                f"select {columns} from {self._by_id} where id in ({slots(some)}) {lock}", some
            ):
                found[row[0].decode()] = _record(row, now)
        return found

    async def _locked(self, session: Session, records: Sequence[Record], now: int) -> dict[str, Record]:
        """Lock and return the stored records. Missing ones are made in round -1, sorted against deadlocks."""
        if self._dialect.lock:
            blanks = [Record(one.key, one.name, "waiting", -1, tag=one.tag) for one in records]
            rows = [_row(one, now) for one in sorted(blanks, key=lambda one: one.key)]
            await session.many(_INSERT + self._dialect.on_conflict(["id"]), rows)
        found = await self._read(session, [one.key for one in records], self._dialect.lock)
        return {key: one for key, one in found.items() if one.round >= 0}

    async def _store(self, records: Sequence[Record], replacing: bool) -> dict[str, str | None]:
        async def work(session: Session) -> dict[str, str | None]:
            now = await session.now()
            rows = []
            tags = {}
            stored = await self._locked(session, records, now)
            for one in records:
                old = stored.get(one.key)
                if one.key not in tags and (old is None or (replacing and one.replaces(old))):
                    new = self._fitted(one.over(old))
                    row = _row(new, now, held=old is not None and old.keep is None)
                    rows.append((*row, new.history, new.input) if self._has_details else row)
                    tags[one.key] = (old or one).tag
            await self._upsert(session, rows)
            return tags

        return await self._writing(work)

    def _fitted(self, record: Record) -> Record:
        """Leave out the largest parts of a job that the server cannot take. Other jobs share its write."""
        sizes = {part: len(getattr(record, part) or b"") for part in ("value", "input", "history")}
        rest = len(record.progress or b"") + len(record.error.encode("utf-8", "replace"))
        while record.owner != SET and sizes and (why := self._dialect.size_refusal(rest + sum(sizes.values()))):
            part = max(sizes, key=sizes.__getitem__)
            del sizes[part]
            log.warning("the record of job %s is stored without its %s: %s", record.key, part, why)
            record = replace(record, **{part: None}, error=NOT_STORED + why if part == "value" else record.error)
        return record

    async def _upsert(self, session: Session, rows: Sequence[Sequence[object]]) -> None:
        if not self._has_details:
            return await session.many(_INSERT + self._dialect.on_conflict(["id"], _CHANGING), rows)
        sql = _INSERT_DETAILED + self._dialect.on_conflict(["id"], (*_CHANGING, "history"))
        await session.many(sql, [row for row in rows if row[-1] is None])
        sql = _INSERT_DETAILED + self._dialect.on_conflict(["id"], (*_CHANGING, "history", "input"))
        await session.many(sql, [row for row in rows if row[-1] is not None])

    async def add(self, records: Sequence[Record]) -> Collection[str]:
        """See `Records.add`."""
        return await self._store(records, replacing=False)

    async def add_first(self, record: Record) -> None:
        """Add a record with details in one statement, unless its key has a record."""

        async def work(session: Session) -> None:
            row = *_row(record, await session.now()), record.history, record.input
            await session.many(_INSERT_DETAILED + self._dialect.on_conflict(["id"]), [row])

        await _explained(self._writing)(work)

    async def claim(self, record: Record) -> tuple[str, bool]:
        """See `Records.claim`."""
        while not await self.add([record]):
            if old := await self._writing(lambda session: self._read(session, [record.key], self._dialect.lock)):
                return old[record.key].tag or "", False
        return record.tag or "", True

    async def put(self, records: Sequence[Record]) -> Mapping[str, str | None]:
        """See `Records.put`."""
        return await self._store(records, replacing=True)

    async def cancel(self, key: str, but: str | None = None) -> bool:
        """See `Records.cancel`."""

        async def work(session: Session) -> bool:
            now = await session.now()
            raw = key.encode()
            cancel = f"set state = 'cancelled', changed = ? where {_OPEN} and"
            if but is None:
                count = await session.run(f"update {self._by_id} {cancel} id = ?", [now, raw])
                return bool(count + await session.run(f"update {self._by_tag} {cancel} tag = ?", [now, raw]))
            sql = f"select id from {self._by_tag} where tag = ? and {_OPEN} and id <> ? and created <= coalesce("
            sql += f"(select created from {self._by_id} where id = ?), ?) order by created desc limit 1"
            last = await session.rows(f"{sql} {self._dialect.lock}", [raw, but.encode(), but.encode(), 2**62])
            return bool(last and await session.run(f"update {self._by_id} {cancel} id = ?", [now, last[0][0]]))

        return await self._writing(work)

    async def cancel_one(self, key: str, name: str) -> None:
        """See `Records.cancel_one`."""

        async def work(session: Session) -> None:
            sql = f"update {self._by_id} set state = 'cancelled', changed = ? where {_OPEN} and id = ? and name = ?"
            await session.run(sql, [await session.now(), key.encode(), name])

        await self._writing(work)

    async def close(self, key: str, keep: float, keep_cancelled: float) -> bool:
        """See `Records.close`."""

        async def work(session: Session) -> bool:
            now = await session.now()
            raw = key.encode()
            usual, later = (now + int(seconds * SECOND) for seconds in (keep, keep_cancelled))
            sql = f"update {self._by_id} set state = case state when 'cancelled' then state else 'done' end, "
            sql += "tag = null, changed = ?, expires = ? where id = ? and expires is null"
            if not await session.run(sql, [now, usual, raw]):
                return False
            await session.run(f"update {self._by_tag} {_RELEASE} where tag = ?", [later, usual, raw])
            return True

        return await self._writing(work)

    async def seal(self, record: Record, state: JobState) -> bool:
        """See `Records.seal`."""

        async def work(session: Session) -> bool:
            now = await session.now()
            tag = record.tag and record.tag.encode()
            sql = f"update {self._by_id} set state = ?, tag = ?, value = ?, changed = ?, expires = ? "
            sql += "where id = ? and state = ? and expires is null"
            expires = now + int((record.keep or 0.0) * SECOND)
            return bool(
                await session.run(sql, [record.state, tag, record.value, now, expires, record.key.encode(), state])
            )

        return await self._writing(work)

    async def release(self, key: str, final: str, keep: float, keep_cancelled: float) -> None:
        """See `Records.release`."""

        async def work(session: Session) -> None:
            now = await session.now()
            raw = key.encode()
            usual, later = (now + int(seconds * SECOND) for seconds in (keep, keep_cancelled))
            sql = f"update {self._by_id} {_RELEASE}, tag = null where id = ? and expires is null"
            if await session.run(sql, [later, usual, final.encode()]):
                await session.run(f"update {self._by_id} set expires = ? where id = ?", [usual, raw])
                await session.run(f"update {self._by_tag} {_RELEASE} where tag = ?", [later, usual, raw])

        await self._writing(work)

    async def read(self, keys: Sequence[str]) -> Sequence[Record]:
        """See `Records.read`."""
        return list((await self._reading(lambda session: self._read(session, keys))).values())

    async def read_whole(self, keys: Sequence[str]) -> Sequence[Record]:
        """See `Records.read_whole`."""
        return list((await self._reading(lambda session: self._read(session, keys, with_input=True))).values())

    async def input_starts(self, keys: Sequence[str], size: int) -> Mapping[str, bytes]:
        """See `Records.input_starts`."""

        async def work(session: Session) -> dict[str, bytes]:
            found: dict[str, bytes] = {}
            for some in chunks([key.encode() for key in keys], 900):
                for row in await self._starts(session, some, size):
                    found[row[0].decode()] = row[1]
            return found

        return await self._reading(work)

    async def _starts(self, session: Session, ids: Sequence[bytes], size: int) -> Sequence[Row]:
        if size <= HEAD and not self._dialect.partial_indexes:  # MySQL would read each whole input
            table = self._dialect.indexed("streamfw_job", "streamfw_job_list_input")
            try:
                rows = await session.rows(f"select id, listed_input from {table} where id in ({slots(ids)})", ids)
                return [(row[0], row[1][:size]) for row in rows if row[1] is not None]
            except Exception as error:
                if not self._dialect.lacks_name(error):  # the index is missing until the next migration
                    raise
        return await self._dialect.blob_starts(session, "streamfw_job", "input", ids, size)

    async def now(self) -> float:
        """See `Records.now`."""

        async def work(session: Session) -> int:
            return await session.now()

        return await self._reading(work) / SECOND

    async def tagged(self, tag: str) -> Mapping[str, JobState]:
        """See `Records.tagged`."""
        sql = f"select id, state from {self._by_tag} where tag = ?"
        return {
            row[0].decode(): row[1] for row in await self._reading(lambda session: session.rows(sql, [tag.encode()]))
        }

    async def newest(self, name: str | None, state: JobState | None, before: Position, limit: int) -> Sequence[Record]:
        """See `Records.newest`."""
        query = list_query(self._dialect, _LISTED, name, state, before, limit)

        async def work(session: Session) -> list[Record]:
            now = await session.now()
            return [_record(row, now) for row in await session.rows(*query)]

        return await self._reading(work)

    async def positions(self, name: str | None, state: JobState, before: Position, limit: int) -> Sequence[Position]:
        """See `Records.positions`."""
        query = list_query(self._dialect, "created, id", name, state, before, limit)
        return [(row[0], row[1].decode()) for row in await self._reading(lambda session: session.rows(*query))]

    async def task_positions(self, task: bytes, state: JobState, before: Position, limit: int) -> Sequence[Position]:
        """See `Records.task_positions`."""
        query = task_query(self._dialect, task, state, before, limit)
        return [(row[0], row[1].decode()) for row in await self._reading(lambda session: session.rows(*query))]

    async def next_task(self, after: bytes) -> str | None:
        """See `Records.next_task`."""
        rows = await self._reading(lambda session: session.rows(*next_task_query(self._dialect, after)))
        return str(rows[0][0].decode()) if rows else None

    async def read_listed(self, keys: Sequence[str]) -> Sequence[Record]:
        """See `Records.read_listed`."""

        async def work(session: Session) -> list[Record]:
            now = await session.now()
            rows = list[Row]()
            for some in chunks([key.encode() for key in keys], 900):
                rows += await session.rows(f"select {_LISTED} from {self._by_id} where id in ({slots(some)})", some)
            return [_record(row, now) for row in rows]

        return await self._reading(work)

    async def complete(self, keys: Sequence[str]) -> Sequence[str]:
        """See `Records.complete`."""
        first_open = f"(select 1 from {self._by_tag} where tag = s.id and {_OPEN} limit 1)"

        async def work(session: Session) -> list[str]:
            found = []
            for some in chunks([key.encode() for key in keys], 900):
                # `coalesce` keeps the query from the index of expiries, where all held members are together.
                sql = f"select id from streamfw_job s where id in ({slots(some)}) and coalesce(expires, 0) = 0"
                found += [row[0].decode() for row in await session.rows(f"{sql} and {first_open} is null", some)]
            return found

        return await self._reading(work)

    async def prune(self, limit: int) -> int:
        """See `Records.prune`. It reads first, because a write wakes the other processes of an SQLite file."""

        async def expired(session: Session, lock: str = "") -> Sequence[Sequence[object]]:
            sql = f"select id from streamfw_job where expires < ? order by expires limit ? {lock}"
            return await session.rows(sql, [await session.now(), limit])

        async def work(session: Session) -> int:
            old = await expired(session, self._dialect.skip_locked)
            await session.many("delete from streamfw_job where id = ?", old)
            return len(old)

        return await self._writing(work) if await self._reading(expired) else 0
