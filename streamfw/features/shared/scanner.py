"""Indexes a log into the journal.

Theory of operation
    A scan is a fact about the log, so any process may write it, and a repeat does nothing. To save work, the process
    that scanned last goes on. Another one scans when it has nothing to claim, or after `TAKEOVER` without progress.
    While another process scans steady traffic, a wake-up counts only after `STANDS_BY`, so that one process answers it.
    Scans run beside the exchange with the journal, so an unreachable log delays no settlement or renewal.
"""

from __future__ import annotations

import asyncio
import logging
import math
from typing import Final

from streamfw.brokerkit.signal import Signal
from streamfw.contracts.logs import OFFSET_BITS, Progress, ReadableLog, Survey, Unreadable
from streamfw.contracts.supervisor import Supervisor
from streamfw.errors import BrokerClosed
from streamfw.util.cancellation import ended

from .backlog import Backlog
from .handover import offsets_in, progress_of
from .replica import Replica
from .requests import Refill, Request, Seek, Trim

log = logging.getLogger("streamfw.shared")

MOST: Final = 5000  # records per scan
TAKEOVER: Final = 0.2  # seconds
STANDS_BY: Final = 0.4  # seconds
_STEADY: Final = 3.0  # seconds since the last scan of another process
REST = 5.0  # seconds until an unreadable partition is tried again
_GATHER: Final = 0.01  # seconds between two looks while there are messages to claim
_MANY: Final = 100  # keys
_UNUSED: Final = 30  # polls between two looks while nothing is received


def _is_index_beyond_log(backlog: Backlog, survey: Survey) -> bool:
    return any(backlog.position(end >> OFFSET_BITS) > end for _, end in survey.bounds)


def _trims(backlog: Backlog, survey: Survey) -> list[Request]:
    """Return a `Trim` for each partition that begins later than the index knows."""
    trims: list[Request] = []
    for start, _ in survey.bounds:
        partition = start >> OFFSET_BITS
        known_start = backlog.starts.get(partition, partition << OFFSET_BITS)
        if start > known_start:
            trims.append(Trim(start))
    return trims


