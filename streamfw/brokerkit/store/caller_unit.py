"""The transaction of ``publish(.., using=connection)``."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple, TypeAlias

from streamfw.contracts.store.jobs import Record, Records
from streamfw.contracts.store.transactions import Transactions, UnitOfWork
from streamfw.errors import Unsupported
from streamfw.message import Outgoing

__all__ = ["CallerUnit", "ComingJob", "Committed"]

Committed: TypeAlias = Callable[[Transactions], Awaitable[set[str]]]


class ComingJob(NamedTuple):
    """A message of a job with details, before publish middleware. `record_of` makes its first record."""

    message: Outgoing
    record_of: Callable[[Outgoing], Record]


class CallerUnit(UnitOfWork):
    """A transaction that the caller ends. `among_several`: the app has other brokers that it could belong to.

    `job`: what is published next. A broker that stores its record in the same statement then sets `has_record`.
    """

    among_several = has_record = False
    job: ComingJob | None = None

    def jobs(self) -> Records:
        """Return the records of jobs, for reads and writes in this transaction. Only if the broker is a `JobStore`."""
        raise Unsupported(f"{type(self).__name__} cannot store the records of jobs")

    def blocks_others(self) -> bool:
        """Return whether it has locked the whole database, so that the app's own connection would wait for it. Only
        for a blocking connection, in its thread."""
        return False

    @abstractmethod
    async def witness(self, messages: Sequence[Outgoing], emitted: bool) -> Committed:
        """Return a function that asks the broker later for the ids of those `messages` that are committed. They were
        just published to one name. Handled ones may be left out. For `TestApp`."""
