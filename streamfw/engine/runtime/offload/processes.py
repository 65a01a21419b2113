"""The child processes of an app, from the parent's side.

Theory of operation
    A fixed number of children starts with the app. They are new interpreters, not forks, because a fork copies threads,
    locks and connections in any state. Each has one end of a socket pair, and one job at a time.

        starting --ready--> free --call--> busy --reply--> free
           any state --ends--> gone, and another is started in its place

    If a busy child ends, its call fails with `WorkerDied`. Other calls continue. If a call is cancelled, its child is
    killed with everything that it has started, and the call waits until it is dead. So no work on a message continues
    when another process gets it. Each child leads its own process group, which also protects it from Ctrl-C in a
    terminal.

    No child outlives its parent. On Linux the kernel kills it (``PR_SET_PDEATHSIG``). Elsewhere a thread in the child
    sees the socket hang up.

    Everything is pickled, with its length first. The body of a single message is sent as bytes and decoded in the
    child. Measured (CPU us of the event loop, a Struct of 1,000 parts from 63 kB of JSON): decoding and pickling here
    takes 1,160, pickling the bytes 2. For 58 bytes it is 1.9 and 0.3.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import pickle
import signal
import socket
import subprocess
import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from types import TracebackType
from typing import Any, cast

from streamfw.brokerkit.backoff import backoff
from streamfw.contracts.slot import SLOT
from streamfw.contracts.supervisor import Supervisor
from streamfw.engine.runtime.calling.second_look import look
from streamfw.errors import BuildError, WorkerDied
from streamfw.outcome import NotYet
from streamfw.util.cancellation import outwait

from .child import HEADER, Setup, framed, pickled_answer, pickled_error
from .target import Target

logger = logging.getLogger("streamfw")
CLOSING = 2.0  # seconds that a child may take to end by itself
_LOOK = 1.0  # seconds between two checks of the children, in addition to their sockets
# Runs in the child before our modules can be imported. The parent's sys.path comes first.
_BOOT = """\
import json, os, sys
fd = int(sys.argv[1])
size, path = int(os.read(fd, 12)), b""
while len(path) < size:
    part = os.read(fd, size - len(path))
    if not part:
        sys.exit(1)
    path += part