class Scanner:
    """`survey` is the last look at the log. `gone` counts the unfinished messages that this process found dropped."""

    def __init__(self, source: ReadableLog, replica: Replica, what: str) -> None:
        self._log = source
        self._replica = replica
        self._what = what
        self._loop = asyncio.get_running_loop()
        self.survey = Survey([])
        self.gone = 0
        self.error: Exception | None = None
        self._signal = Signal()
        self._asking: list[asyncio.Future[None]] = []
        self._warned = -math.inf
        self._due = -math.inf
        self._alarm = -math.inf
        self._looked = self._loop.time()
        self._resting: dict[int, float] = {}
        self._used = False
        self._proved = False
        self._task: asyncio.Task[None] | None = None

    def start(self, tasks: Supervisor) -> None:
        """Begin to follow the log."""
        self._log.watch(self.grown)
        self._replica.on_change.append(self._reconsider)
        self._task = tasks.repeat(f"scanning for {self._what}", self._step)

    def grown(self) -> None:
        """Look at the log soon."""
        replica = self._replica
        now = self._loop.time()
        is_steady = replica.journal.poll < math.inf and now < self._takeover() + _STEADY
        self._due = min(self._due, now + STANDS_BY) if is_steady else -math.inf
        self._reconsider()

    def used(self) -> None:
        """Note that a receiver has come."""
        self._used = True
        self._reconsider()

    def _reconsider(self) -> None:
        if self._signal.waiter is not None and self._next_look() < self._alarm - 0.001:
            self._signal.set()

    def look(self) -> asyncio.Future[None]:
        """Return a future for a complete look at the journal and the log that begins after this call."""
        self._replica.check_open()
        self._asking.append(self._loop.create_future())
        self._signal.set()
        return self._asking[-1]

    @property
    def unscanned(self) -> int:
        """The number of offsets that the log had beyond the index at the last look."""
        position = self._replica.machine.backlog.position
        return sum([max(0, end - max(start, position(end >> OFFSET_BITS))) for start, end in self.survey.bounds])

    @property
    def busy(self) -> bool:
        """True if a look runs or is due."""
        return self._signal.waiter is None or self._next_look() <= self._loop.time()

    @property
    def _enough(self) -> bool:
        """True while no scan is needed. Many keys in turn scatter the reads over all that is indexed."""
        backlog = self._replica.machine.backlog
        return backlog.full or (backlog.waiting >= self._log.window and len(backlog.ring) >= _MANY)

    def _takeover(self) -> float:
        replica = self._replica
        leads = replica.machine.scanner == replica.writer
        return -math.inf if leads else replica.time_of(replica.machine.scanned_at) + TAKEOVER

    def _hungry(self, empty: bool) -> list[int]:
        """Return where parked keys continue that have used half of their addresses, or all. The emptiest come first."""
        backlog = self._replica.machine.backlog
        least = backlog.limits.share if empty else backlog.limits.share // 2
        rooms = [(-room, one.first) for name, one in backlog.parked.items() if (room := backlog.room(name)) >= least]
        now = self._loop.time()
        return [first for _, first in sorted(rooms) if self._resting.get(first >> OFFSET_BITS, now) <= now]

    def _next_look(self) -> float:
        replica = self._replica
        poll = self._replica.journal.poll
        machine = replica.machine
        if self.error is not None:
            return self._looked + poll
        at = min(self._due, self._looked + (poll if self._used or replica.receivers else _UNUSED * poll))
        if self.survey.scans and not self._enough and self.unscanned:
            at = -math.inf
        elif machine.ready:
            at = max(at, self._looked + _GATHER)
        starving = replica.receivers and not machine.ready
        if machine.backlog.parked and self._hungry(False):
            at = min(at, -math.inf if starving and self._hungry(True) else self._takeover())
        # The poll also brings news that are not in the journal, such as a pause.
        return at if starving else max(at, min(self._takeover(), self._looked + poll))

    async def _step(self) -> None:
        self._alarm = self._next_look()
        if not self._asking and (seconds := self._alarm - self._loop.time()) > 0:
            await (self._signal.wait() if seconds == math.inf else self._signal.wait_for(seconds))
            return
        asked = len(self._asking)
        self._due = math.inf
        self._used = False
        try:
            await self._look()
            self.error = None
        except Exception as error:  # any error belongs to the callers
            self.error = error
            self._replica.fail_receivers(error)
        self._looked = self._loop.time()
        self._answer(asked, self.error)

    def _answer(self, count: int, error: Exception | None) -> None:
        for future in self._asking[:count]:
            if not future.done():
                future.set_result(None) if error is None else future.set_exception(error)
        del self._asking[:count]

    async def _look(self) -> None:
        replica = self._replica
        if caught_up := replica.machine.scanner != replica.writer:
            await replica.submit([])
        machine = replica.machine
        backlog = machine.backlog
        seeks = machine.seeks
        full = self._enough
        survey = await self._log.survey(dict(backlog.scanned), machine.epoch, 1 if full else MOST)
        self.survey = survey
        replica.pause(survey.paused)
        if survey.due is not None:
            self._due = min(self._due, self._loop.time() + survey.due)
        if survey.reused:
            await self._go_back(survey.reused, seeks)
            return await self._look()
        if survey.restart is not None:
            if not machine.epoch:
                log.info("%s is new, and begins at the offsets %s", self._what, offsets_in(survey.restart[1]))
            await replica.submit([Seek(survey.restart[1], survey.restart[0], seeks)])
            return await self._look()
        if not self._proved or _is_index_beyond_log(backlog, survey):
            await self._prove()

        requests = _trims(backlog, survey)
        requests += await self._refill_hungriest()
        if not full:
            requests += [scan for scan in survey.scans if scan.end > backlog.position(scan.first >> OFFSET_BITS)]
        if replica.machine is not machine or machine.seeks != seeks:  # the survey may be of another log
            return await self._look()
        if requests or not caught_up:
            self.lost(sum(result for result in await replica.submit(requests) if isinstance(result, int)))
        return None

    async def _prove(self) -> None:
        """Go back where the log has reused addresses: a record that is younger than the journal was never scanned."""
        machine = self._replica.machine
        seeks = machine.seeks
        scanned = dict(machine.backlog.scanned)
        young = await self._log.stored_after(machine.now / 1e6) if scanned else []
        reused = [one for one in young if one < scanned.get(one >> OFFSET_BITS, 0)]
        if not reused or await self._go_back(reused, seeks):
            self._proved = True

    async def _go_back(self, reused: list[int], seeks: int) -> bool:
        """Continue at reused addresses, or at unfinished ones before them. Return False if another seek came first."""
        machine = self._replica.machine
        progress = progress_of(machine, 0)
        places = [min(one, progress.get(one >> OFFSET_BITS, Progress(one)).first) for one in reused]
        if not (await self._replica.submit([Seek(places, machine.epoch, seeks)]))[0]:
            return False
        text = "%s: the log has lost records that its journal knows, so it is read again from the offsets %s"
        log.warning(text, self._what, offsets_in(places))
        return True

    async def _refill_hungriest(self) -> list[Refill]:
        """Return the refill for the emptiest parked key, if one needs it. An unreadable partition rests instead."""
        another_leads = self._takeover() > self._loop.time()
        hungry = self._hungry(empty=another_leads)
        if not hungry:
            return []
        try:
            return [await self._refill(hungry[0])]
        except Unreadable as error:
            self._resting[error.partition] = self._loop.time() + REST
            return []

    async def _refill(self, first: int) -> Refill:
        """Scan a range again, for all parked keys that continue in it."""
        backlog = self._replica.machine.backlog
        scan = await self._log.rescan(first, min(first + MOST, backlog.position(first >> OFFSET_BITS)))
        found: dict[int, list[int]] = {
            name: [] for name, one in backlog.parked.items() if first <= one.first < scan.end and backlog.room(name)
        }
        for name, address in scan.records():
            if name in found:
                found[name].append(address)
        return Refill(first, scan.end, found)

    def lost(self, count: int) -> None:
        """Count messages that the log has dropped, and warn at most once per minute."""
        self.gone += count
        if count and self._loop.time() > self._warned + 60:
            self._warned = self._loop.time()
            text = "%s: %d unfinished messages so far are no longer in the log, after retention, compaction or a purge"
            log.warning(text, self._what, self.gone)

    async def close(self) -> None:
        """Stop."""
        await ended([self._task] if self._task else [])
        self._answer(len(self._asking), BrokerClosed(f"{self._what}: its reader was closed"))
