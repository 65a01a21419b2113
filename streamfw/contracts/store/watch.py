"""Watches the statements that a handler runs, for the owner of its transaction.

Each driver and ORM reports them here. Whether a transaction is open, or may commit, is left to the database. Only
savepoints and harmless commits are recognised by their text, because no driver tells of them.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextlib import contextmanager
from functools import partial
from typing import Final, NamedTuple, Protocol, TypeAlias

from streamfw.contracts.supervisor import DONE, Pause, Supervisor
from streamfw.errors import BrokerRefused

from .own_commits import without_commits, words_of

LOCK_WAIT: Final = 0.1
"""Seconds that a shared transaction waits for a lock. Shared ones deadlock easily, and a server needs longer to
notice."""
Step: TypeAlias = Callable[[], Awaitable[object] | object]
Probe: TypeAlias = Callable[[Callable[[], bool]], Coroutine[object, None, None]]


def ended_within(savepoint: str = "a savepoint") -> BrokerRefused:
    """Return the error for a handler that has ended the transaction of its message."""
    return BrokerRefused(
        "the transaction of the message has ended within its handler, and nothing of it is stored: it was rolled back "
        f"after an error, or the handler said commit or rollback itself; put what may fail inside {savepoint}"
    )


def outlived() -> BrokerRefused:
    """Return the error for a task that its handler has left behind."""
    return BrokerRefused(
        "a task uses the transaction of a handler that has ended: await every task before the handler returns or "
        "fails, for example with asyncio.TaskGroup instead of gather"
    )


class Savepoint(NamedTuple):
    """A savepoint, with the numbers of steps and uses before it."""

    name: str
    steps: int
    uses: int
    began: float


class StatementWatch:
    """The statements of one transaction.

    - `is_open`: asks the driver. `steps`: see `Steps.waiting`.
    - `uses`, `running`: how many statements and publishes have begun, and how many statements are under way.
    - `waited`: something was undone after `LOCK_WAIT`, so a handler may have caught the error of a lock.
    - `cancelled`: a statement was cancelled. `error`: that of the last statement that has failed.
    - `on_own_commit`: set by the runtime; see `cleaned`.
    - `driver_wait`: like `current_wait`, as the driver knows it. It includes the statements that are not reported here,
      such as those that a handler sends past its ORM.
    """

    _is_over = False
    uses = 0
    running = 0
    waited = False
    cancelled = False
    error: Exception | None = None
    on_own_commit: Callable[[], None] | None = None
    driver_wait: Callable[[], object] | None = None
    _stop_following: Callable[[], object] | None = None

    def __init__(self, is_open: Callable[[], bool] = lambda: True) -> None:
        self.is_open = is_open
        self.steps: list[tuple[Step | None, Step | None]] = []
        self.savepoints: list[Savepoint] = []
        self.undone: list[range] = []  # of `uses`

    def use(self) -> None:
        """Raise `BrokerRefused` if the transaction has ended, because a statement would then commit by itself."""
        self.uses += 1
        self.refuse_if_over()
        if not self.is_open():
            raise ended_within()

    def end(self) -> None:
        """Note that the handler has ended. Its connection may soon serve another message."""
        self._is_over = True
        if self._stop_following is not None:
            self._stop_following()
            self._stop_following = None

    def current_wait(self) -> object:
        """Return a value that stays the same while one statement waits for the server. None if no statement waits."""
        if self.running:
            return self.uses
        return None if self.driver_wait is None else self.driver_wait()

    def follow_driver(self, driver: object, method: str, blocking: bool) -> None:
        """Set `driver_wait` for a connection that waits for its server in `method`. Wraps that method until `end`."""
        wait = getattr(driver, method)
        call: object = None

        def wait_in_thread(*args: object, **kwargs: object) -> object:
            nonlocal call
            call = object()
            try:
                return wait(*args, **kwargs)
            finally:
                call = None

        async def wait_in_task(*args: object, **kwargs: object) -> object:
            nonlocal call
            call = object()
            try:
                return await wait(*args, **kwargs)
            finally:
                call = None

        vars(driver)[method] = wait_in_thread if blocking else wait_in_task
        self._stop_following = partial(vars(driver).pop, method, None)
        self.driver_wait = lambda: call

    def refuse_if_over(self) -> None:
        """Raise `BrokerRefused` after `end`."""
        if self._is_over:
            raise outlived()

    def ungrouped(self, error: BaseException) -> BaseException:
        """Return the error of a handler, or that of its statement if a task group has wrapped it."""
        if isinstance(error, ExceptionGroup) and self.error is not None:
            return self.error
        return error

    def cleaned(self, sql: str, scripts: bool = False) -> str:
        """Return the handler's SQL without its own begin and commit; see `without_commits`."""
        if self.on_own_commit is None or (kept := without_commits(sql, scripts)) is sql:
            return sql
        self.on_own_commit()
        return kept

    def has_savepoint(self, name: str) -> bool:
        """Return whether it was neither released nor undone by an earlier one."""
        return any(savepoint.name == name for savepoint in self.savepoints)

    def point(self) -> Callable[[], bool]:
        """Return a function that tells whether this moment still stands, or a rollback to a savepoint has undone it."""
        use = self.uses
        self.uses += 1
        return partial(self.stands, use)

    def stands(self, use: int) -> bool:
        """Return False if a rollback to a savepoint has undone the use with this number."""
        return not any(use in undone for undone in self.undone)

    @contextmanager
    def statement(self, sql: str = "") -> Generator[None, None, None]:
        """Watch a statement or script. `sql` may be left out if it has values."""
        self.use()
        began = time.monotonic()
        self.running += 1
        try:
            yield
        except BaseException as error:
            if isinstance(error, Exception):  # a task group cancels the other statements
                self.error = error
            self.cancelled |= isinstance(error, asyncio.CancelledError)
            self.waited |= time.monotonic() - began >= LOCK_WAIT
            raise
        finally:
            self.running -= 1
        if sql:
            self.note(sql)

    def note(self, script: str) -> None:
        """Follow the savepoints of statements that have succeeded."""
        script = script.lower()
        may_leave = self.savepoints and ("release" in script or "rollback" in script)
        if "savepoint" not in script and not may_leave:
            return
        for words in words_of(script):
            name = words[-1].strip('"`')
            if words[0] == "savepoint":
                self.savepoints.append(Savepoint(name, len(self.steps), self.uses, time.monotonic()))
            elif words[0] in ("release", "rollback"):
                self._leave(name, undone=words[0] == "rollback")

    def _leave(self, name: str, undone: bool) -> None:
        for place, (known, steps, uses, began) in reversed(list(enumerate(self.savepoints))):
            if known == name:
                del self.savepoints[place + undone :]  # a savepoint outlasts a rollback to it
                if undone:
                    self.undone.append(range(uses, self.uses))
                    self.steps[steps:] = [(otherwise, otherwise) for _, otherwise in self.steps[steps:]]
                    self.waited |= time.monotonic() - began >= LOCK_WAIT
                return


