"""What a page shows beside a list of jobs: the number in each state, and the start of each input.

Theory of operation
    All states share a budget of index entries, so a store with a million jobs is read no more than one with a thousand.
    Each turn divides the rest of the budget among the states that may have more. So the rare states are counted
    exactly, and the common ones get what is left.

    A running job is found twice, by its record and by its report. It counts once, in the state that `get` shows.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from streamfw.broker import Connection
from streamfw.contracts.store.jobs import OPEN, JobState, JobStore, Records
from streamfw.errors import BrokerRefused, Unsupported
from streamfw.observe.messages import start_text
from streamfw.util.printable import one_line
from streamfw.util.task_names import HEAD, arguments_in

from .filters import FIRST, STATES, Filter, filter_of
from .keys import job_key, run_key
from .kinds import JobRecord, Report
from .ledger import job_of

BUDGET: Final = 500  # entries that are counted; half as many for one name, which has only a part of the jobs
START: Final = 160  # bytes of an input in a list


class Count(NamedTuple):
    """The number of jobs in a state. Unless it `is_exact`, there may be more."""

    number: int
    is_exact: bool

    def __str__(self) -> str:
        if self.is_exact:
            return f"{self.number:,}"
        return f"{self.number // 100 * 100 or self.number:,}+"  # rounded, so that it does not change with other states


async def count_jobs(
    connection: Connection, name: str | None = None, queues: Sequence[str] = ()
) -> dict[JobState, Count]:
    """Return the count of each state. See `list_jobs` for the arguments, and for what the store raises."""
    records = JobStore.of(connection).jobs()
    chosen = await filter_of(records, name, queues)
    states: dict[str, JobState] = {}  # by the key of a job or a report
    cursors = dict.fromkeys(STATES, FIRST)
    left = BUDGET if name is None else BUDGET // 2
    while cursors and left >= len(cursors):
        share = left // len(cursors)
        for state, cursor in list(cursors.items()):
            positions = await chosen.positions(state, cursor, share)
            states.update((key, state) for _, key in positions)
            left -= len(positions)
            if len(positions) < share:
                del cursors[state]
            else:
                cursors[state] = positions[-1]
    unfinished = set(cursors)
    doubtful = {job_key(key) for key, state in states.items() if state == "running"}
    if "running" in unfinished:  # any open job may have a report that was not read
        unfinished.add("retrying")
        doubtful.update(job_key(key) for key, state in states.items() if state in OPEN)
    numbers = Counter(state for key, state in states.items() if job_key(key) not in doubtful)
    numbers.update(await _states_of(records, chosen, sorted(doubtful)))
    return {state: Count(numbers[state], state not in unfinished) for state in STATES}


async def _states_of(records: Records, chosen: Filter, keys: Sequence[str]) -> list[JobState]:
    rows = await records.read([*keys, *map(run_key, keys)]) if keys else ()
    reports = Report.among(rows)
    jobs = JobRecord.among(rows)
    return [job_of(one.key, jobs[one.key], reports.get(one.key)).state for one in await chosen.own([*jobs.values()])]


async def input_starts(connection: Connection, keys: Sequence[str], tasks: Collection[str] = ()) -> dict[str, str]:
    """Return the start of each stored input as one printable line. `keys`: the ids that `list_jobs` has returned.
    `tasks`: those of which only the arguments are wanted."""
    with suppress(BrokerRefused, Unsupported):  # a store without the column has no input
        starts = await JobStore.of(connection).jobs().detailed().input_starts(keys, HEAD) if keys else {}
        starts = {key: arguments_in(start) if key in tasks else start for key, start in starts.items()}
        return {key: one_line(start_text(start[:START])) + "…" * (len(start) > START) for key, start in starts.items()}
    return {}
