"""The phase of a pump's life, which all parts of the pump read."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Literal, TypeAlias

from streamfw.broker import Connection, Source, Subscription
from streamfw.contracts.supervisor import Supervisor, supervisor_of

Phase: TypeAlias = Literal["starting", "live", "draining", "stopped"]


class Life:
    """Keeps the phase of a pump, its source, and its tasks for fetching and settling.

    `failed` is called once, with the error that ends the pump.
    """

    source: Source
    """The source of the deliveries. It exists after `open`."""

    def __init__(self, failed: Callable[[BaseException], None]) -> None:
        self.phase: Phase = "starting"
        self.error: BaseException | None = None
        # True once the drain has begun. `phase` cannot tell that, because a failure sets it to "stopped" before the
        # drain.
        self.stopping = False
        self.has_begun = False
        self.tasks = Supervisor()
        self._spawned: list[asyncio.Task[None]] = []
        self._failed = failed

    async def open(self, connection: Connection, subscription: Subscription) -> Source:
        """Open the source and return it. Raises `BrokerError`."""
        self.source = await connection.open(subscription)
        return self.source

    def begin(self) -> None:
        """Note that the pump runs."""
        self.phase = "live"
        self.has_begun = True
        supervisor_of(self.source).on_failure(self.fail)

    def spawn(self, name: str, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine in a task. If the coroutine raises an error, the pump fails."""
        task = self.tasks.call(name, coroutine)
        task.add_done_callback(self._task_ended)
        self._spawned.append(task)

    def _task_ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self.fail(error)

    def goes_down(self) -> bool:
        """Return whether the pump's own tasks are being cancelled, as when the event loop shuts down."""
        return any(task.cancelling() for task in self._spawned)

    def fail(self, error: BaseException) -> None:
        """End the pump because of an error."""
        if self.phase != "stopped":
            self.phase = "stopped"
            self.error = error
            self._failed(error)

    def begin_drain(self) -> None:
        """Note that the pump must fetch and retry nothing more."""
        self.stopping = True
        if self.phase == "live":
            self.phase = "draining"

    def end(self) -> None:
        """Note that the drain is over."""
        self.phase = "stopped"