sys.path[:] = json.loads(path)
from streamfw.engine.runtime.offload.child import main
main(fd)
"""


class Processes:
    """`size` children that run `targets`, each by its number. An async context manager. Their calls get `app`.
    Up to `spare` further children start when calls find no free one, and then stay."""

    def __init__(self, size: int, targets: Sequence[Target], app: object, owner: Supervisor, spare: int) -> None:
        self._size = size
        self._targets = targets
        self._app = app
        self._spare = spare
        self._free: asyncio.LifoQueue[_Child] = asyncio.LifoQueue()  # the last used one is the warmest
        self._children: set[_Child] = set()
        self._tasks = owner.child()
        self._closing = False
        self.deaths = 0

    @property
    def pids(self) -> list[int]:
        """The process ids of living children."""
        return [child.process.pid for child in self._children]

    async def __aenter__(self) -> Processes:
        """Start all. Raises an `ExceptionGroup` of a `BuildError` if a child cannot import a handler."""
        self._setup = framed(pickle.dumps(Setup.here(self._targets)))
        starts = [self._tasks.call("starting a child process", self._start()) for _ in range(self._size)]
        try:
            await asyncio.gather(*starts)
        except BaseException as error:
            await self._end()
            if isinstance(error, BuildError):
                raise ExceptionGroup("the processes of handlers cannot be started", [error]) from None
            raise
        self._tasks.repeat("checking child processes", self._check, _LOOK, first=_LOOK)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """End all children: idle ones by themselves, the others at once."""
        await self._end()

    async def _end(self) -> None:
        self._closing = True
        await self._tasks.close()
        children = list(self._children)
        for child in children:
            child.say_goodbye()
        if children:
            ended = [self._tasks.call("ending a child process", child.ended()) for child in children]
            await asyncio.wait(ended, timeout=CLOSING)
            for child in children:
                child.kill()
            await asyncio.wait(ended)

    def kill(self) -> None:
        """End all children at once, because the process is about to end."""
        self._closing = True
        for child in self._children:
            child.kill()

    # -- calls

    async def call(self, number: int, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Return or raise what target `number` does. Raises `WorkerDied` if its process ends first, and `TypeError` for
        values that cannot be pickled. If cancelled, it kills the process."""
        slot = SLOT.get(None)
        work = None if slot is None else (slot.subscriber, slot.message_ids)  # for the handler's log records
        try:
            job = framed(pickle.dumps((number, args, kwargs, work), pickle.HIGHEST_PROTOCOL))
        except Exception as error:  # pickling may raise anything
            raise TypeError(f"the arguments of {self._targets[number].where} cannot be pickled: {error}") from error
        if slot is not None:
            slot.wait()
        child = await self._take()
        if slot is not None:
            try:
                if slot.deadline and slot.waited_too_long():
                    raise NotYet(0.0)
                look()
            except BaseException:
                self._free.put_nowait(child)
                raise
            slot.begin(slot.in_thread)  # a task of Django waits in its thread
            if "timeout" in slot.options:
                slot.pool.rearm()
        try:
            ok, value = pickle.loads(await child.ask(job))
            while ok is None:
                ok, value = pickle.loads(await child.ask(framed(await self._serve(*value))))
        except WorkerDied:
            await _whatever_happens(child.ended())
            how = _how(child.process.returncode)
            raise WorkerDied(f"the process {child.process.pid} of {self._targets[number].where} {how}") from None
        except BaseException:  # cancelled, or what the child has sent cannot be unpickled: it may wait for an answer
            child.kill()
            await _whatever_happens(child.ended())
            raise
        child.jobs[number] += 1
        if child.jobs[number] == self._targets[number].jobs_per_process:
            child.retire()
        elif not child.gone:
            self._free.put_nowait(child)
        if ok:
            return value
        raise value

    async def _serve(self, function: Callable[..., Awaitable[object]], arguments: Sequence[object]) -> bytes:
        try:
            return pickled_answer(await function(self._app, *arguments))
        except Exception as error:
            return pickled_error(error)

    async def _take(self) -> _Child:
        if self._spare and self._free.empty():
            self._spare -= 1
            self._tasks.spawn("starting a child process", self._replace())
        while (child := await self._free.get()).gone:
            pass  # it ended while it was idle
        return child

    # -- children

    async def _start(self) -> None:
        """Start one child and wait until it is ready. Raises `BuildError`, or `OSError` if the system cannot start
        one."""
        child = _Child(self._died)
        self._children.add(child)
        try:
            await child.start(self._setup)
        except BaseException:
            child.kill()
            await _whatever_happens(child.ended())
            raise
        self._free.put_nowait(child)

    def _died(self, child: _Child) -> None:
        """Replace a child that has ended."""
        self._children.discard(child)
        if self._closing or not child.ready:
            return
        if not child.killed:
            self.deaths += 1
            logger.warning("the process %d %s; another is started", child.process.pid, _how(child.process.returncode))
        self._tasks.spawn("replacing a child process", self._replace())

    async def _replace(self) -> None:
        attempt = 0
        while True:
            try:
                return await self._start()
            except Exception as error:  # no memory, or changed modules: a later attempt may work
                logger.error("a process for handlers cannot be started, trying again: %s", error)
            await asyncio.sleep(backoff(attempt))
            attempt += 1

    async def _check(self) -> None:
        """Find children that ended while another process keeps their socket open."""
        for child in list(self._children):
            child.look()


