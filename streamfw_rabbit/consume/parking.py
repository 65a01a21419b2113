"""Keeps the server's ``consumer_timeout`` from deliveries that must stay in this process.

Theory of operation
    With an order, messages wait here behind a slow or failing one of their key. They cannot be given back singly. If
    the server took them back, another process would begin keys that still run here. A quorum queue would also count a
    delivery for each message, until messages that never began became dead letters.

    Before 4.3, the timeout belongs to the channel, and covers the deliveries that have no acknowledgement. In an AMQP
    transaction, an acknowledgement reaches the queue only with the commit. So late deliveries are *parked*: they are
    acknowledged in a transaction that is never committed. For the queue they stay unsettled, and they return if the
    channel ends. Real acknowledgements are sent between a rollback and a commit, and then the rest is parked again.

    The server may check its timeout in the moment between the rollback and the parking. So all of it is one write, and
    such writes have a pause between them. A channel cannot leave transactions, so they begin with the first late
    delivery.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from streamfw.errors import BrokerError
from streamfw_rabbit.amqp.channel import Channel
from streamfw_rabbit.topology.server_versions import QUORUM_TIMEOUTS

from .acknowledgements import Frames

_PAUSE: Final = 0.05  # seconds between two commits while deliveries are parked
_ANSWER: Final = 2.0  # seconds for the server to answer


def can_park(server_version: tuple[int, ...]) -> bool:
    """Return whether parking stops the timeout of this server. From 4.3 on, the queue itself has the timeout."""
    return () < server_version < QUORUM_TIMEOUTS


class Parking:
    """Sends the acknowledgements of a channel that has had a late delivery."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._frames: Frames = []
        self._rejected: list[int] = []
        self._late = False
        self._due = False
        self._parked = 0  # the last tag that had arrived at the last look
        self._sending: asyncio.Task[None] | None = None

    def look(self, late: bool, last: int) -> None:
        """Park the deliveries while one of them is `late`. `last`: the last received tag."""
        changed = not self._late or last > self._parked
        self._late = late
        self._parked = last
        if late and changed:
            self.acknowledge([])

    def acknowledge(self, frames: Frames, rejected: Sequence[int] = ()) -> None:
        """Commit these acknowledgements and rejections soon."""
        self._rejected += rejected
        self._frames += frames
        self._due = True
        if self._sending is None or self._sending.done():
            self._sending = self._channel.tasks.spawn("parking deliveries", self._send())

    async def _send(self) -> None:
        with suppress(BrokerError):  # the source hears of a closed channel by itself
            while self._due:
                frames = self._frames
                self._frames = []
                self._due = False
                rejected = self._rejected
                self._rejected = []
                await self._channel.commit(frames, park=self._late, rejected=rejected)
                if self._late:
                    await asyncio.sleep(_PAUSE)

    async def rest(self) -> None:
        """Return when the acknowledgements are committed, or the server does not answer."""
        if self._sending is not None:
            await asyncio.wait({self._sending}, timeout=_ANSWER)

    def end(self) -> None:
        """Note that the channel has ended."""
        if self._sending is not None:
            self._sending.cancel()
