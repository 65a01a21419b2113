"""The queries that list jobs; see `Records.newest`. The migration ``04_job_lists.sql`` has an index for each filter.

An index has only the rows of its list. Without partial indexes, virtual columns do that: they are null in other rows.
"""

from __future__ import annotations

from typing import Final

from streamfw.contracts.store.jobs import SET, JobState, Position

from .database import Dialect

_IS_JOB: Final = f"id >= x'21' and owner <> '{SET}'"  # 20 is a space
_HAS_STATE: Final = f"({_IS_JOB} or state = 'running')"
_NAME: Final = 255  # characters of a name that are in an index
# As in SQLite's ``06_task_lists.sql``.
_TASK: Final = (
    "(case when substr(input, 1, 9) = x'7b227461736b223a22' "
    "then substr(input, 10, coalesce(nullif(instr(substr(input, 10, 255), x'22'), 0), 256) - 1) end)"
)
_IS_TASK: Final = "name >= 'tasks.' and name < 'tasks/' and id >= x'21'"


class _Index:
    """The index of a filter. `equal`: the columns of the filter. `created`: the one of the order."""

    def __init__(self, dialect: Dialect, by_name: bool, by_state: bool) -> None:
        columns = ["name"] * by_name + ["state"] * by_state
        self.name = "_".join(["streamfw_job_list", *columns])
        if dialect.partial_indexes:
            self.equal = columns
            self.created = "created"
        else:
            self.equal = [f"listed_{one}" for one in columns]
            self.created = "created" if by_state else "listed"
        self.rows = _HAS_STATE if by_state else _IS_JOB


def list_query(
    dialect: Dialect, columns: str, name: str | None, state: JobState | None, before: Position, limit: int
) -> tuple[str, list[object]]:
    """Return the query for a page, and its values."""
    index = _Index(dialect, name is not None, state is not None)
    created = before[0]
    key = before[1].encode()
    conditions = [f"{column} = ?" for column in index.equal]
    values: list[object] = [one for one in (name, state) if one is not None]
    if dialect.partial_indexes:
        table = f"streamfw_job indexed by {index.name}"
        conditions += [index.rows, "(created, id) < (?, ?)"]
        values += [created, key]
    else:  # MySQL makes no range of a comparison of rows
        table = dialect.indexed("streamfw_job", index.name)
        conditions.append(f"({index.created} < ? or {index.created} = ? and id < ?)")
        values += [created, created, key]
        if name is not None:
            conditions.append("name = ?")
            values = [name[:_NAME], *values[1:], name]
    order = f"order by {index.created} desc, id desc limit ?"
    return f"select {columns} from {table} where {' and '.join(conditions)} {order}", [*values, limit]


def _of_tasks(dialect: Dialect) -> tuple[str, str]:
    """Return the text between ``from`` and a further condition for the index of tasks, and its first column."""
    if dialect.partial_indexes:
        return f"streamfw_job indexed by streamfw_job_list_task where {_IS_TASK} and", _TASK
    return f"{dialect.indexed('streamfw_job', 'streamfw_job_list_task')} where", "listed_task"


def task_query(
    dialect: Dialect, task: bytes, state: JobState, before: Position, limit: int
) -> tuple[str, list[object]]:
    """Return the query of `Records.task_positions`, and its values."""
    source, column = _of_tasks(dialect)
    earlier = "(created, id) < (?, ?)"
    position = [before[0], before[1].encode()]
    if not dialect.partial_indexes:
        earlier = "(created < ? or created = ? and id < ?)"
        position = [before[0], *position]
    sql = f"select created, id from {source} {column} = ? and state = ? and {earlier}"
    return f"{sql} order by created desc, id desc limit ?", [task, state, *position, limit]


def next_task_query(dialect: Dialect, after: bytes) -> tuple[str, list[object]]:
    """Return the query of `Records.next_task`, and its values."""
    source, column = _of_tasks(dialect)
    return f"select id from {source} {column} > ? order by {column} limit 1", [after]
