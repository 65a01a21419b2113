"""The subscriptions of templates, which come and go while an app runs.

Theory of operation
    A subscription is an ordinary entry of `Built.subscribers`. It opens as a paused subscriber resumes, and leaves as a
    subscriber pauses. Both steps run in tasks of the app, so a caller that is cancelled leaves nothing half done.

    A failure ends only the subscription. Health shows it until a caller has got the error, or subscribes again.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Generator, Hashable, Mapping, Sequence
from contextvars import copy_context
from typing import Protocol, Self

from streamfw.contracts.supervisor import Supervisor
from streamfw.engine.assembly.built import Built, BuiltSubscriber
from streamfw.errors import NotRunning
from streamfw.errors.endings import ends_app
from streamfw.errors.tracebacks import summary_of
from streamfw.util.cancellation import ended

from .templates import Choice, choose, retire

logger = logging.getLogger("streamfw")


class _Run(Protocol):
    """The part of `AppRun` that a subscription acts on."""

    started: bool

    @property
    def draining(self) -> bool: ...

    def add(self, one: BuiltSubscriber) -> None: ...

    async def open_added(self, subscribers: list[BuiltSubscriber], patiently: bool) -> None: ...

    def close_sources(self, subscribers: list[BuiltSubscriber]) -> None: ...

    async def remove(self, one: BuiltSubscriber) -> None: ...

    def failed(self, error: BaseException) -> None: ...


class Subscriptions:
    """The subscriptions of one run, by `Choice.key`. `failures`: the errors that no caller has got yet, in words."""

    def __init__(self, built: Built, run: _Run) -> None:
        self.built = built
        self.run = run
        self.present: dict[Hashable, Subscribed] = {}
        self.failures: dict[Hashable, str] = {}
        self.tasks = Supervisor()
        self.context = copy_context()  # A drain must not inherit the transaction of a handler that has asked for it.
        self.counting = threading.Lock()  # A thread that reads the metrics must never see a counter fall.

    async def start(self, connected: Sequence[str], wait: float | None) -> None:
        """Open those that the lifespan has asked for. Wait for them, unless their broker is away. After `wait` seconds,
        they go on trying in the background, and health fails meanwhile."""
        awaited: dict[asyncio.Task[None], Choice] = {}
        for subscribed in self.present.values():
            if subscribed._ending is None:
                opening = subscribed._begin_opening(patiently=True)
                if all(one.broker in connected for one in subscribed._subscribers):
                    awaited[opening] = subscribed._choice
        if awaited:
            await asyncio.wait(awaited, timeout=wait)
        for opening, choice in awaited.items():
            if not opening.done():
                self.failures.setdefault(choice.key, f"{choice.where} has not opened yet")

    def begin_drain(self) -> None:
        """Let all of them leave."""
        for subscribed in self.present.values():
            subscribed._begin_ending()

    async def close(self) -> None:
        """Return when all of them have left."""
        self.begin_drain()
        await self.tasks.wait()


class Subscribed:
    """A subscription of a `Template`, from `App.subscribe`. Begin it with ``await``, or with ``async with``, which also
    closes it."""

    def __init__(self, owner: Subscriptions, handler: object, values: Mapping[str, object]) -> None:
        self._owner = owner
        self._choice: Choice = choose(owner.built, handler, values)
        self._subscribers: list[BuiltSubscriber] = []
        self._opening: asyncio.Task[None] | None = None
        self._ending: asyncio.Task[None] | None = None
        self._is_used = False
        self._has_ended = asyncio.Event()
        self._failure: BaseException | None = None

    def __await__(self) -> Generator[object, None, Self]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Self:
        if self._is_used:
            raise NotRunning(f"{self._choice.where} begins only once: call app.subscribe(..) again")
        self._is_used = True
        try:
            await self._register()
            if self._owner.run.started:
                await asyncio.wait([self._begin_opening(patiently=False)])
        except BaseException:
            self._begin_ending()
            raise
        if self._failure is not None:
            await self.wait()
        if self._owner.run.draining:
            raise NotRunning(f"{self._choice.where} has not begun, because the app stops")
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        try:
            await self.close()
        except Exception:
            if kind is None:  # The body's own error goes first, and the log has the subscription's.
                raise

    def __del__(self) -> None:
        if not getattr(self, "_is_used", True):
            logger.warning("%s has never begun: write `await app.subscribe(..)`, or `async with`", self._choice.where)

    async def close(self) -> None:
        """End the subscription in this process, from any task. Its group and its messages stay.

        Returns when its running handlers have finished, for which they have the app's `drain_timeout`. In one of these
        handlers, it returns at once. Raises the error that has ended the subscription earlier, if there is one.
        """
        self._is_used = True
        self._begin_ending()
        if not any(one.pump.control.in_handler() for one in self._subscribers):
            await self.wait()

    async def wait(self) -> None:
        """Return when the subscription was closed, or the app has stopped. Raises the error that has ended it."""
        if not self._is_used:
            raise NotRunning(f"{self._choice.where} has not begun: write `await app.subscribe(..)`")
        await self._has_ended.wait()
        if self._failure is not None:
            self._owner.failures.pop(self._choice.key, None)
            raise self._failure

    async def _register(self) -> None:
        owner = self._owner
        choice = self._choice
        while (earlier := owner.present.get(choice.key)) is not None:
            if earlier._ending is None:
                raise ValueError(f"{choice.where} is subscribed in this process already: close that subscription first")
            await earlier._has_ended.wait()
        if owner.run.draining or self._ending is not None:
            raise NotRunning(f"{choice.where} has not begun, because it was closed or the app stops")

        self._subscribers = choice.subscribers()
        owner.present[choice.key] = self
        owner.failures.pop(choice.key, None)
        for one in self._subscribers:
            one.on_failure = self._fail
            owner.run.add(one)

    def _begin_opening(self, patiently: bool) -> asyncio.Task[None]:
        self._opening = self._owner.tasks.call(f"subscribing {self._choice.where}", self._open(patiently))
        return self._opening

    async def _open(self, patiently: bool) -> None:
        try:
            await self._owner.run.open_added(self._subscribers, patiently)
        except Exception as error:
            if self._ending is None:
                self._fail(error)
        else:
            logger.info("%s: subscribed", self._choice.where)
        finally:
            if self._failure is None:
                self._owner.failures.pop(self._choice.key, None)

    def _fail(self, error: BaseException) -> None:
        if ends_app(error):  # Ctrl-C or `sys.exit` in a handler
            self._owner.run.failed(error)
        elif self._failure is None:
            self._failure = error
            text = f"{self._choice.where} has ended: {summary_of(error)}"
            self._owner.failures[self._choice.key] = text
            logger.error("%s", text)
            self._begin_ending()

    def _begin_ending(self) -> None:
        if self._ending is not None:
            return
        for one in self._subscribers:
            one.has_left = True
        self._owner.context.copy().run(self._owner.run.close_sources, self._subscribers)
        self._ending = self._owner.tasks.spawn(f"unsubscribing {self._choice.where}", self._end())

    async def _end(self) -> None:
        try:
            await ended([self._opening] if self._opening else [])
            for one in self._subscribers:
                await self._owner.run.remove(one)
                with self._owner.counting:
                    retire(self._owner.built, one)
        finally:
            if self._subscribers:
                del self._owner.present[self._choice.key]
                logger.info("%s: unsubscribed", self._choice.where)
            self._subscribers = []
            self._has_ended.set()
