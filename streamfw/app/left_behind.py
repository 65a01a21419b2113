"""Warns after the start of an app about messages that it has left behind; see `streamfw.observe.left_behind`."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from functools import partial
from typing import Final

from streamfw.broker import Connection
from streamfw.contracts.administration import Administration
from streamfw.contracts.supervisor import DONE, Pause, Supervisor
from streamfw.engine.assembly.built import Built
from streamfw.errors import StreamError
from streamfw.observe.depths import Place, read_left_behind
from streamfw.observe.diagnosis import UNREAD, of_group
from streamfw.observe.findings import finding_of
from streamfw.observe.left_behind import TAKEN_WITHIN, names_at_risk
from streamfw.util.printable import one_line

logger = logging.getLogger("streamfw")
PAUSES: Final = (0.0, TAKEN_WITHIN + 1, 60.0, UNREAD + 60)
"""Seconds before each look. In a deploy, the processes with the old name stop after the new ones have started."""
_LONGEST: Final = 60.0  # seconds for one look


class LeftBehindSearch:
    """Reads each broker's queues once, and again only while other groups subscribe to the app's names."""

    def __init__(self, built: Built, connections: Mapping[str, Connection], tasks: Supervisor) -> None:
        self._built = built
        self._connections = connections
        self._tasks = tasks

    def start(self, broker: str) -> None:
        """Begin to look at a connected broker, in the background."""
        built = self._built
        own = [one.subscription for one in built.fixed() if one.broker == broker and not one.internal]
        left_out = [one.subscription for one in built.left_out if one.broker == broker]
        if names_at_risk(built.brokers[broker], own) and built.brokers[broker].offers(Administration):
            place = Place(built.brokers[broker], own, broker, left_out=left_out)
            self._tasks.repeat(f"looking for groups left behind at {broker!r}", partial(self._search, place))

    async def _search(self, place: Place) -> Pause:
        named: set[tuple[str, str]] = set()
        for pause in PAUSES:
            await asyncio.sleep(pause)
            try:
                async with asyncio.timeout(_LONGEST):
                    others = await read_left_behind(self._connections[place.broker_name], place)
            except (StreamError, OSError) as error:  # the app may lack a right, and health reports an outage
                logger.debug("broker %r: the other groups cannot be read: %r", place.broker_name, error)
                continue
            except Exception:  # the search only informs, so health must not depend on it
                logger.exception("broker %r: the search for groups that are left behind failed", place.broker_name)
                continue
            for queue in others:
                if queue.left_behind_by and (queue.name, queue.group) not in named:
                    named.add((queue.name, queue.group))
                    finding = finding_of(queue, of_group(queue, left_behind=True))
                    assert finding is not None
                    logger.warning("broker %r: %s", place.broker_name, one_line(f"{finding.title}. {finding.reason}"))
            if named.issuperset((one.name, one.group) for one in others):
                break
        return DONE
