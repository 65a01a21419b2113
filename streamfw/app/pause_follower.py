"""Closes and opens the sources of a running app, as the stored pauses demand that `pause_watch` has read."""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from typing import Protocol

from streamfw.broker import Connection
from streamfw.brokerkit.trouble import Trouble
from streamfw.contracts.supervisor import DONE, Pause, supervisor_of
from streamfw.engine.assembly.built import Built, BuiltSubscriber
from streamfw.engine.runtime.pump import Pump
from streamfw.errors import BrokerError

from . import pausing
from .pause_watch import PauseWatch

logger = logging.getLogger("streamfw")


class _Run(Protocol):
    """The part of `AppRun` that a pause acts on."""

    connections: dict[str, Connection]
    pumps: list[Pump]
    resuming: asyncio.Lock
    started: bool

    @property
    def draining(self) -> bool: ...

    def connection(self, name: str) -> Connection: ...

    def close_sources(self, subscribers: list[BuiltSubscriber]) -> None: ...

    async def reopen(self, one: BuiltSubscriber) -> None: ...

    def failed(self, error: BaseException) -> None: ...


class PauseFollower:
    """Acts on each reading of its `watch`."""

    def __init__(self, built: Built, run: _Run) -> None:
        self._run = run
        self.watch = PauseWatch(built, run.connection, self._follow, self._is_idle)
        self._tasks = supervisor_of(run).child()
        self._finishing: dict[int, asyncio.Task[None]] = {}  # by the `id` of a subscriber

    async def close(self) -> None:
        """Stop following the pauses."""
        await self._tasks.close()

    def forget(self, one: BuiltSubscriber) -> None:
        """Stop following the pause of a subscriber that leaves."""
        self.watch.remove(one)
        if (finishing := self._finishing.pop(id(one), None)) is not None:
            finishing.cancel()

    def _is_idle(self, one: BuiltSubscriber) -> bool:
        return one.pump in self._run.pumps and not one.pump.in_flight

    def _follow(self, one: BuiltSubscriber) -> None:
        """Close or open the source of a subscriber, as the stored pause of its group demands."""
        if self._run.draining or self.watch.holds(one) == one.paused_everywhere:
            return
        if not one.paused_everywhere:
            one.paused_everywhere = True
            text = "%s: paused in all processes, until `streamfw resume %s`"
            logger.info(text, one.declaration.where, one.subscription.name)
            if one.pump in self._run.pumps:
                one.pump.pause()
                self._finishing[id(one)] = self._tasks.spawn("pausing", self._close_after_handlers(one))
            return
        if (finishing := self._finishing.pop(id(one), None)) is not None:
            finishing.cancel()
        if one.pump in self._run.pumps:  # a handler has run during the whole pause
            one.paused_everywhere = False
            one.pump.resume()
            logger.info("%s: resumed", one.declaration.where)
        elif one.paused_here or not self._run.started or one.broker not in self._run.connections:
            one.paused_everywhere = False  # `resume`, `_start` or `_join` opens it
        else:
            what = f"resuming {one.declaration.where} in group {one.subscription.group!r} at {one.broker!r}"
            trouble = Trouble(logger, f"{one.declaration.where}: resuming")
            self._tasks.repeat(what, partial(self._lift, one), retry=pausing.EVERY, trouble=trouble)

    async def _close_after_handlers(self, one: BuiltSubscriber) -> None:
        """Unlike the end of a process, the pause of a group has no deadline, so no handler is cancelled for it."""
        await one.pump.until_quiet()
        self._run.close_sources([one])

    async def _lift(self, one: BuiltSubscriber) -> Pause:
        """Open the source of a subscriber whose stored pause has ended. Wait for its broker, if that is away."""
        try:
            async with self._run.resuming:
                if not (one.paused_here or self.watch.holds(one) or one.pump in self._run.pumps):
                    await self._run.reopen(one)
                    logger.info("%s: resumed", one.declaration.where)
        except Exception as error:
            if isinstance(error, BrokerError) and error.transient:
                raise
            if not self._run.draining:
                (one.on_failure or self._run.failed)(error)  # it would have ended the start
        finally:
            one.paused_everywhere = self.watch.holds(one)  # so health does not take a failure for a pause
        return DONE
