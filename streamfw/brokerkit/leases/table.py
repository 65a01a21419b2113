"""The statements by which a source settles and reads its claimed rows. A back end supplies them."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Final, Generic, Literal, NamedTuple, Protocol, TypeAlias

from streamfw.brokerkit.header_column import with_error, with_interruption
from streamfw.errors import ArgumentError, BrokerError
from streamfw.message import Headers, dead_letter_headers
from streamfw.outcome import RELEASE, Ack, DeadLetter, Drop, Outcome, Retry
from streamfw.util.clock import wall_time

from .rows import LeasedDelivery, LeaseTable, Row, RowId

# Kinds of endings. BACK and DEFER return the attempt, and DEFER has a pause.
RETRY = 1
BACK = 2
DONE = 3
DEAD = 4
DEFER = 5
# What a dead letter keeps of headers that cannot be read.
RAW_HEADERS: Final = "streamfw-raw-headers"

Failure: TypeAlias = Literal["cut", "locked", "refused", "slow"]
"""Why a statement failed. ``cut``: it may have taken effect. ``locked``: another session has one of its rows.
``refused``: a constraint or a trigger objects to one of its rows. ``slow``: the server has given it up."""


class Ending(NamedTuple, Generic[Row]):
    """An outcome as a table stores it. `after`: the pause in seconds."""

    row: Row
    kind: int
    after: float
    outcome: Outcome


def ending(row: Row, outcome: Outcome, keeps_dead: bool) -> Ending[Row]:
    """Return the ending for an outcome. `keeps_dead`: the subscription has dead letters."""
    if isinstance(outcome, Retry):
        return Ending(row, RETRY if outcome.counted else DEFER, float(outcome.after or 0), outcome)
    if outcome is RELEASE:
        return Ending(row, BACK, 0.0, outcome)
    if isinstance(outcome, Ack | Drop | DeadLetter):
        return Ending(row, DEAD if keeps_dead and isinstance(outcome, DeadLetter) else DONE, 0.0, outcome)
    raise TypeError(f"not an outcome that a source settles: {outcome!r}")


def letter_headers(row: LeasedDelivery, outcome: Outcome, group: str, target: str | None = None) -> Headers:
    """Return the headers of a row's dead letter, which goes to `target`."""
    try:
        original = row.headers
    except ArgumentError:
        original = Headers([(RAW_HEADERS, row.raw_headers)])
    if not isinstance(outcome, DeadLetter):
        return dead_letter_headers(original, "", "", row.name, group, row.attempt, target=target)
    told = outcome.reason, outcome.error_type, row.name, group, row.attempt
    return dead_letter_headers(original, *told, details=outcome.details, target=target)


def retry_headers(one: Ending[Row]) -> bytes | None:
    """Return the column of headers with the last error of a retry, or the time of an interruption. None: no change.

    The row of an outbox stays due while its relay has it, so an interruption changes nothing.
    """
    if one.kind == BACK and one.row.interrupted and not one.row.name.startswith("outbox."):
        return with_interruption(one.row.stored_headers, wall_time())
    if one.kind not in (RETRY, DEFER):
        return None
    return with_error(
        one.row.stored_headers, one.outcome.error if isinstance(one.outcome, Retry) else one.row.last_error
    )


class Table(LeaseTable[Row], Protocol):
    """All statements of one source except its claim. Each takes effect as a whole or not at all."""

    async def finish(self, rows: Sequence[Row]) -> int:
        """End acknowledged rows, and return how many were still ours."""

    async def write(self, endings: Sequence[Ending[Row]], timeout: float | None = None) -> Collection[RowId]:
        """Write any outcomes, and return the ids of the rows that were still ours. The pause of a row with a lane holds
        back its key."""

    async def existing(self, rows: Sequence[Row]) -> Collection[RowId]:
        """Return the ids of rows that have not ended, whatever their owner."""

    async def unlocked(self, rows: Sequence[Row]) -> Collection[RowId]:
        """Return the ids of rows that no other session has locked."""

    async def sizes(self, rows: Sequence[Row]) -> Mapping[RowId, int]:
        """Return the bytes of the bodies that a claim has left out."""

    async def bodies(self, rows: Sequence[Row]) -> Mapping[RowId, bytes]:
        """Return those bodies."""

    def failure(self, error: BrokerError) -> Failure | None:
        """Classify an error of these statements."""
