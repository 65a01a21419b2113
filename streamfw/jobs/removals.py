"""Ends a job whose message an operator removes before the publisher has written its record.

Theory of operation
    A removal stores a *note* with the messages that had no record, and then looks for their records for twice `PROMPT`
    seconds. A publisher that has needed longer than `PROMPT` reads the notes once its records are committed. Each side
    writes before it reads, so one of them ends the job.

    A note counts only for publishes that began before it. So it does not cancel a later message with the same id.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Iterable, Sequence
from typing import Final

from streamfw.contracts.store.jobs import Record, Records
from streamfw.message import new_message_id
from streamfw.outcome import DeadLetter

from .kinds import GONE, JobRecord

PROMPT: Final = 1.0
_TAG: Final = " removed"
_KEEP: Final = 86400.0  # seconds
_SIZE: Final = 8  # bytes of a note for each key


def ended(old: Record, group: str, reason: str | None, keep: float) -> JobRecord:
    """Return the last record of a job whose message was removed. `reason`: that of its dead letter, if it has one."""
    if reason is None:
        return JobRecord(old.key, old.name, "cancelled", old.round, group, old.attempt, value=GONE, keep=keep)
    return JobRecord(old.key, old.name, "dead", old.round, group, old.attempt, reason, keep=keep)


async def note_removal(records: Records, name: str, group: str, keys: Iterable[str], letter: DeadLetter | None) -> None:
    """Store a note. An empty `name` stands for any name."""
    note = Record(f"{_TAG} {new_message_id()}", name, "done", owner=group, tag=_TAG, keep=_KEEP)
    note.error = "" if letter is None else letter.reason
    note.value = b"".join(map(_digest, keys))
    await records.add([note])
    await records.prune(100)  # without jobs, no worker removes old notes


async def end_noted(records: Records, jobs: Sequence[Record], began: float, keep: float) -> None:
    """End those of these new jobs whose messages were removed since the monotonic time when their publish `began`."""
    if not (keys := list(await records.tagged(_TAG))):
        return
    recent = [note.key for note in await records.read_listed(keys) if note.age <= time.monotonic() - began]
    for note in await records.read(recent):
        value = note.value or b""
        digests = {value[start : start + _SIZE] for start in range(0, len(value), _SIZE)}
        gone = {job.key: job for job in jobs if note.name in ("", job.name) and _digest(job.key) in digests}
        if gone:
            await records.put([ended(job, note.owner, note.error or None, keep) for job in gone.values()])


def _digest(key: str) -> bytes:
    return hashlib.blake2b(key.encode(), digest_size=_SIZE).digest()
