"""Ends the jobs whose messages an operator has removed. The sweep of a running worker then completes their sets."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Mapping, Sequence
from typing import Final

from streamfw.contracts.administration import Administration, Removal
from streamfw.contracts.store.jobs import OPEN, JobStore, Record, Records
from streamfw.engine.assembly.resources.job_use import is_finished
from streamfw.errors import BrokerError, BrokerRefused, Unsupported
from streamfw.jobs import Jobs
from streamfw.jobs.holding import release_removed
from streamfw.jobs.keys import key_of, run_key
from streamfw.jobs.kinds import JobRecord
from streamfw.jobs.recorder import ROUND, job_name
from streamfw.jobs.removals import PROMPT, ended, note_removal
from streamfw.outbox.waiting import without_prefix
from streamfw.outcome import DeadLetter
from streamfw.util.printable import one_line

from .surroundings import Surroundings, is_outbox

logger = logging.getLogger("streamfw")
_KEEP: Final = Jobs().keep.total_seconds()
_LATE_PAUSES: Final = (0.1, 2 * PROMPT)  # seconds between the looks for records that follow their messages
_MOST_LATE: Final = 100_000  # of the messages without a record, only the last ones can have a publisher at work


class JobRecords:
    """The records of one group's jobs. `keep`: seconds. `owns_all`: a record that names no group is this group's.

    `undecided`: the number of records that stay open, because they may be another group's.
    """

    def __init__(self, records: Records, name: str, group: str, keep: float, owns_all: bool) -> None:
        self._unrecorded: deque[str] = deque(maxlen=_MOST_LATE)
        self._records = records
        self._name = name
        self._group = one_line(group)
        self._keep = keep
        self._owns_all = owns_all
        self.undecided = 0

    async def open_among(self, message_ids: Sequence[str]) -> list[JobRecord]:
        """Return the group's open records of these messages."""
        return self._open(await self._read(message_ids))

    async def _read(self, message_ids: Sequence[str]) -> Sequence[Record]:
        return await self._records.read(list({key_of(one) for one in message_ids}))

    def _open(self, rows: Sequence[Record]) -> list[JobRecord]:
        jobs = JobRecord.among(rows)
        found = [one for one in jobs.values() if one.state in OPEN and one.name == self._name]
        if self._owns_all:
            return found
        self.undecided += sum(not one.owner for one in found)
        return [one for one in found if one.owner == self._group]

    async def letter_details(self, message_id: str) -> Mapping[str, str]:
        """Return the header by which a requeued letter begins the next round of its job."""
        rows = await self._read([message_id])
        if not rows and self._owns_all:  # its record may still come
            rows = [Record(key_of(message_id), self._name, "waiting")]
        for record in self._open(rows):
            return {ROUND: record.next_round}
        return {}

    async def end(self, message_ids: Sequence[str], letter: DeadLetter | None) -> int:
        """End the jobs of removed messages, and return their number."""
        try:
            if letter is None:  # the record of a requeued letter is still dead
                await release_removed(self._records, {(key_of(one), self._group) for one in message_ids})
            rows = await self._read(message_ids)
            found = {one.key for one in rows}
            self._unrecorded.extend(one for one in message_ids if key_of(one) not in found)
            reason = None if letter is None else letter.reason
            ends = [ended(one, self._group, reason, self._keep) for one in self._open(rows)]
            return len(await self._records.put(ends)) if ends else 0
        except BrokerError as error:
            raise BrokerRefused(
                f"{len(message_ids):,} messages of {self._name!r} are gone, but their jobs could not be ended: "
                f"{error}. End them with `streamfw jobs cancel ID`. Their ids: {', '.join(map(one_line, message_ids))}"
            ) from error

    async def end_late(self, letter: DeadLetter | None) -> int:
        """End the jobs whose records came only after their messages were removed, and return their number.

        A publisher whose record comes even later ends the job itself; see `streamfw.jobs.removals`.
        """
        if self._unrecorded and self._owns_all:
            try:
                await self._note_unrecorded(letter)
            except BrokerError as error:
                logger.warning("a job that is just being published to %r may stay waiting: %s", self._name, error)
        count = 0
        for pause in _LATE_PAUSES:
            if not self._unrecorded:
                break
            await asyncio.sleep(pause)
            message_ids = list(self._unrecorded)
            self._unrecorded.clear()
            count += await self.end(message_ids, letter)
        return count

    async def _note_unrecorded(self, letter: DeadLetter | None) -> None:
        await note_removal(self._records, self._name, self._group, map(key_of, self._unrecorded), letter)

    def undecided_note(self) -> str:
        """Return the sentences about the `undecided` records."""
        return (
            f"{self.undecided:,} jobs stay open, because {self._name!r} may have several groups. If their records are "
            "those of this group, end them with `streamfw jobs cancel ID`."
        )


