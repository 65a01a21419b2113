"""Reports stored messages for a former default broker, in an app whose default broker is now its store."""

from __future__ import annotations

from streamfw.broker import Health
from streamfw.brokerkit.signal import Signal
from streamfw.component import Component, RunningApp
from streamfw.contracts.store.relays import KnownRelay
from streamfw.errors import BrokerError

from .outbox import queue_of
from .sharing import Sharing

LOOK_EVERY = 15.0  # seconds


class Leftovers(Component):
    """Such an app has no relay that would notice them. The last relay of its former deployment may end at any time."""

    name = "outbox"

    def __init__(self, app: str) -> None:
        self._app = app
        self._stopped = Signal()
        self._sharing: Sharing | None = None

    async def begin(self, app: RunningApp) -> None:
        """See `Component.begin`."""
        self._sharing = Sharing(app.connection("default"), queue_of("default"), KnownRelay(self._app, "", alive=False))
        await self._look()

    async def run(self) -> None:
        """See `Component.run`."""
        while self._sharing is not None and not self.stopping:
            await self._stopped.wait_for(LOOK_EVERY)
            if not self.stopping:
                await self._look()

    async def _look(self) -> None:
        assert self._sharing is not None
        try:
            await self._sharing.adopt()
        except BrokerError as error:
            if not error.transient:  # a role that may only publish cannot look
                self._sharing = None

    def stop(self) -> None:
        """See `Component.stop`."""
        self._stopped.set()

    def health(self) -> Health:
        """Unhealthy while rows that may be of this app have no relay."""
        stranded = None if self._sharing is None else self._sharing.stranded
        return Health(stranded is None, stranded or "")
