"""The records of jobs, stored in Postgres. Each write is one statement."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from functools import cache
from operator import attrgetter
from typing import Any, Final, TypeAlias

import asyncpg
import msgspec

from streamfw.contracts.store.jobs import JobState, JobStore, Position, Record, Records
from streamfw.contracts.store.transactions import UnitOfWork
from streamfw.errors import BrokerRefused, PublishError, Unsupported
from streamfw.message import Outgoing
from streamfw_postgres.access import Access
from streamfw_postgres.outbox.addresses import PostgresAddresses
from streamfw_postgres.publish.callers import CallerTransaction
from streamfw_postgres.publish.changes import Changes
from streamfw_postgres.publish.encoding import prepared
from streamfw_postgres.publish.storing import Fetch
from streamfw_postgres.schema.identifiers import placed
from streamfw_postgres.schema.migrations import Part
from streamfw_postgres.sessions.dedicated import DedicatedConnection
from streamfw_postgres.store.transaction import PostgresUnit

from .tables import DETAILED, JOB_DETAILS, JOB_LISTS, JOB_TASKS, JOBS, STATEMENTS

_Reader: TypeAlias = Callable[[Part | None], Awaitable[DedicatedConnection]]
_LACKS: Final = {
    **dict.fromkeys(("42P01", "3F000"), "there is no table for jobs"),  # no such table, no such schema
    **dict.fromkeys(("42703", "42883"), "the table of jobs lacks `history` and `input`"),  # column, function
}
_WRITTEN: Final = 12  # the first fields of a record
_FIELDS: Final = msgspec.json.Decoder(
    tuple[str, str, JobState, int, str, int, str, float | None, str | None, float | None, float, float, float]
)
_TAGS: Final = msgspec.json.Decoder(dict[str, str | None] | None)


@cache
def _statements(schema: str, has_details: bool) -> Mapping[str, str]:
    return {name: placed(sql, schema) for name, sql in (DETAILED if has_details else STATEMENTS).items()}


def _records(value: Sequence[bytes | None]) -> list[Record]:
    """Return the records that a statement has put into one value."""
    found = []
    for start in range(0, len(value), 5):
        fields, progress, result, history, body = value[start : start + 5]
        plain = _FIELDS.decode(fields or b"")
        found.append(Record(*plain[:7], progress, result, *plain[7:], history, body))
    return found


def _array(column: Sequence[object]) -> list[object]:
    """Return the array for a column. ``unnest`` pads an empty one with nulls, which asyncpg is slow to encode."""
    if column.count(None) == len(column):
        return []
    return list(column)


class PostgresRecords(Records):
    """See `Records`. `write` runs a statement, and `reader` returns the connection for all others, after it
    has checked a part of the schema, if one is given. In a transaction there is no `reader`, and `write` also runs the
    reads."""

    seals = True

    def __init__(self, schema: str, write: Fetch, reader: _Reader | None = None, has_details: bool = False) -> None:
        self._schema = schema
        self._write = write
        self._own_reader = reader
        self._has_details = has_details
        self._sql = _statements(schema, has_details)
        self._part = JOB_DETAILS if has_details else JOBS

    def detailed(self) -> Records:
        """See `Records.detailed`."""
        reader = self._own_reader

        async def write(sql: str, values: Sequence[object]) -> object:
            if reader is not None:
                await reader(JOB_DETAILS)
            return await self._write(sql, values)

        return PostgresRecords(self._schema, write, reader, has_details=True)

    def _reader(self, part: Part) -> Awaitable[DedicatedConnection]:
        if self._own_reader is None:
            raise Unsupported("a transaction neither lists nor removes records")
        return self._own_reader(part)

    def _columns(self, records: Sequence[Record]) -> list[list[object]]:
        rows = map(msgspec.structs.astuple, sorted(records, key=attrgetter("key")))
        columns = [_array(column) for column in zip(*rows, strict=True)]
        return columns[:_WRITTEN] + columns[-2:] if self._has_details else columns[:_WRITTEN]

    async def add(self, records: Sequence[Record]) -> Collection[str]:
        """See `Records.add`."""
        return set(await self._write(self._sql["add"], self._columns(records)))

    async def claim(self, record: Record) -> tuple[str, bool]:
        """See `Records.claim`. The second statement sees the commit that the first has waited for."""
        while not await self.add([record]):
            if (tag := await self._write(self._sql["tag"], [record.key])) is not None:
                return str(tag), False
        return record.tag or "", True

    async def put(self, records: Sequence[Record]) -> Mapping[str, str | None]:
        """See `Records.put`."""
        tags: dict[str, str | None] | None = _TAGS.decode(await self._write(self._sql["put"], self._columns(records)))
        return tags or {}

    async def cancel(self, key: str, but: str | None = None) -> bool:
        """See `Records.cancel`."""
        if but is None:
            return bool(await self._write(self._sql["cancel"], [key]))
        return bool(await self._write(self._sql["cancel last"], [key, but]))

    async def cancel_one(self, key: str, name: str) -> None:
        """See `Records.cancel_one`."""
        await self._write(self._sql["cancel one"], [key, name])

    async def close(self, key: str, keep: float, keep_cancelled: float) -> bool:
        """See `Records.close`."""
        return bool(await self._write(self._sql["close"], [key, keep, keep_cancelled]))

    async def seal(self, record: Record, state: JobState) -> bool:
        """See `Records.seal`."""
        values = [record.key, state, record.state, record.tag, record.value, record.keep]
        return bool(await self._write(self._sql["seal"], values))

    async def release(self, key: str, final: str, keep: float, keep_cancelled: float) -> None:
        """See `Records.release`."""
        await self._write(self._sql["release"], [key, final, keep, keep_cancelled])

    async def read(self, keys: Sequence[str]) -> Sequence[Record]:
        """See `Records.read`."""
        if self._own_reader is None:
            return _records(await self._write(self._sql["read as value"], [list(keys)]))
        return [Record(*row) for row in await (await self._own_reader(self._part)).fetch(self._sql["read"], keys)]

    async def read_whole(self, keys: Sequence[str]) -> Sequence[Record]:
        """See `Records.read_whole`."""
        return _records(await self._value(self._part, "read whole", list(keys)))

    async def input_starts(self, keys: Sequence[str], size: int) -> Mapping[str, bytes]:
        """See `Records.input_starts`."""
        pairs = await self._value(self._part, "input starts", list(keys), size)
        return {bytes(key).decode(): bytes(start) for key, start in zip(pairs[::2], pairs[1::2], strict=True)}

    async def now(self) -> float:
        """See `Records.now`."""
        return float(await self._value(None, "now"))

    async def _value(self, part: Part | None, statement: str, *values: object) -> Any:
        if self._own_reader is None:
            return await self._write(self._sql[statement], values)
        return await (await self._own_reader(part)).value(self._sql[statement], *values)

    async def tagged(self, tag: str) -> Mapping[str, JobState]:
        """See `Records.tagged`."""
        if self._own_reader is None:
            pairs = [one.split(" ", 1) for one in await self._write(self._sql["tagged as value"], [tag])]
            return {key: state for state, key in pairs}
        return {row[0]: row[1] for row in await (await self._reader(JOBS)).fetch(self._sql["tagged"], tag)}

    async def newest(self, name: str | None, state: JobState | None, before: Position, limit: int) -> Sequence[Record]:
        """See `Records.newest`."""
        return [Record(*row) for row in await self._listed("", name, state, before, limit)]

    async def positions(self, name: str | None, state: JobState, before: Position, limit: int) -> Sequence[Position]:
        """See `Records.positions`."""
        rows = await self._listed("_positions", name, state, before, limit)
        return [(round(row[0] * 1_000_000), row[1]) for row in rows]

    async def task_positions(self, task: bytes, state: JobState, before: Position, limit: int) -> Sequence[Position]:
        """See `Records.task_positions`."""
        rows = await (await self._reader(JOB_TASKS)).fetch(self._sql["task_positions"], *before, limit, task, state)
        return [(round(row[0] * 1_000_000), row[1]) for row in rows]

    async def next_task(self, after: bytes) -> str | None:
        """See `Records.next_task`."""
        key: str | None = await self._value(JOB_TASKS, "next_task", after)
        return key

    async def read_listed(self, keys: Sequence[str]) -> Sequence[Record]:
        """See `Records.read_listed`."""
        return [Record(*row) for row in await (await self._reader(JOBS)).fetch(self._sql["read listed"], keys)]

    async def _listed(
        self, ending: str, name: str | None, state: JobState | None, before: Position, limit: int
    ) -> Sequence[asyncpg.Record]:
        equal = {column: value for column, value in (("name", name), ("state", state)) if value is not None}
        sql = self._sql["_".join(["list", *equal]) + ending]
        reader = await self._reader(JOB_LISTS)
        return await reader.fetch(sql, *before, limit, *equal.values())

    async def complete(self, keys: Sequence[str]) -> Sequence[str]:
        """See `Records.complete`."""
        return list(await (await self._reader(JOBS)).value(self._sql["complete"], keys))

    async def prune(self, limit: int) -> int:
        """See `Records.prune`."""
        return await (await self._reader(JOBS)).count(self._sql["prune"], limit)


class CallerWithJobs(CallerTransaction):
    """A caller's transaction that also takes records."""

    def jobs(self) -> Records:
        """See `CallerUnit.jobs`."""
        return PostgresRecords(self._settings.schema, self._fetch_records)

    def addresses(self) -> PostgresAddresses:
        """See `CallerUnit.addresses`."""
        return PostgresAddresses(self._settings.schema, self._fetch)

    def _waiting_messages(self) -> Changes:
        return Changes(self._settings.schema, self._fetch)

    async def _fetch_records(self, sql: str, values: Sequence[object]) -> object:
        try:
            return await self._fetch(sql, values)
        except Exception as error:  # of the caller's driver
            if (lack := _LACKS.get(getattr(getattr(error, "orig", error), "sqlstate", ""))) is not None:
                mend = "run `streamfw postgres migrate`, or `manage.py migrate` in a Django project"
                raise BrokerRefused(f"Postgres: {lack}: {mend}") from error
            raise

    async def _publish_job(self, messages: Sequence[Outgoing]) -> Sequence[PublishError | None]:
        """Store the message of a job with details and its record in one statement."""
        if (record := self.record_with(messages)) is None:
            return await self._publish(messages)
        one = messages[0]
        error, content = prepared(one, self._settings.max_body)
        if error is not None:
            return (error,)
        sql = _statements(self._settings.schema, has_details=True)["publish"]
        message = one.name, *content, one.priority, one.delay, one.kept
        if not await self._fetch_records(sql, (*message, record.key, record.keep, record.history)):
            return await self._publish(messages)  # which finds the reason
        self.has_record = True
        return (None,)