class _Watched(Protocol):
    def current_wait(self) -> object: ...


class SilenceCheck:
    """Finds statements that run for `timeout` seconds, and calls their probe.

    Only the server can tell a long statement from a silent connection, so a probe asks it on another connection. Its
    argument says whether the same statement is still under way.
    """

    def __init__(self, timeout: float, owner: Supervisor) -> None:
        self._timeout = timeout
        self._probes: dict[_Watched, Probe] = {}
        self._seen: dict[_Watched, object] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._tasks = owner.child()
        self._running: set[object] = set()

    def add(self, watch: _Watched, probe: Probe) -> None:
        """Check a transaction or session until `remove`."""
        self._probes[watch] = probe
        if self._timer is None:
            self._tick()

    def remove(self, watch: _Watched) -> None:
        """May be called again."""
        self._probes.pop(watch, None)

    def _tick(self) -> None:
        before = self._seen
        self._seen = {watch: watch.current_wait() for watch in self._probes}
        for watch, wait in self._seen.items() & before.items():
            if wait is not None:
                self._probe(watch, wait)
        self._timer = asyncio.get_running_loop().call_later(self._timeout, self._tick) if self._probes else None

    def _probe(self, watch: _Watched, wait: object) -> None:
        probe = self._probes[watch]

        def still_waits() -> bool:
            return watch.current_wait() == wait

        async def probe_if_waiting() -> None:
            if still_waits():
                await probe(still_waits)

        self.start(watch, probe_if_waiting)

    def start(self, key: object, work: Callable[[], Awaitable[object]]) -> None:
        """Try work in the background until it succeeds or is refused, unless that of `key` still runs."""

        async def step() -> Pause:
            try:
                await work()
            except BrokerRefused as error:
                if error.transient:
                    raise
            return DONE

        if key not in self._running:
            self._running.add(key)
            task = self._tasks.child().repeat("checking a silent connection", step, retry=self._timeout)
            task.add_done_callback(lambda _: self._running.remove(key))

    async def close(self) -> None:
        """Stop all checks."""
        self._probes.clear()
        await self._tasks.close()
