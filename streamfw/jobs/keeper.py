"""The records of one running app: writes them in groups, and watches the handlers that run.

Theory of operation
    Ends and retries gather in `pending`, and `flush` writes them together before their messages are settled. A quick
    job costs no other write. A handler that still runs at a tick is reported in a second record, which must be renewed.
    So a killed process leaves no job running, and the report never touches a row of the handler's transaction.

    Each tick also reads the records of the running handlers, to find cancellations. The ticks go on during a drain.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Final

import msgspec

from streamfw.broker import Delivery, Health
from streamfw.brokerkit.trouble import Trouble
from streamfw.component import Component, RunningApp
from streamfw.contracts.slot import CANCELLED, Slot
from streamfw.contracts.store.jobs import OPEN, JobState
from streamfw.contracts.supervisor import DONE, Pause, supervisor_of
from streamfw.errors import BrokerError, PublishError
from streamfw.unit_of_work import add_step

from .clock import StoreClock
from .history import Details, Run, encoded, was_lost
from .holding import release_ended
from .keys import is_id, key_of, run_key
from .kinds import GONE, JobRecord, Report, SetRecord, jobs_and_sets
from .ledger import LEASE, Ledger, job_of
from .progress import Progress
from .sending import Sender, in_groups
from .sets import Sets

logger = logging.getLogger("streamfw")
TICK: Final = 0.25  # seconds
_SWEEP: Final = 3.0  # seconds between two looks for old records, and for sets that a killed process has completed
_RELEASE: Final = 600.0  # seconds between two looks for sets whose final message has ended, at most
_CLOCK: Final = 600.0  # seconds between two questions for the store's time, which records tell too
_CLEAN_UP: Final = 10.0  # seconds for which a cancelled handler is left alone
_AGAIN: Final = 1.0  # seconds between two later cancellations
_ROWS: Final = 2000  # of one write


class Attempt(msgspec.Struct):
    """One message in one call of a handler. `record`: its key, name, round, owner, attempt and start.

    `known`: the store has its record. `returned`, `reported` and `cancelled` are times of `Slot.clock`. `shown`: the
    progress of the last report. `stored`: its success is stored already. `runs`: the history with this attempt last,
    if the job has details. `is_copy`: an earlier message of the same batch has this job.
    """

    delivery: Delivery
    record: JobRecord
    slot: Slot
    progress: Progress
    known: bool
    returned: float | None = None
    reported: float | None = None
    cancelled: float | None = None
    shown: bytes | None = None
    stored: bool = False
    runs: list[Run] | None = None
    is_copy: bool = False

    def report(self, state: JobState, keep: float) -> Report:
        """Return the report of its handler."""
        report = self._without_history(state, keep)
        if self.runs is not None:  # the job's record has the earlier attempts, except those of killed processes
            report.history = encoded([*filter(was_lost, self.runs[:-1]), self.runs[-1]])
        return report

    def _without_history(self, state: JobState, keep: float) -> Report:
        job = self.record
        report = Report(run_key(job.key), job.name, state, job.round, job.owner, job.attempt, keep=keep)
        report.started = job.started
        report.progress = self.progress.reported
        return report

    def details(self) -> Details:
        """Return the job while its handler runs."""
        job = job_of(self.delivery.message_id, self.record, run_here=self._without_history("running", 0.0))
        return Details(job, bytes(self.delivery.body), None, list(self.runs or ()))


class Keeper(Component):
    """Made for each build of an app with `Jobs`. `attempts`: by key, until their outcome is in `pending`. `handled`:
    the names of the subscribers that have records. `by_hand`: the schedules whose firings have records only if
    `App.fire` has made them. `loop` is set while the app runs."""

    name = "jobs"

    def __init__(self, sender: Sender) -> None:
        self.sender = sender
        self.sets = Sets(sender)
        self.attempts: dict[str, Attempt] = {}
        self.pending: dict[str, JobRecord | Report] = {}
        self.handled: set[str] = set()
        self.by_hand: set[str] = set()
        self._cancelled: dict[Progress, tuple[float, bool]] = {}  # when each call was last cancelled, and if repeatedly
        self.loop: asyncio.AbstractEventLoop | None = None
        self._tasks = supervisor_of(self)
        self._troubles: dict[str, Trouble] = {}
        self._sweep_at = 0.0
        self._release_at = 0.0
        self._clock_at = 0.0

    async def begin(self, app: RunningApp) -> None:
        """See `Component.begin`. A missing migration ends the start."""
        connection = app.connection(self.sender.store)
        self.ledger = Ledger(self.sender.records(connection), self._run_here)
        await self.ledger.records.read([run_key("")])
        self.clock = StoreClock()
        await self._read_clock()
        self.sender.open(connection, self.ledger, self.cancel)
        self._flushing = asyncio.Lock()
        self.sets.firing = asyncio.Lock()
        self._sweep_at = 0.0
        self._release_at = 0.0
        self.loop = asyncio.get_running_loop()
        self._timer = self.loop.call_later(TICK, self._tick)

    async def close(self) -> None:
        """See `Component.close`."""
        if self.loop is None:
            return
        self.loop = None
        self._timer.cancel()
        try:
            await self._tasks.cancel()
            await self.flush()
        finally:
            self.sender.close()
            self.attempts = {}
            self.pending = {}
            self._troubles = {}

    def health(self) -> Health:
        """Fail while the store cannot be used, or the message of a set cannot be sent."""
        reasons = [one.text for one in self._troubles.values() if one.text]
        return Health(not reasons, "; ".join(reasons))

    def gauges(self) -> dict[str, float]:
        """The number of records that are not stored yet."""
        return {"unstored": len(self.pending)}

    # -- asking

    def _run_here(self, key: str) -> Report | None:
        here = self.attempts.get(key)
        return here.report("running", 0.0) if here and _runs(here) else None

    def ledger_of(self, using: object, writes: bool = False) -> Ledger:
        """Return the jobs as the transaction of ``using=`` sees them. It needs no running app."""
        if (records := self.sender.of_caller(using)) is not None:
            return Ledger(records, self._run_here, joined=True)
        if writes:
            raise ValueError(
                f"using=: the handler's transaction is not in {self.sender.store!r}, the store of Jobs: call this "
                "without using=, perhaps in after_commit"
            )
        return self.ledger

    async def cancel(self, id: str) -> bool:
        """See `Jobs.cancel`."""
        if not await self.ledger.cancel(id):
            return False

        async def follow_up() -> None:
            with suppress(BrokerError):  # the next tick and the next sweep do the same
                await self._find_cancelled()
                for record in jobs_and_sets(await self.ledger.records.read([key_of(id)])).values():
                    await self.check_sets([record.key if isinstance(record, SetRecord) else record.tag])

        async def repeat() -> None:  # on SQLite, the cancellation was a part of the handler's transaction
            await self.ledger.cancel(id)
            await follow_up()

        await add_step(follow_up, otherwise=repeat)
        return True

    # -- writing

    async def flush(self) -> None:
        """Store the pending records, and send the messages of the sets that this completes. Raises `BrokerError`."""
        async with self._flushing:
            tags: set[str | None] = set()
            for some in in_groups(list(self.pending.values()), _ROWS):
                written = await self.ledger.records.put(some)
                tags.update(written.values())
                # A cancelled record stays until its message has ended, which a refused end shows too.
                late = [one for one in some if one.key not in written and one.state not in OPEN]
                if late := [msgspec.structs.replace(one, state="cancelled", value=GONE, error="") for one in late]:
                    await self.ledger.records.put(late)
                for one in some:
                    if self.pending.get(one.key) is one:
                        del self.pending[one.key]
        await self.check_sets(tags)

    def flush_soon(self) -> None:
        """Store the pending records without waiting for a settlement, which a retry in the process does not have."""
        self._start("storing records", self.flush)

    async def check_sets(self, tags: Iterable[str | None]) -> None:
        """Send the messages of those of these sets that are complete. A sweep repeats and reports what fails."""
        if sets := [tag for tag in tags if is_id(tag)]:
            try:
                await self.sets.fire_complete(sets)
            except Exception:  # also of publish middleware
                self._sweep_at = 0.0

    # -- ticks

    def _tick(self) -> None:
        assert self.loop is not None
        self._timer = self.loop.call_later(TICK, self._tick)
        self._report()
        self.flush_soon()
        self._start("looking for cancelled jobs", self._find_cancelled)
        if self.loop.time() >= self._sweep_at:
            self._sweep_at = self.loop.time() + _SWEEP
            self._start("finishing sets", lambda: self.sets.sweep(self.handled))
            self._start("removing old records", self._prune)
            if self.handled and self.loop.time() >= self._clock_at:
                self._start("reading the clock", self._read_clock)

    async def _read_clock(self) -> None:
        asked = self.clock.ticks()
        self.clock.note(await self.ledger.records.now(), asked)
        self._clock_at = asked + _CLOCK

    def _start(self, what: str, step: Callable[[], Awaitable[None]]) -> None:
        if self.loop is not None:
            self._tasks.repeat(what, partial(self._watched, what, step))

    async def _watched(self, what: str, step: Callable[[], Awaitable[None]]) -> Pause:
        trouble = self._troubles.setdefault(what, Trouble(logger, f"jobs in {self.sender.store!r}: {what}"))
        try:
            await step()
        except Exception as error:  # also of publish middleware
            trouble.failed(error if isinstance(error, BrokerError | PublishError) else repr(error))
        else:
            trouble.worked()
        return DONE

    def _report(self) -> None:
        keep = self.sender.keep + LEASE
        for key, one in self.attempts.items():
            now = one.slot.clock()
            if not _runs(one) or now - one.slot.started < TICK / 4:
                continue
            if one.reported is None or now - one.reported > LEASE / 4 or one.shown is not one.progress.reported:
                one.reported = now
                one.shown = one.progress.reported
                self.pending[run_key(key)] = one.report("running", keep)
            if not one.known:  # its publisher has no Jobs
                one.known = True
                first = JobRecord(key, one.record.name, "waiting", keep=self.sender.keep_open, input=one.record.input)
                self.pending.setdefault(key, first)

    async def _find_cancelled(self) -> None:
        running = {key: one for key, one in self.attempts.items() if one.returned is None}
        for record in await self.ledger.records.read(list(running)) if running else ():
            one = running[record.key]
            if one.returned is not None or (record.state, record.name) != ("cancelled", one.record.name):
                continue
            one.cancelled = one.slot.clock()
            one.progress.cancelled = True
        # The jobs of a batch share one call, and its `Progress`.
        calls = {
            one.progress: one.slot for one in self.attempts.values() if one.progress.cancelled and one.returned is None
        }
        self._cancelled = {call: self._cancel_if_due(slot, self._cancelled.get(call)) for call, slot in calls.items()}

    def _cancel_if_due(self, slot: Slot, last: tuple[float, bool] | None) -> tuple[float, bool]:
        """Cancel a handler, unless it still has time to clean up. Return its new entry of `_cancelled`."""
        now = slot.clock()
        if last is not None:
            since, repeatedly = last
            if slot.in_thread:  # its providers clean up after the thread
                return now, repeatedly
            if now - since < (_AGAIN if repeatedly else _CLEAN_UP):
                return last
        slot.cancel("spoiled", CANCELLED)
        return now, last is not None

    async def _prune(self) -> None:
        if self.ledger.records.seals and (now := asyncio.get_running_loop().time()) >= self._release_at:
            await release_ended(self.ledger.records)
            self._release_at = now + min(self.sender.keep, _RELEASE)
        while await self.ledger.records.prune(_ROWS) >= _ROWS:
            pass


def _runs(attempt: Attempt) -> bool:
    """Return whether a handler runs, and does not wait for a thread, a process or its transaction."""
    return attempt.returned is None and attempt.slot.started < math.inf
