"""Finds, awaits and cancels jobs in a store, without an app."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final, TypeVar, overload

import msgspec
from msgspec.structs import replace

from streamfw.broker import Connection
from streamfw.brokerkit.combining import Combined
from streamfw.codec import JsonCodec
from streamfw.contracts.store.jobs import OPEN, JobState, JobStore, Record, Records
from streamfw.errors import BrokerError, DecodeError
from streamfw.util.advice import no_seconds

from .history import Details, runs_of
from .job import Job, JobFailed, UnknownJob
from .keys import THEN, is_digest, is_id, key_of, run_key
from .kinds import NOT_STORED, JobRecord, Report, SetRecord, jobs_and_sets

if TYPE_CHECKING:
    from typing_extensions import TypeForm


R = TypeVar("R")
LEASE: Final = 10.0  # seconds after which a running handler that was not reported again counts as stopped
_STOPPED: Final = "its process has stopped, or cannot reach the store"
_ROWS: Final = 2000  # of one read
_PAUSES: Final = 0.005, 0.25  # the first and the longest between two looks for a result, in seconds


class Ledger:
    """Reads and cancels jobs through a connection, without an app: ``await Ledger.of(connection).get(id)``. See `Jobs`
    for the methods. `run_here` returns the report for a key whose handler runs in this process. `joined`: the records
    are in a caller's transaction, which may have no event loop."""

    def __init__(
        self, records: Records, run_here: Callable[[str], Report | None] = lambda key: None, joined: bool = False
    ) -> None:
        self.records = records
        self._run_here = run_here
        self._joined = joined
        self.read: Callable[[list[str]], Awaitable[Sequence[Record | None]]] = self._read
        if not joined:
            self.read = Combined(self._read)

    @classmethod
    def of(cls, connection: Connection) -> Ledger:
        """Return the jobs of a connection. Raises `Unsupported` if it is no `JobStore`."""
        return cls(JobStore.of(connection).jobs())

    async def _read(self, keys: Sequence[str]) -> list[Record | None]:
        found = {one.key: one for one in await self.records.read(list(dict.fromkeys(keys)))}
        return [found.get(key) for key in keys]

    async def _rows(self, *keys: str) -> list[Record]:
        return [row for row in await self.read(list(keys)) if row is not None]

    async def key_of(self, id: str) -> str:
        """Return the key for an id. A list shows the key of an id that is not plain, so that is accepted too."""
        key = key_of(id)
        if is_digest(id) and not await self._rows(key):
            return id
        return key

    async def sets_of(self, records: Sequence[Record]) -> dict[str, str]:
        """Return the id of its set for each of these records that is a member or a final message."""
        found = {one.key: one.tag for one in records if is_id(one.tag)}
        if keys := [one.key.removesuffix(THEN) for one in records if one.key.endswith(THEN)]:
            found |= {one.final_key: one.key for one in SetRecord.among(await self.records.read(keys)).values()}
        return found

    async def get(self, id: str, run: Report | None = None) -> Job | None:
        """Return a job or a set. `run`: the report of its handler, if that runs in this process."""
        key = await self.key_of(id)
        rows = await self._rows(key, run_key(key))
        if (record := jobs_and_sets(rows).get(key)) is None:
            return None
        job = job_of(id, record, Report.among(rows).get(key), run or self._run_here(key))
        return await self._as_set(job) if isinstance(record, SetRecord) else job

    async def details(self, id: str, *, with_input: bool = True) -> Details | None:
        """Return a job with its input, result and history. The records are those of `Records.detailed`."""
        key = await self.key_of(id)
        rows = await (self.records.read_whole if with_input else self.records.read)([key, run_key(key)])
        if (record := JobRecord.among(rows).get(key)) is None:
            return None
        stored_run = Report.among(rows).get(key)
        run_here = self._run_here(key)
        job = job_of(id, record, stored_run, run_here)
        report = run_here or stored_run
        runs_on = report is not None and report.age < LEASE and job.state in ("running", "cancelled")
        result = record.value if record.state == "done" else None
        has_history = record.history is not None or (report is not None and report.history is not None)
        return Details(job, record.input, result, runs_of(record, report, runs_on=runs_on) if has_history else [])

    async def _as_set(self, job: Job) -> Job:
        """Return a set. Unless it was cancelled before, it has the state of its final message once that exists."""
        members = await self.members(job.id)
        job = replace(job, members=dict(Counter(members.values())), then=job.id + THEN)
        if job.state == "waiting" and await self._has_begun(members):
            return replace(job, state="running")
        if job.state != "done" or (final := await self.get(job.id + THEN)) is None:
            return job
        state = "running" if members and final.state == "waiting" else final.state
        return replace(
            final, id=job.id, name=job.name, state=state, created=job.created, members=job.members, then=job.then
        )

    async def _has_begun(self, members: Mapping[str, JobState]) -> bool:
        if any(state != "waiting" or self._run_here(key) for key, state in members.items()):
            return True
        keys = [run_key(key) for key in members]
        for start in range(0, len(keys), _ROWS):
            if any(one.state == "running" for one in await self.records.read(keys[start : start + _ROWS])):
                return True
        return False

    async def members(self, id: str) -> dict[str, JobState]:
        """Return the ids and states of the members of a set."""
        return {key: state for key, state in (await self.records.tagged(key_of(id))).items() if is_id(key)}

    async def _deciding(self, id: str) -> JobRecord | SetRecord | None:
        """Return the record that decides about an id: its own, or that of the final message of a sealed set."""
        key = await self.key_of(id)
        record = jobs_and_sets(await self._rows(key)).get(key)
        if isinstance(record, SetRecord) and record.state == "done":
            return JobRecord.among(await self._rows(record.final_key)).get(record.final_key)
        return record

    @overload
    async def result(self, id: str, kind: type[R], *, timeout: float | None = 30.0) -> R: ...
    @overload
    async def result(self, id: str, kind: TypeForm[R], *, timeout: float | None = 30.0) -> R: ...
    async def result(self, id: str, kind: object, *, timeout: float | None = 30.0) -> object:
        """Wait for a job, and return what its handler returned."""
        if timeout is not None and type(timeout) not in (int, float) and not hasattr(timeout, "__float__"):
            raise no_seconds("the timeout of result()", timeout)
        decode = JsonCodec().decoder(kind)
        loop = asyncio.get_running_loop()
        began = loop.time()
        pause = _PAUSES[0]
        while True:
            try:
                record = await self._deciding(id)
            except BrokerError as error:
                if not error.transient or (timeout is not None and loop.time() >= began + timeout):
                    raise
            else:
                if record is None:
                    why = "it was not published to a name of Jobs(..), is not committed yet, or is older than keep="
                    raise UnknownJob(f"there is no job {id!r}: {why}")
                if record.state not in OPEN:
                    break
            left = pause if timeout is None else began + timeout - loop.time()
            if left <= 0:
                raise TimeoutError(f"job {id!r} has not ended within {timeout:g} s{await self._news(id)}")
            await asyncio.sleep(min(pause, left))
            pause = min(1.5 * pause, _PAUSES[1])
        if record.state != "done" or record.error.startswith(NOT_STORED):
            raise JobFailed(await self._failed(id, record))
        try:
            value: object = decode(b"null" if record.value is None else record.value)
        except Exception as error:
            raise DecodeError(f"the result of job {id!r} cannot be decoded: {error}"[:1024]) from error
        return value

    async def _failed(self, id: str, deciding: JobRecord | SetRecord) -> Job:
        """Return a job that has failed. A set is shown as by `get`, unless it has changed meanwhile."""
        if isinstance(deciding, SetRecord) or deciding.key == id + THEN:
            with suppress(BrokerError):
                if (job := await self.get(id)) is not None and job.state == deciding.state:
                    return job
        return job_of(id, deciding)

    async def _news(self, id: str) -> str:
        """Return the end of a sentence that says why a job has not ended: its state, and the last error."""
        try:
            if (job := await self.get(id)) is None:
                return ""
            if job.error:
                return f": it is {job.state}, and its last error was {job.error}"
            if job.members and "retrying" in job.members:
                retrying = [key for key, state in (await self.members(id)).items() if state == "retrying"]
                for member in await self.records.read(retrying[:1]):
                    return f": it is {job.state}, and the last error of its member {member.key!r} was {member.error}"
        except BrokerError as error:
            return f", and its record cannot be read now: {error}"
        if job.state == "waiting":
            return f": it is waiting. Unless it has a delay, see that an app with these Jobs handles {job.name!r}"
        return f": it is {job.state}"

    async def cancel(self, id: str) -> bool:
        """Cancel a job or a set. The processes that handle its members then send the message of a complete set. Once
        that message exists, it is the one that is cancelled."""
        key = await self.key_of(id)
        tried = None
        if self._joined and await self.records.cancel(key):  # SQLite waits for its lock only before a first read
            return True
        while (record := await self._deciding(id)) is None or (record.state in OPEN and record.key != tried):
            # A record that cannot be read may be in the calling handler's transaction.
            tried = key if record is None else record.key
            if await self.records.cancel(tried):
                if self.records.read_ahead and not self._joined:  # after that, no subscriber relies on an earlier read
                    await asyncio.sleep(self.records.read_ahead)
                return True
            if not isinstance(record, SetRecord):  # a set may have been sealed meanwhile
                break
        return False


def job_of(
    id: str, record: JobRecord | SetRecord, stored_run: Report | None = None, run_here: Report | None = None
) -> Job:
    """Return the job of a record. Its handler may have a report in the store, and a newer one in this process."""
    if stored_run is not None and record.state == "retrying" and stored_run.changed < record.changed:
        stored_run = None  # of a killed process, before the last attempt
    run = run_here or stored_run
    state = record.state
    error = record.error
    last: Record = record
    if run is not None and (run.name, run.round) == (record.name, record.round):
        if state in OPEN and run.state == "running":
            last = run
            state, error = ("running", error) if run.age < LEASE else ("retrying", _STOPPED)
        elif state == "cancelled" and record.started is None:
            last = run
    return Job(
        id=id,
        name=record.name,
        state=state,
        attempt=last.attempt,
        error=error or None,
        progress=None if last.progress is None else msgspec.json.decode(last.progress),
        created=min(record.created, last.started or record.created),
        started=last.started,
        ended=None if state in OPEN else record.changed,
    )
