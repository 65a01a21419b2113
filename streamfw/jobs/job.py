"""The public types that describe a job, or a finished set of jobs, and the errors of waiting for a result."""

from typing import Any

import msgspec

from streamfw.contracts.store.jobs import JobState
from streamfw.errors import StreamError


class Job(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a job or a set.

    - `attempt`: the number of the running or last attempt, 0 before the first.
    - `error`: why the last attempt failed. `progress`: the last value that the handler reported.
    - `created`, `started`, `ended`: seconds since 1970, by the store's clock. `started` is the start of the running
      or last attempt.
    - `members`: for a set, the number of its members in each state. A running member is counted under ``waiting`` or
      ``retrying``.
    - `then`: for a set, the id of the message that follows it.
    """

    id: str
    name: str
    state: JobState
    attempt: int = 0
    error: str | None = None
    progress: Any = None
    created: float = 0.0
    started: float | None = None
    ended: float | None = None
    members: dict[JobState, int] | None = None
    then: str | None = None


class Finished[T](msgspec.Struct):
    """The body of the message that follows a set.

    - `value`: what was given to `Jobs.publish_all`.
    - `done`, `failed`: the ids of the members that succeeded, and of all others, in the order of their payloads.
    - `id`: the id of the set. `cancelled`: whether the set was cancelled as a whole.
    - `marks`: always empty in a handler. The encoded message has one ``+`` or ``-`` here for each member, instead of
      the lists of ids, so that a large set fits into a message.
    """

    value: T
    done: list[str] = []
    failed: list[str] = []
    id: str = ""
    cancelled: bool = False
    marks: str = ""

    def __post_init__(self) -> None:
        # Expand `marks` into the two lists: the character at index N stands for the member with the id "<set id>.N".
        marks = self.marks
        self.marks = ""
        for index, mark in enumerate(marks):
            (self.done if mark == "+" else self.failed).append(f"{self.id}.{index}")


class UnknownJob(StreamError, LookupError):
    """The store has no record with this id."""


class JobFailed(StreamError):
    """A job has ended without a result. `job` has its state and error."""

    def __init__(self, job: Job) -> None:
        super().__init__(job)
        self.job = job

    def __str__(self) -> str:
        return f"job {self.job.id!r} is {self.job.state}" + (f": {self.job.error}" if self.job.error else "")
