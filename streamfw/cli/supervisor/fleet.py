"""Runs an app in several processes: starts them, restarts crashed ones, replaces them one by one, and drains them
together.

Theory of operation
    Each *slot* keeps one worker process. The first one starts alone, and the others when it runs. So mistakes in the
    app, its configuration or its credentials are reported once, not once per worker.

        starting --RUNNING--> running --ends--> pause (growing, jittered) --> starting
        running --exit code `REPLACE`: a task was stuck--> starting
        running --exit code `EMPTY`: --until-empty has found the queues empty--> done; the whole ends with the last slot
        starting, never ran --exit code above 0--> the whole ends, with 1
        starting, has run before --exit code above 0--> pause --> starting; the whole ends if no other worker runs
        starting --killed, or no room for a process--> pause --> starting

    A replacement goes from slot to slot:

        running --wish--> a successor is started beside it --RUNNING, and alive `_PROOF` s later--> the old one drains
                                                           --ends--> the replacement stops; the old one runs on

    So there are always as many workers as before, and broken new code stops at the first slot. If a worker is in a
    pause, its next start uses the new code. A second request restarts the replacement. Then a successor that does not
    run yet is ended, because it may wait for a server for ever.

    Workers are new processes, not forks, because a fork copies threads, locks and connections in any state. Each has
    its own process group, so Ctrl-C in a terminal reaches only the parent. `lifeline` tells a worker to
    drain, also when its parent dies.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence
from typing import Final, Literal

from streamfw.app.emptiness import EMPTY
from streamfw.app.restart import REPLACE
from streamfw.contracts.supervisor import supervisor_of
from streamfw.errors import CommandError
from streamfw.observe.health import AppHealth
from streamfw.observe.http.reports import Report
from streamfw.outcome import Backoff

from .worker import Worker, first_of, how_it_ended

__all__ = ["Fleet"]

logger = logging.getLogger("streamfw")

_PAUSE = Backoff(first=0.5, factor=2.0, max=30.0)
_SETTLED_DOWN = 60.0  # seconds after which a worker's crashes are forgotten
# Seconds that a successor must run before the old worker drains, so that errors with its first messages show.
_PROOF = 1.0
_ANSWER: Final = 5.0  # seconds for the report of a worker
_CHANGE: Final = 120.0  # seconds to pause a subscriber, whose handlers may finish


class Fleet:
    """Keeps `count` worker processes of `command` running, from `run` until `drain`."""

    def __init__(self, command: Sequence[str], count: int, environ: Mapping[str, str] | None = None) -> None:
        self._command = list(command)
        self._environ = environ
        self._slots = [_Slot(self, number) for number in range(1, count + 1)]
        self._workers: set[Worker] = set()
        self._replacing: asyncio.Task[None] | None = None
        self._again = False
        self._code = 0
        self._paused: set[str] = set()
        self.draining = asyncio.Event()
        self.one_runs = asyncio.Event()

    async def run(self) -> int:
        """Run until `drain`, or until a worker cannot start. Return the exit code: 1 if a worker could not start or did
        not drain properly."""
        try:
            await asyncio.gather(*(slot.keep() for slot in self._slots))
        finally:
            for worker in self._workers:  # only after an internal error
                worker.kill()
            await supervisor_of(self).close()
        return self._code

    def __len__(self) -> int:
        """The number of processes."""
        return len(self._workers)

    @property
    def any_runs(self) -> bool:
        """Whether the app runs in any process."""
        return any(worker.ran and not worker.ended.done() for worker in self._workers)

    @property
    def starts_over(self) -> bool:
        """Whether another replacement was requested meanwhile."""
        return self._again

    def drain(self) -> None:
        """Ask all workers to drain, and start no more."""
        self.draining.set()
        for worker in self._workers:
            worker.drain()

    def kill(self) -> None:
        """End all workers at once."""
        for worker in self._workers:
            worker.kill()

    def replace(self) -> None:
        """Replace the workers one by one. Called again meanwhile, it starts over."""
        if self._replacing is not None and not self._replacing.done():
            self._again = True
            for slot in self._slots:
                slot.give_up_successor()
        else:
            self._replacing = supervisor_of(self).spawn("replacing the workers", self._replace())

    async def _replace(self) -> None:
        while True:
            self._again = False
            logger.info("replacing %d workers, one by one", len(self._slots))
            complete = await self._replace_each()
            if not self._again:
                break
        if complete:
            logger.info("replaced %d workers", len(self._slots))
        else:
            logger.error("the replacement stops here: mend what is wrong, and send SIGHUP again")

    async def _replace_each(self) -> bool:
        for slot in self._slots:
            if not await slot.replaced() or self._again:
                return False
        return True

    # -- for the HTTP port

    async def reports(self) -> dict[str, Report]:
        """Return the reports of the workers whose app runs. A worker that does not answer counts as blocked."""
        workers = {str(slot.number): slot.worker for slot in self._slots if slot.worker is not None and slot.worker.ran}
        found = await asyncio.gather(*map(self._report, workers.values()))
        return dict(zip(workers, found, strict=True))

    @staticmethod
    async def _report(worker: Worker) -> Report:
        try:
            answer = await worker.ask("report", "", _ANSWER)
            error = answer.error
            if answer.report is not None:
                return answer.report
        except CommandError as failure:
            error = str(failure)
        return Report(worker.pid, False, AppHealth(False, {}, error), [])

    async def set_paused(self, subscriber: str, paused: bool) -> None:
        """Pause or resume a subscriber in every process, including those that start later. Raises `ValueError` for an
        unknown one, and `CommandError` if a process could not do it."""
        workers = [slot.worker for slot in self._slots if slot.worker is not None and slot.worker.ran]
        ask: Literal["pause", "resume"] = "pause" if paused else "resume"
        answers = await asyncio.gather(*(worker.ask(ask, subscriber, _CHANGE) for worker in workers))
        if unknown := [answer.error for answer in answers if answer.unknown]:
            raise ValueError(unknown[0])
        if paused:
            self._paused.add(subscriber)
        else:
            self._paused.discard(subscriber)
        if failed := [answer.error for answer in answers if answer.error is not None]:
            raise CommandError(f"{len(failed)} of {len(answers)} processes failed: {failed[0]}")

    # -- for its slots

    async def start(self, slot: int) -> Worker:
        """Start a worker. Raises `OSError`."""
        paused = [f"--paused={name}" for name in sorted(self._paused)]
        worker = await Worker.start([*self._command, *paused], self._environ)
        self._workers.add(worker)
        worker.ended.add_done_callback(lambda _: self._workers.discard(worker))
        if self.draining.is_set():
            worker.drain()
        logger.info("worker %d is process %d", slot, worker.pid)
        return worker

    def fail(self) -> None:
        """Note that a worker could not start or did not drain."""
        self._code = 1


class _Slot:
    """One worker and its successors."""

    def __init__(self, fleet: Fleet, number: int) -> None:
        self._fleet = fleet
        self.number = number
        self.worker: Worker | None = None
        self._has_run = False
        self._is_done = False
        self._successor: Worker | None = None
        self._wish: asyncio.Future[bool] | None = None
        self._wished = asyncio.Event()

    async def keep(self) -> None:
        """Keep a worker running until the fleet drains, or until the worker has found the queues empty."""
        fleet = self._fleet
        loop = asyncio.get_running_loop()
        if self.number > 1:
            await first_of(fleet.one_runs, fleet.draining)
        crashes = 0
        while not fleet.draining.is_set():
            began = loop.time()
            try:
                worker = await self._first_worker()
            except OSError as error:
                how = f"cannot be started: {error}"
                fatal = not fleet.one_runs.is_set()
            else:
                worker = await self._until_end(worker)
                if worker.ran and worker.ended.result() == EMPTY:  # only the others know which messages they put back
                    self.worker = None
                    self._is_done = True
                    _fulfil(self._take_wish(), True)
                    return
                if fleet.draining.is_set():
                    self._note_drained(worker)
                    return
                if worker.ran and worker.ended.result() == REPLACE:
                    logger.warning("worker %d (process %d) had a stuck task; starting another", self.number, worker.pid)
                    continue
                how = f"(process {worker.pid}) {how_it_ended(worker.ended.result())}"
                fatal = self._is_fatal(worker)
            if fatal:
                others = ": ending the others" if len(fleet) else ""
                logger.error("worker %d %s before it ran%s", self.number, how, others)
                fleet.fail()
                fleet.drain()
                return
            crashes = 1 if loop.time() - began > _SETTLED_DOWN else crashes + 1
            pause = _PAUSE.pause(crashes)
            logger.warning("worker %d %s; starting another in %.1f s", self.number, how, pause)
            await first_of(fleet.draining, self._wished, seconds=pause)

    def _is_fatal(self, worker: Worker) -> bool:
        if worker.ran or worker.ended.result() <= 0:
            return False
        return not self._has_run or not self._fleet.any_runs

    async def replaced(self) -> bool:
        """Replace the worker of this slot. Return whether it worked."""
        if self._is_done:
            return True
        self._wish = asyncio.get_running_loop().create_future()
        self._wished.set()
        return await self._wish

    def give_up_successor(self) -> None:
        """End a successor that does not run yet."""
        if self._successor is not None and not self._successor.ran:
            self._successor.drain()

    def _take_wish(self) -> asyncio.Future[bool] | None:
        wish = self._wish
        self._wish = None
        self._wished.clear()
        return wish

    async def _first_worker(self) -> Worker:
        """Start a worker in an empty slot. This also completes a requested replacement."""
        wish = self._take_wish()
        runs = False
        try:
            worker = await self._fleet.start(self.number)
            self.worker = worker
            runs = await worker.running()
        finally:
            _fulfil(wish, runs)
        if runs:
            self._has_run = True
            self._fleet.one_runs.set()
        return worker

    async def _until_end(self, worker: Worker) -> Worker:
        """Wait until the slot's worker has ended. A replacement may change the worker."""
        while not worker.ended.done():
            await first_of(worker.ended, self._wished)
            if self._wished.is_set() and not worker.ended.done():
                worker = await self._succeeded(worker)
        return worker

    async def _succeeded(self, old: Worker) -> Worker:
        """Start a successor of `old`, and drain `old` when it runs. Return the slot's worker."""
        wish = self._take_wish()
        complete = False
        try:
            new = await self._fleet.start(self.number)
            self._successor = new
            if not await self._proved(new):
                self._say_kept(old, f"process {new.pid} {how_it_ended(await new.ended)}")
                return old
            logger.info("worker %d is process %d now; process %d drains", self.number, new.pid, old.pid)
            self.worker = new
            old.drain()
            await old.ended
            self._note_drained(old)
            complete = not new.ended.done()
            return new
        except OSError as error:
            self._say_kept(old, f"no process can be started: {error}")
            return old
        finally:
            self._successor = None
            _fulfil(wish, complete)

    async def _proved(self, new: Worker) -> bool:
        if await new.running():
            await first_of(new.ended, self._fleet.draining, seconds=_PROOF)
        return not new.ended.done()

    def _say_kept(self, old: Worker, how: str) -> None:
        if not self._fleet.draining.is_set() and not self._fleet.starts_over:
            kept = "" if old.ended.done() else f"; process {old.pid} runs on"
            logger.error("worker %d cannot be replaced: %s%s", self.number, how, kept)

    def _note_drained(self, worker: Worker) -> None:
        code = worker.ended.result()
        if code not in (0, EMPTY, REPLACE) and worker.ran:
            logger.error("worker %d (process %d) %s instead of draining", self.number, worker.pid, how_it_ended(code))
            if self._fleet.draining.is_set():
                self._fleet.fail()


def _fulfil(wish: asyncio.Future[bool] | None, whether: bool) -> None:
    if wish is not None and not wish.done():
        wish.set_result(whether)