class _OutboxRecords(JobRecords):
    """The records of the messages in an outbox. They have any name, and no group has got them."""

    async def _read(self, message_ids: Sequence[str]) -> Sequence[Record]:
        return await super()._read([*message_ids, *map(without_prefix, message_ids)])

    def _open(self, rows: Sequence[Record]) -> list[JobRecord]:
        jobs = JobRecord.among(rows)
        return [one for one in jobs.values() if one.state == "waiting" and not one.owner]

    async def _note_unrecorded(self, letter: DeadLetter | None) -> None:
        message_ids = {*self._unrecorded, *map(without_prefix, self._unrecorded)}
        await note_removal(self._records, "", "", map(key_of, message_ids), letter)


async def records_of(around: Surroundings, removal: Removal) -> JobRecords | None:
    """Return the records that the group ends, or None. Raises `Unsupported` if only an app can tell whose they are."""
    built = around.built
    subscription = around.subscription
    jobs = None if built is None else next((one for one in built.components if isinstance(one, Jobs)), None)
    if around.subscriber is None or is_outbox(subscription.name):
        return await _without_subscriber(around, removal, jobs)
    if jobs is None:
        return None
    name = job_name(subscription.name, subscription.source, jobs.names)
    is_periodic = around.subscriber.declaration.schedule is not None  # `App.fire` makes records
    if name not in jobs.names and not is_periodic and not is_finished(around.subscriber.compiled.body):
        return None
    if jobs.group not in (None, subscription.group) and (name in jobs.names or await around.has_other_groups()):
        return None
    records = JobStore.of(await around.connection_to(jobs.store)).jobs()
    await records.read([run_key("")])  # nothing is removed while the store is away
    keep = jobs.keep.total_seconds()
    return JobRecords(records, name, subscription.group, keep, owns_all=True)


async def _without_subscriber(around: Surroundings, removal: Removal, jobs: Jobs | None) -> JobRecords | None:
    """Look for records where they usually are."""
    subscription = around.subscription
    home = jobs.store if jobs else around.built.store if around.built else None
    store = around.connection if home is None else await around.connection_to(home)
    if not isinstance(store, JobStore):
        return None
    try:
        await store.jobs().read([run_key("")])
    except BrokerRefused as error:
        if jobs is not None or error.of_rights:
            raise
        return None  # the database has no table for records
    keep = _KEEP if jobs is None else jobs.keep.total_seconds()
    if is_outbox(subscription.name):  # a requeued letter of the relay begins no round, so its job stays open
        return None if removal.letter else _OutboxRecords(store.jobs(), subscription.name, "", keep, owns_all=True)
    owns_all = await around.has_other_groups() is False  # a cancelled job is lost to the group that has its record
    records = JobRecords(store.jobs(), subscription.name, subscription.group, keep, owns_all)
    if not owns_all:
        await _refuse_undecided(around, removal, records)
    return records


async def _refuse_undecided(around: Surroundings, removal: Removal, records: JobRecords) -> None:
    admin = Administration.of(around.connection)
    subscription = around.subscription
    if removal.message_id is not None:
        await records.open_among([removal.message_id])
    elif not admin.peek_delivers:
        await records.open_among([one.message_id for one in await admin.peek(subscription)])
    if records.undecided:
        raise Unsupported(
            f"{subscription.name!r} has jobs and may have several groups, and only an app knows which group ends the "
            f"jobs: give --app MODULE:APP, the app of group {subscription.group!r}"
        )
