"""What SQLite and MySQL share for ``publish(.., using=connection)``."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from enum import Enum
from typing import Any, Final, TypeVar

from streamfw.brokerkit.store.caller_unit import CallerUnit, Committed
from streamfw.brokerkit.store.callers import Drivers, callers_of, wrong_database
from streamfw.contracts.store.transactions import Transactions
from streamfw.message import Outgoing

from .connection import SqlConnection

T = TypeVar("T")


class Elsewhere(Enum):
    """The answer of a back end for a connection that leads to another database than the broker's."""

    ELSEWHERE = "elsewhere"


ELSEWHERE: Final = Elsewhere.ELSEWHERE


class SqlCallerUnit(CallerUnit):
    """A caller's transaction in the database of a `SqlConnection`. Raises like `callers_of`."""

    def __init__(self, using: object, drivers: Drivers) -> None:
        self.connection = using
        self._callers = callers_of(using, drivers)

    @abstractmethod
    def _address(self) -> str:
        """Return the name of the broker's database for errors, without credentials."""

    async def _in_our_database(self, attempt: Callable[[Any], Awaitable[T | Elsewhere]]) -> T:
        """Call `attempt` with each driver's connection of the caller in turn, and return the first result that is not
        `ELSEWHERE`. Errors of the driver are raised unchanged, like those of the caller's own statements."""
        for caller in self._callers:
            result = await caller.run_on_driver(attempt)
            if result is not ELSEWHERE:
                return result
        raise wrong_database(self._address())

    async def witness(self, messages: Sequence[Outgoing], emitted: bool) -> Committed:
        """See `CallerUnit.witness`."""

        async def committed(connection: Transactions) -> set[str]:
            assert isinstance(connection, SqlConnection)
            return await connection.stored_ids(messages[0].name) & {one.message_id for one in messages}

        return committed