class PostgresJobStore(JobStore):
    """See `JobStore`. Reads do not wait behind writes, so that a locked record delays no cancellation."""

    def __init__(self, access: Access) -> None:
        self._access = access
        self._schema = access.settings.schema
        self._reading = access.shared("reading jobs")
        self._writing = access.shared("writing jobs")
        self._records = PostgresRecords(self._schema, self._write, self._reader)

    def jobs(self, unit: UnitOfWork | None = None) -> Records:
        """See `JobStore.jobs`."""
        if not isinstance(unit, PostgresUnit):
            return self._records

        async def write_in_unit(sql: str, values: Sequence[Any]) -> Any:
            await self._access.require(JOBS)
            return await unit.fetch(sql, values)

        return PostgresRecords(self._schema, write_in_unit)

    async def _write(self, sql: str, values: Sequence[Any]) -> Any:
        await self._access.require(JOBS)
        return await self._writing.value(sql, *values)

    async def _reader(self, part: Part | None) -> DedicatedConnection:
        if part is None:
            self._access.check_open()
            return self._reading
        await self._access.require(JOBS)
        if part is JOB_TASKS:  # its index is on a column of the details
            await self._access.require(JOB_DETAILS)
        if part is not JOBS:
            await self._access.require(part)
        return self._reading
