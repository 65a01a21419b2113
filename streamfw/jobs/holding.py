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

from streamfw.broker import Connection
from streamfw.contracts.store.jobs import JobStore, Records
from streamfw.message import ORIGIN_GROUP, Message

from .keys import THEN, key_of
from .kinds import FINALS, JobRecord, SetRecord
from .sending import WAIT

_ROWS: Final = 100  # of one read, which has results


async def release_ended(records: Records) -> None:
    """Release the sets whose final message has ended, or has not arrived in the time that any job expects it."""
    keys = [key for key, state in (await records.tagged(FINALS)).items() if state not in ("retrying", "dead")]
    for start in range(0, len(keys), _ROWS):
        for final, sealed in await _held(records, keys[start : start + _ROWS]):
            if _is_over(final, sealed):
                await _release(records, final, sealed)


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
        for final, sealed in await _held(records, keys[start : start + _ROWS]):
            if final.is_letter and purged & {(final.key, final.owner), (final.key, None)}:
                await _release(records, final, sealed)


async def _held(records: Records, keys: list[str]) -> list[tuple[JobRecord, SetRecord]]:
    """Return those of these final messages that are still held, each with its set."""
    rows = await records.read([*keys, *(key.removesuffix(THEN) for key in keys)])
    finals = JobRecord.among(rows)
    sets = SetRecord.among(rows)
    return [
        (final, sets[key.removesuffix(THEN)])
        for key in keys
        if (final := finals.get(key)) is not None and final.tag == FINALS and key.removesuffix(THEN) in sets
    ]


def _is_over(final: JobRecord, sealed: SetRecord) -> bool:
    if final.state == "waiting":
        return final.age > sealed.keep_after_end + WAIT
    return final.state != "retrying" and not final.is_letter


async def _release(records: Records, final: JobRecord, sealed: SetRecord) -> None:
    left = max(0.0, sealed.keep_after_end - final.age)
    await records.release(sealed.key, final.key, left, left + WAIT)
