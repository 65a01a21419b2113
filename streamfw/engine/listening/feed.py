"""Reads one broadcast for all listeners of an app.

Theory of operation
    A feed acknowledges messages before it hands them on, so none arrives twice. After any sign of a loss, it replaces
    its source. It reports the gap only when the new source is open, because a listener that reloaded its state earlier
    would miss further changes.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from typing import Final

from streamfw.broker import Delivery, Health, Settlement, Source
from streamfw.brokerkit.backoff import backoff
from streamfw.contracts.supervisor import DONE, Pause, Supervisor, rest
from streamfw.engine.runtime.health.owners import owner_health
from streamfw.errors import BrokerError, BrokerUnavailable, NotRunning
from streamfw.outcome import ACK
from streamfw.util.quantities import counted

from .buffer import Buffer

logger = logging.getLogger("streamfw")
_FETCH: Final = 100  # messages; listeners get a turn after each fetch
_FETCH_BYTES: Final = 8 * 1024 * 1024
_QUIET: Final = 60.0  # seconds between two warnings about lost messages
_CLOSING: Final = 5.0  # seconds


class Feed:
    """The one reader of the broadcast `name`. Each call of `opened` gives it a new source."""

    def __init__(self, name: str, opened: Callable[[], AbstractAsyncContextManager[Source]], tasks: Supervisor) -> None:
        self.name = name
        self.refusal: BaseException | None = None
        """Why the first source could not be opened. The feed has ended then."""
        self.dropped = 0
        """The messages that full buffers have lost, counted once per listener."""
        self._logged = 0  # how many of them
        self._opened = opened
        self._tasks = tasks
        self._buffers: dict[str | None, set[Buffer]] = {}
        self._source: Source | None = None
        self._outage: BrokerError | None = None
        self._failures = 0
        self._begun = asyncio.Event()
        self._closed = asyncio.Event()
        tasks.spawn(f"listening to {name!r}", self._run())

    async def add(self, buffer: Buffer) -> None:
        """Fill `buffer` from now on. Raises `BrokerError` or `NotRunning`."""
        await self._begun.wait()
        if self._closed.is_set():
            raise NotRunning(f"the app is ending, so nobody can listen to {self.name!r}")
        if self.refusal is not None:
            raise self.refusal
        self._buffers.setdefault(buffer.key, set()).add(buffer)

    def remove(self, buffer: Buffer) -> None:
        """End `buffer`. Calling it again does nothing."""
        buffer.end()
        of_key = self._buffers.get(buffer.key, set())
        of_key.discard(buffer)
        if not of_key:
            self._buffers.pop(buffer.key, None)

    def health(self) -> Health:
        """Return whether messages can arrive. Thread-safe."""
        source = self._source
        outage = self._outage
        if outage is not None:
            return Health.of_error(outage, f"listening to {self.name!r}: {outage}")
        return Health(True) if source is None else owner_health(source, source.health)

    async def _run(self) -> None:
        try:
            while not self._closed.is_set():
                await self._use_new_source()
                await rest(backoff(self._failures), self._closed)
                self._failures += 1
        except Exception as error:
            if self._begun.is_set():
                self._end_listeners()
                raise
            self.refusal = error
            self._begun.set()

    async def _use_new_source(self) -> None:
        async with AsyncExitStack() as stack:  # an outage is noted first, because it makes closing slow
            try:
                await self._read(await stack.enter_async_context(self._opened()))
            except BrokerError as error:
                if not self._begun.is_set():
                    raise
                self._note_outage(error)
            finally:
                self._source = None

    def _note_outage(self, error: BrokerError) -> None:
        if self._closed.is_set():
            return
        if self._outage is None:
            logger.warning("listening to %r is interrupted: %s", self.name, error)
        self._outage = error
        if not error.transient:
            raise error

    async def _read(self, source: Source) -> None:
        def forgot(error: BrokerError) -> None:
            if source is self._source and error.transient:
                self._note_outage(error)
                self._tasks.spawn(f"replacing the source of {self.name!r}", source.stop())

        source.forgot = forgot
        self._source = source
        self._begun.set()
        if self._outage is not None:
            logger.info("listening to %r works again", self.name)
            for buffer in self._all_buffers():
                buffer.restart(f"listening was interrupted: {self._outage}")
            self._outage = None

        while not self._closed.is_set():
            deliveries = await source.fetch(_FETCH, _FETCH_BYTES)
            if not deliveries:
                raise self._outage or BrokerUnavailable("its source was stopped")
            if errors := await source.settle([Settlement(delivery, ACK) for delivery in deliveries]):
                raise BrokerUnavailable(str(errors[0]))
            self._failures = 0
            self._hand_on(deliveries)
            await asyncio.sleep(0)

    def _hand_on(self, deliveries: Sequence[Delivery]) -> None:
        for delivery in deliveries:
            size = len(delivery.body) if isinstance(delivery.body, bytes) else 0
            for key in {None, delivery.key}:
                for buffer in self._buffers.get(key, ()):
                    self.dropped += buffer.put(delivery, size)
        if self.dropped > self._logged:
            self._tasks.repeat("logging lost broadcasts", self._log_losses)

    async def _log_losses(self) -> Pause:
        """Log at once, and then the further losses once per minute, and at the end."""
        if self.dropped == self._logged:
            return DONE
        text = "slow listeners of %r have lost %s, because their buffer was full"
        logger.warning(text, self.name, counted(self.dropped - self._logged, "message"))
        self._logged = self.dropped
        await rest(_QUIET, self._closed)
        return None

    def _all_buffers(self) -> list[Buffer]:
        return [buffer for of_key in self._buffers.values() for buffer in of_key]

    def _end_listeners(self) -> None:
        self._closed.set()
        self._begun.set()
        for buffer in self._all_buffers():
            self.remove(buffer)

    async def close(self) -> None:
        """End all listeners, and close the source."""
        self._end_listeners()
        if self._source is not None:
            self._tasks.call(f"stopping the source of {self.name!r}", self._source.stop())
        await self._tasks.wait(_CLOSING)
        await self._tasks.close(_CLOSING)