class _Child(asyncio.Protocol):
    """One child process and the socket to it. `died` is called once, when it has ended."""

    process: subprocess.Popen[bytes]

    def __init__(self, died: Any) -> None:
        self._died = died
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._buffer = bytearray()
        self._reply: asyncio.Future[bytes] | None = None
        self._end: asyncio.Future[None] = self._loop.create_future()
        self._started = False
        self.ready = False
        self.gone = False
        self.killed = False
        self.jobs: Counter[int] = Counter()  # by target

    async def start(self, setup: bytes) -> None:
        ours, theirs = socket.socketpair()
        with theirs:
            # The interpreter options -X, -W, -O and similar, as in `multiprocessing`.
            flags = cast("list[str]", getattr(subprocess, "_args_from_interpreter_flags")())  # noqa: B009
            try:
                # In this thread, because the kernel ends a child with the thread that started it (`child._die_with`).
                self.process = subprocess.Popen(  # noqa: ASYNC220
                    [sys.executable, *flags, "-c", _BOOT, str(theirs.fileno())],
                    pass_fds=[theirs.fileno()],
                    stdin=subprocess.DEVNULL,
                    process_group=0,
                )
            except BaseException:
                ours.close()
                self.gone = True
                self._end.set_result(None)
                self._died(self)
                raise
        self._started = True
        ours.setblocking(False)
        self._transport, _ = await self._loop.create_unix_connection(lambda: self, sock=ours)
        path = json.dumps(list(map(str, sys.path))).encode()
        try:
            failure = pickle.loads(await self.ask(b"%12d" % len(path) + path + setup))
        except WorkerDied:
            await self.ended()
            raise BuildError("processes", f"a process {_how(self.process.returncode)} before it was ready") from None
        if failure is not None:
            raise BuildError(*failure)
        self.ready = True

    async def ask(self, job: bytes) -> bytes:
        """Send a job and wait for the reply. Raises `WorkerDied` if there will be none."""
        if self.gone or self._transport is None:
            raise WorkerDied("it has ended")
        self._reply = self._loop.create_future()
        self._transport.write(job)
        try:
            return await self._reply
        finally:
            self._reply = None

    def data_received(self, data: bytes) -> None:
        buffer = self._buffer
        buffer += data
        if len(buffer) < HEADER or len(buffer) < HEADER + (size := int.from_bytes(buffer[:HEADER], "big")):
            return
        reply = bytes(buffer[HEADER : HEADER + size])
        del buffer[: HEADER + size]
        if self._reply is not None and not self._reply.done():
            self._reply.set_result(reply)

    def connection_lost(self, exc: Exception | None) -> None:
        """Note that it has ended, or is about to."""
        if not self.gone:
            self.gone = True
            self._kill_group()
            self._reap()
        if self._reply is not None and not self._reply.done():
            self._reply.set_exception(WorkerDied("it has ended"))

    def _reap(self) -> None:
        if self.process.poll() is None:
            self._loop.call_later(0.005, self._reap)
        elif not self._end.done():
            self._end.set_result(None)
            self._died(self)

    def look(self) -> None:
        """Return whether it has ended without a hang-up."""
        if self._transport is not None and not self.gone and self._is_dead():
            self._transport.abort()

    def _is_dead(self) -> bool:
        # Without reaping it, because its number must not be reused until its group was killed.
        if not hasattr(os, "waitid"):  # macOS before Python 3.13: only the socket tells
            return False
        try:
            return os.waitid(os.P_PID, self.process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None
        except ChildProcessError:
            return True

    def say_goodbye(self) -> None:
        """Let it end by itself."""
        if self._transport is not None and not self.gone and self._reply is None:
            self._transport.write_eof()
        else:
            self.kill()

    def retire(self) -> None:
        """End it after its last job. It is killed if its own threads keep it alive."""
        self.killed = True
        self.say_goodbye()
        self._loop.call_later(CLOSING, self.kill)

    def kill(self) -> None:
        """End it at once, with everything that it has started."""
        if self._started and not self.gone:
            self.killed = True
            self._kill_group()
            if self._transport is None:
                self.connection_lost(None)

    def _kill_group(self) -> None:
        if self.process.returncode is None:  # not reaped yet, so the number is still its own
            try:
                os.killpg(self.process.pid, signal.SIGKILL)
            except (ProcessLookupError, PermissionError):
                pass

    async def ended(self) -> None:
        """Wait until it has ended and was reaped."""
        await asyncio.shield(self._end)


async def _whatever_happens(wait: Awaitable[None]) -> None:
    """Wait to the end, although cancelled. The caller is cancelled already."""
    await outwait(asyncio.ensure_future(wait))


def _how(code: int | None) -> str:
    """Describe how a process ended."""
    if code is None or code >= 0:
        return f"ended with exit code {code}"
    try:
        return f"was ended by {signal.Signals(-code).name}"
    except ValueError:
        return f"was ended by signal {-code}"
