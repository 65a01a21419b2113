"""Chooses the jobs of a list or a count: by the names of their messages, or by the name of a Django task.

Theory of operation
    The index of tasks is sorted by task, state and time, so a list of all states merges one short range per state.
    A report has no input, and so no task. The candidates for ``running`` are therefore the reports of all tasks, of
    which there are about as many as workers.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Final, get_args

from streamfw.contracts.store.jobs import JobState, Position, Record, Records
from streamfw.errors import BrokerRefused, Unsupported
from streamfw.util.task_names import HEAD, index_key, index_keys, is_task_queue, task_in

from .keys import job_key

STATES: Final[tuple[JobState, ...]] = get_args(JobState)
FIRST: Final[Position] = 8 * 10**15, ""  # later than any record, and exact as a float
_SAMPLE: Final = 50  # jobs that show whether a store has tasks


class Filter:
    """The jobs whose messages have one of these names. None stands for every name."""

    def __init__(self, records: Records, names: Sequence[str | None]) -> None:
        self._records = records
        self._names = names

    async def newest(self, state: JobState | None, before: Position, limit: int) -> Sequence[Record]:
        """See `Records.newest`. Reports may be about other jobs too."""
        found = [one for name in self._names for one in await self._records.newest(name, state, before, limit)]
        return sorted(found, key=lambda one: one.position, reverse=True)[:limit]

    async def positions(self, state: JobState, before: Position, limit: int) -> Sequence[Position]:
        """Return the positions of what `newest` returns."""
        found = [one for name in self._names for one in await self._records.positions(name, state, before, limit)]
        return sorted(found, reverse=True)[:limit]

    async def own(self, found: Sequence[Record]) -> Sequence[Record]:
        """Return those results of `newest`, or their jobs, that belong to this filter."""
        return found


class _OfTask(Filter):
    def __init__(self, records: Records, task: str) -> None:
        super().__init__(records, [None])
        self._task = task

    async def newest(self, state: JobState | None, before: Position, limit: int) -> Sequence[Record]:
        if state == "running":
            return await super().newest(state, before, limit)
        positions = await self._stored(state, before, limit)
        found = await self._records.read_listed([key for _, key in positions]) if positions else ()
        return sorted(found, key=lambda one: one.position, reverse=True)

    async def positions(self, state: JobState, before: Position, limit: int) -> Sequence[Position]:
        if state == "running":
            return await super().positions(state, before, limit)
        return await self._stored(state, before, limit)

    async def _stored(self, state: JobState | None, before: Position, limit: int) -> Sequence[Position]:
        found: dict[str, Position] = {}  # by key, because a job may change its state between two reads
        for key in index_keys(self._task):
            for one in STATES if state is None else [state]:
                found |= {at[1]: at for at in await self._records.task_positions(key, one, before, limit)}
        return sorted(found.values(), reverse=True)[:limit]

    async def own(self, found: Sequence[Record]) -> Sequence[Record]:
        tasks = await tasks_of(self._records, found)
        return [one for one in found if tasks.get(job_key(one.key)) == self._task]


async def filter_of(records: Records, name: str | None, queues: Sequence[str] = ()) -> Filter:
    """Return the filter for the name of a message or, if no job has that, of a task. With `queues`, the message names
    of a project's tasks, it has only tasks."""
    if name is None:
        return Filter(records, queues or [None])
    if name in queues or (not queues and await records.newest(name, None, FIRST, 1)):
        return Filter(records, [name])
    try:
        await records.task_positions(b"", "done", FIRST, 1)
    except (BrokerRefused, Unsupported):  # an app without tasks needs no index for them
        if queues or any(is_task_queue(one.name) for one in await records.newest(None, None, FIRST, _SAMPLE)):
            raise
        return Filter(records, [name])
    return _OfTask(records, name)


async def tasks_of(records: Records, found: Sequence[Record]) -> dict[str, str]:
    """Return the name of the task for those of these jobs and reports that have one, by the key of the job."""
    names = {job_key(one.key): one.name for one in found if is_task_queue(one.name)}
    with suppress(BrokerRefused, Unsupported):  # a store without the column has no tasks
        starts = await records.detailed().input_starts(list(names), HEAD) if names else {}
        return {key: task for key, start in starts.items() if (task := task_in(names[key], start))}
    return {}


async def task_names(records: Records, most: int) -> list[str]:
    """Return the first `most` names of the tasks that have a record. It reads one entry of the index per name."""
    names = set[str]()
    after = b""
    for _ in range(most):
        if (key := await records.next_task(after)) is None:
            break
        if (start := (await records.detailed().input_starts([key], HEAD)).get(key)) is not None:
            after = index_key(start) or after
            names.add(task_in("tasks..", start) or "")
    return sorted(names - {""})
