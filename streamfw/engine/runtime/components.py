"""The components of an app while it runs."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence

from streamfw.component import Component, RunningApp
from streamfw.contracts.supervisor import Supervisor, supervisor_of

logger = logging.getLogger("streamfw")
GRACE = 5.0  # seconds that cancelled work and `close` may take


class RunningComponents:
    """Starts and ends components. `failed` is called with the error of one that cannot go on."""

    def __init__(self, components: Sequence[Component], failed: Callable[[BaseException], None]) -> None:
        self._components = components
        self._failed = failed
        self._begun: list[Component] = []
        self._tasks: dict[asyncio.Task[None], Component] = {}
        self._runs = Supervisor()  # not that of the component, which may also run in another app

    async def begin(self, component: Component, app: RunningApp) -> None:
        """Begin one, or close what it has opened until its error."""
        component.stopping = False
        try:
            await component.begin(app)
        except BaseException:
            await self._close(component)
            raise
        self._begun.append(component)
        supervisor_of(component).on_failure(self._failed)

    def start(self) -> None:
        """Run those that have something to run."""
        for component in self._begun:
            if type(component).run is not Component.run:
                task = self._runs.call(component.describe(), component.run())
                self._tasks[task] = component
                task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self._failed(error)

    def is_running(self, component: Component) -> bool:
        """Return whether it was begun and not closed."""
        return component in self._begun

    async def drain(self, deadline: float) -> None:
        """Ask all to end, and cancel what runs at `deadline` (of the loop's clock)."""
        for component in self._begun:
            component.stopping = True
            component.stop()
        if not self._tasks:
            return
        left = deadline - asyncio.get_running_loop().time()
        _, late = await asyncio.wait(self._tasks, timeout=max(0.0, left))
        for task in late:
            logger.warning("%s did not end in time; it is cancelled", self._tasks[task].describe())
        await self._runs.cancel(GRACE)

    async def close(self) -> None:
        """Close them in reverse order."""
        while self._begun:
            await self._close(self._begun.pop())

    async def _close(self, component: Component) -> None:
        try:
            async with asyncio.timeout(GRACE):
                await component.close()
        except Exception as error:  # the others are closed all the same
            logger.error("closing %s: %r", component.describe(), error, exc_info=error)
        finally:
            await supervisor_of(component).cancel(GRACE)
