"""Holds the records of a set until its final message has ended.

Theory of operation
    The transaction that publishes the final message *seals* the set. Its members stay held, and so is the record of
    that message. All such records have one tag. A sweep reads them now and then, and *releases* the sets whose message
    has ended and is no dead letter. `keep` counts from that end, so the sweep need not hurry.

    The set's own record is not held but kept for a very long time. A process of an earlier release takes it for closed.
"""

from __future__ import annotations

from collections.abc import Iterable, Set
from typing import Final

import msgspec

from streamfw.broker import Connection
from streamfw.contracts.store.jobs import JobStore, Record, Records
from streamfw.message import ORIGIN_GROUP, Message

from .keys import FINALS, LETTER, THEN, key_of
from .sending import WAIT

__all__ = ["release_ended", "release_purged", "release_removed", "sealed"]

_FOR_EVER: Final = 100 * 365 * 86400.0  # seconds
_ROWS: Final = 100  # of one read, which has results


def sealed(record: Record, keep: float) -> Record:
    """Return the record of a set whose final message is published. Its value is `keep`, for whoever releases it."""
    state = record.state if record.state == "cancelled" else "done"
    return msgspec.structs.replace(record, state=state, tag=None, value=msgspec.json.encode(keep), keep=_FOR_EVER)


async def release_ended(records: Records) -> None:
    """Release the sets whose final message has ended, or has not arrived in the time that any job expects it."""
    keys = [key for key, state in (await records.tagged(FINALS)).items() if state not in ("retrying", "dead")]
    for start in range(0, len(keys), _ROWS):
        for final, keep in await _with_keep(records, keys[start : start + _ROWS]):
            if _is_over(final, keep):
                await _release(records, final, keep)


async def release_purged(connection: Connection, letters: Iterable[Message]) -> None:
    """Release the sets whose final messages were among these purged dead letters. `connection`: the store of the
    records. Raises `BrokerError`, and `Unsupported` if there is such a letter and the broker keeps no records."""
    purged = {(key_of(one.message_id), one.headers.get(ORIGIN_GROUP)) for one in letters}
    if any(key.endswith(THEN) for key, _ in purged):
        await release_removed(JobStore.of(connection).jobs(), purged)


async def release_removed(records: Records, purged: Set[tuple[str, str | None]]) -> None:
    """Release the sets whose dead final messages are gone. `purged`: keys, each with its group if that is known."""
    keys = sorted({key for key, _ in purged if key.endswith(THEN)})
    for start in range(0, len(keys), _ROWS):
        for final, keep in await _with_keep(records, keys[start : start + _ROWS]):
            if _is_letter(final) and purged & {(final.key, final.owner), (final.key, None)}:
                await _release(records, final, keep)


async def _with_keep(records: Records, keys: list[str]) -> list[tuple[Record, float]]:
    """Return the records of the final messages that are still held, each with the `keep` of its set."""
    found = {one.key: one for one in await records.read([*keys, *(key.removesuffix(THEN) for key in keys)])}
    return [
        (final, msgspec.json.decode(found[key.removesuffix(THEN)].value or b"", type=float))
        for key in keys
        if (final := found.get(key)) is not None and final.tag == FINALS and key.removesuffix(THEN) in found
    ]


def _is_letter(final: Record) -> bool:
    return final.state == "dead" or (final.state == "expired" and final.value == LETTER)


def _is_over(final: Record, keep: float) -> bool:
    if final.state == "waiting":
        return final.age > keep + WAIT
    return final.state != "retrying" and not _is_letter(final)


async def _release(records: Records, final: Record, keep: float) -> None:
    left = max(0.0, keep - final.age)
    await records.release(final.key.removesuffix(THEN), final.key, left, left + WAIT)
