"""One worker process, from its parent's side."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import signal
import socket
from asyncio.subprocess import DEVNULL, Process
from collections.abc import Mapping, Sequence
from typing import Any, Final, Literal

import msgspec

from streamfw.contracts.supervisor import Supervisor
from streamfw.errors import CommandError

from .lifeline import GRACE, FromWorker, ToWorker

__all__ = ["Worker", "first_of", "how_it_ended"]

logger = logging.getLogger("streamfw")

# Seconds beyond the worker's own limit for its drain. A stopped worker (SIGSTOP), or one whose interpreter is blocked,
# cannot end itself.
_BEYOND = 5.0
_LONGEST: Final = 64 * 1024 * 1024  # bytes of a report, which has all metrics of the process


class Worker:
    """A worker process. `ended` is a task that returns its exit code. `ran`: whether its app runs or has run."""

    def __init__(self, process: Process, reader: asyncio.StreamReader, lifeline: asyncio.StreamWriter) -> None:
        self._process = process
        self._lifeline = lifeline
        self._loop = asyncio.get_running_loop()
        self._runs = asyncio.Event()
        self._patience = GRACE  # seconds for a worker that does not run yet; later it sends its own limit
        self._asked: float | None = None
        self._late: asyncio.TimerHandle | None = None
        self._requests: dict[int, asyncio.Future[FromWorker]] = {}
        self._count = 0
        tasks = Supervisor()
        self._listening = tasks.spawn("listening to a worker", self._listen(reader))
        self.ended = tasks.call("waiting for a worker", self._until_end())

    @staticmethod
    async def start(command: Sequence[str], environ: Mapping[str, str] | None = None) -> Worker:
        """Start `command` with the additional option ``--lifeline FD``. Raises `OSError`."""
        ours, theirs = socket.socketpair()
        with theirs:
            fd = theirs.fileno()
            try:
                process = await asyncio.create_subprocess_exec(
                    *command, "--lifeline", str(fd), pass_fds=(fd,), stdin=DEVNULL, process_group=0, env=environ
                )
            except BaseException:
                ours.close()
                raise
        return Worker(process, *await asyncio.open_connection(sock=ours, limit=_LONGEST))

    @property
    def pid(self) -> int:
        """The process id."""
        return self._process.pid

    @property
    def ran(self) -> bool:
        """Whether its app runs or has run."""
        return self._runs.is_set()

    async def running(self) -> bool:
        """Wait until its app runs, or until it has ended. Return whether the app runs."""
        await first_of(self._runs, self.ended)
        return self.ran

    async def ask(self, what: Literal["report", "pause", "resume"], subscriber: str, seconds: float) -> FromWorker:
        """Return the worker's answer. Raises `CommandError` if it has ended or does not answer within `seconds`."""
        number = self._count + 1
        self._count = number
        answer: asyncio.Future[FromWorker] = self._loop.create_future()
        self._requests[number] = answer
        try:
            if self._asked is None and not self._listening.done():
                self._lifeline.write(msgspec.json.encode(ToWorker(number, what, subscriber)) + b"\n")
                return await asyncio.wait_for(answer, seconds)
        except TimeoutError:
            raise CommandError(f"process {self.pid} has not answered in {seconds:g} s") from None
        finally:
            del self._requests[number]
        raise CommandError(f"process {self.pid} ends")

    def drain(self) -> None:
        """Ask it to drain. It is killed if that takes longer than its limit."""
        if self._asked is None and not self.ended.done():
            self._asked = self._loop.time()
            if not self._lifeline.is_closing():  # otherwise it has ended
                self._lifeline.write_eof()
            self._kill_late()

    def kill(self) -> None:
        """End it at once."""
        with contextlib.suppress(ProcessLookupError):
            self._process.kill()

    def _kill_late(self) -> None:
        assert self._asked is not None
        end = self._asked + self._patience + _BEYOND  # the limit may have arrived meanwhile
        if self._loop.time() < end:
            self._late = self._loop.call_at(end, self._kill_late)
        else:
            logger.error("process %d has not drained in %.0f s: killing it", self.pid, end - self._asked)
            self.kill()

    async def _listen(self, reader: asyncio.StreamReader) -> None:
        """Read what the worker sends, until it ends."""
        try:
            while line := await reader.readline():
                message = msgspec.json.decode(line, type=FromWorker)
                if message.running is not None:
                    self._patience = message.running
                    self._runs.set()
                elif (answer := self._requests.get(message.id)) is not None and not answer.done():
                    answer.set_result(message)
        except OSError:
            pass  # it died with unread data
        for answer in self._requests.values():
            if not answer.done():
                answer.set_exception(CommandError(f"process {self.pid} has ended"))

    async def _until_end(self) -> int:
        try:
            code = await self._process.wait()
            await asyncio.wait([self._listening], timeout=_BEYOND)  # it may have written before it died
            return code
        finally:
            if self._late is not None:
                self._late.cancel()
            self._listening.cancel()
            self._lifeline.close()


async def first_of(*things: asyncio.Event | asyncio.Future[Any], seconds: float | None = None) -> None:
    """Wait until one of these events is set or one of these futures is done, at most `seconds`. Cancels none of
    them."""
    waits = [asyncio.ensure_future(thing.wait()) for thing in things if isinstance(thing, asyncio.Event)]
    try:
        given = [thing for thing in things if not isinstance(thing, asyncio.Event)]
        await asyncio.wait([*waits, *given], timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for wait in waits:
            wait.cancel()


def how_it_ended(code: int) -> str:
    """Describe how a process ended."""
    if code >= 0:
        return f"ended with exit code {code}"
    try:
        return f"was ended by {signal.Signals(-code).name}"
    except ValueError:
        return f"was ended by signal {-code}"
