"""Chooses the jobs of a list or a count: by the names of their messages, or by the name of a Django task.

A store has a *record* for each job. A running handler also writes a *report*, a second row of the same table. A
*position* is a row's time and key, by which lists are sorted and paged.

The index of tasks is sorted by task, state and time, so a list of all states merges one short range per state. A report
has no input, and so no task. The candidates for ``running`` are therefore the reports of all tasks, of which there are
about as many as workers.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Final, get_args

from streamfw.contracts.store.jobs import JobState, Position, Record, Records
from streamfw.errors import BrokerRefused, Unsupported
from streamfw.util.task_names import HEAD_BYTES, index_key, index_keys, is_task_queue, task_name_in

from .keys import job_key

STATES: Final[tuple[JobState, ...]] = get_args(JobState)
FIRST_PAGE: Final[Position] = 8 * 10**15, ""  # later than any record, and exact as a float
_SAMPLE_SIZE: Final = 50  # jobs that show whether a store has tasks


class JobFilter:
    """The jobs whose messages have one of these names. None stands for every name."""

    def __init__(self, records: Records, names: Sequence[str | None]) -> None:
        self._records = records
        self._names = names

    async def newest(self, state: JobState | None, before: Position, limit: int) -> Sequence[Record]:
        """Return the newest rows before a position; see `Records.newest`. Reports may be about other jobs too."""
        rows = [row for name in self._names for row in await self._records.newest(name, state, before, limit)]
        return sorted(rows, key=lambda row: row.position, reverse=True)[:limit]

    async def positions(self, state: JobState, before: Position, limit: int) -> Sequence[Position]:
        """Return the positions of what `newest` returns."""
        positions = [
            position for name in self._names for position in await self._records.positions(name, state, before, limit)
        ]
        return sorted(positions, reverse=True)[:limit]

    async def keep_matching(self, rows: Sequence[Record]) -> Sequence[Record]:
        """Return those results of `newest`, or their jobs, that belong to this filter."""
        return rows


class _TaskFilter(JobFilter):
    """The jobs of one Django task."""

    def __init__(self, records: Records, task: str) -> None:
        super().__init__(records, [None])
        self._task = task

    async def newest(self, state: JobState | None, before: Position, limit: int) -> Sequence[Record]:
        if state == "running":
            return await super().newest(state, before, limit)
        positions = await self._indexed_positions(state, before, limit)
        rows = await self._records.read_listed([key for _, key in positions]) if positions else ()
        return sorted(rows, key=lambda row: row.position, reverse=True)

    async def positions(self, state: JobState, before: Position, limit: int) -> Sequence[Position]:
        if state == "running":
            return await super().positions(state, before, limit)
        return await self._indexed_positions(state, before, limit)

    async def _indexed_positions(self, state: JobState | None, before: Position, limit: int) -> Sequence[Position]:
        """Return the newest positions of this task's jobs from the index of tasks, in one state or in all."""
        by_key: dict[str, Position] = {}  # by key, because a job may change its state between two reads
        for key in index_keys(self._task):
            for each_state in STATES if state is None else [state]:
                by_key |= {
                    position[1]: position
                    for position in await self._records.task_positions(key, each_state, before, limit)
                }
        return sorted(by_key.values(), reverse=True)[:limit]

    async def keep_matching(self, rows: Sequence[Record]) -> Sequence[Record]:
        tasks = await tasks_of(self._records, rows)
        return [row for row in rows if tasks.get(job_key(row.key)) == self._task]


async def filter_of(records: Records, name: str | None, queues: Sequence[str] = ()) -> JobFilter:
    """Return the filter for the name of a message or, if no job has that, for the name of a task.

    `queues` are the message names of a project's tasks. With them, the filter selects only tasks.
    """
    if name is None:
        return JobFilter(records, queues or [None])
    if name in queues or (not queues and await records.newest(name, None, FIRST_PAGE, 1)):
        return JobFilter(records, [name])
    try:
        # A probe: it raises if the store has no index of tasks.
        await records.task_positions(b"", "done", FIRST_PAGE, 1)
    except (BrokerRefused, Unsupported):  # an app without tasks needs no index for them
        if queues or any(is_task_queue(row.name) for row in await records.newest(None, None, FIRST_PAGE, _SAMPLE_SIZE)):
            raise
        return JobFilter(records, [name])
    return _TaskFilter(records, name)


async def tasks_of(records: Records, rows: Sequence[Record]) -> dict[str, str]:
    """Return the name of the task for those of these jobs and reports that have one, by the key of the job."""
    names = {job_key(row.key): row.name for row in rows if is_task_queue(row.name)}
    with suppress(BrokerRefused, Unsupported):  # a store without the column has no tasks
        starts = await records.detailed().input_starts(list(names), HEAD_BYTES) if names else {}
        return {key: task for key, start in starts.items() if (task := task_name_in(names[key], start))}
    return {}


async def task_names(records: Records, limit: int) -> list[str]:
    """Return the first `limit` names of the tasks that have a record. It reads one entry of the index per name."""
    names = set[str]()
    after = b""
    for _ in range(limit):
        if (key := await records.next_task(after)) is None:
            break
        if (start := (await records.detailed().input_starts([key], HEAD_BYTES)).get(key)) is not None:
            after = index_key(start) or after
            names.add(task_name_in("tasks..", start) or "")
    return sorted(names - {""})
