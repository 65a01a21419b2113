"""Lets a job with details wait again as soon as its dead letter is requeued, and not only when a worker begins it."""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, Callable, Sequence
from typing import Final

from streamfw.broker import Connection
from streamfw.contracts.administration import DeadLetters
from streamfw.contracts.store.jobs import JobStore, Records
from streamfw.errors import BrokerError, BrokerRefused, Unsupported
from streamfw.message import Message
from streamfw.observe.messages import all_of, text_of

from .history import encoded, runs_of
from .keys import key_of, run_key
from .kinds import JobRecord, Report
from .letters import look_up
from .recorder import ROUND
from .sending import WAIT

logger = logging.getLogger("streamfw")
_MOST: Final = 10_000  # letters that are read; the jobs of later ones stay dead until they begin
_ROWS: Final = 100  # of one read, which has histories


def reopening(letters: DeadLetters, connection: Connection) -> DeadLetters:
    """Return the dead letters of a connection, with a `requeue` that also changes the records in that broker."""
    return _Reopening(letters, connection) if isinstance(connection, JobStore) else letters


class _Reopening(DeadLetters):
    def __init__(self, letters: DeadLetters, store: JobStore) -> None:
        self._letters = letters
        self._store = store

    async def list(self, limit: int = 100) -> Sequence[Message]:
        return await self._letters.list(limit)

    async def purge(self, message_ids: Sequence[str] | None = None) -> int:
        return await self._letters.purge(message_ids)

    async def _with_ids(self, message_ids: Sequence[str]) -> Sequence[Message] | None:
        return await self._letters._with_ids(message_ids)

    def _pages(self) -> AsyncGenerator[Sequence[Message], None]:
        return self._letters._pages()

    async def _oldest(self, limit: int, is_wanted: Callable[[Message], bool]) -> Sequence[Message]:
        return await self._letters._oldest(limit, is_wanted)

    async def _chosen(self, message_ids: Sequence[str] | None) -> Sequence[Message]:
        def has_no_jobs(some: Sequence[Message]) -> bool:
            return not any(ROUND in one.headers for one in some)

        if message_ids is None:
            return await all_of(self._letters, has_no_jobs, most=_MOST)
        wanted = set(message_ids)

        def is_enough(some: Sequence[Message]) -> bool:
            return wanted <= {one.message_id for one in some} or has_no_jobs(some)

        return (await look_up(self._letters, set(map(key_of, wanted)), is_enough, most=_MOST)).letters

    async def requeue(self, message_ids: Sequence[str] | None = None) -> int:
        chosen = await self._chosen(message_ids)
        done = await self._letters.requeue(message_ids)
        if done >= len(chosen):  # otherwise it is unknown which were gone
            rounds = {key_of(one.message_id): text_of(one, ROUND) for one in chosen if ROUND in one.headers}
            try:
                await reopen(self._store.jobs().detailed(), rounds)
            except (BrokerRefused, Unsupported):  # this store has no details
                pass
            except BrokerError as error:
                logger.warning("the letters are requeued, but their jobs stay dead until they begin: %s", error)
        return done


async def reopen(records: Records, rounds: dict[str, str]) -> None:
    """Let the jobs of requeued letters wait. `rounds`: the header of each key's letter. A job that a worker has begun
    meanwhile is in that round already."""
    keys = list(rounds)
    for start in range(0, len(keys), _ROWS):
        some = keys[start : start + _ROWS]
        rows = await records.read([*some, *map(run_key, some)])
        jobs = JobRecord.among(rows)
        reports = Report.among(rows)
        ended = [one for one in jobs.values() if one.history and one.state in ("dead", "expired")]
        theirs = [one for one in ended if rounds[one.key] == one.next_round]
        if waiting := [_waiting(one, reports.get(one.key)) for one in theirs]:
            await records.put(waiting)


def _waiting(dead: JobRecord, report: Report | None) -> JobRecord:
    """The history is written only if its end told of killed attempts, because a quick worker may have added one."""
    history = encoded(runs_of(dead, report, runs_on=False))
    record = JobRecord(dead.key, dead.name, "waiting", dead.round + 1, dead.owner, keep=(dead.keep or 0.0) + WAIT)
    record.history = None if history == dead.history else history
    return record
