"""Reports stored messages for a former default broker, in an app whose default broker is now its store."""

from __future__ import annotations

import logging
from contextlib import suppress

from streamfw.administration import Administration
from streamfw.broker import Subscription
from streamfw.component import Component, RunningApp
from streamfw.errors import BrokerError

from .outbox import origin_of, queue_of
from .relay_registry import RelayStore
from .sharing import GROUP

__all__ = ["Leftovers"]


class Leftovers(Component):
    """Warns at the start. Such an app has no relay that would notice them."""

    name = "outbox"

    async def begin(self, app: RunningApp) -> None:
        """See `Component.begin`."""
        store, common = app.connection("default"), queue_of("default")
        with suppress(BrokerError):  # a role that may only publish cannot look
            relays, filled = await RelayStore.of(store).relays().look(common)
            for queue in [common, *filled] if relays and not any(one.alive for one in relays) else ():
                rows = await Administration.of(store).peek(Subscription(queue, GROUP), 1)
                for origin in filter(None, map(origin_of, rows)):
                    logging.getLogger("streamfw").warning("%s", origin.advice("Outbox"))
