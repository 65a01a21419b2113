"""A channel for publishing that is reopened when needed, with a bounded window of unconfirmed messages.

Theory of operation
    Unconfirmed messages fill a window, limited by number and bytes, because data written to a socket occupies our
    memory. If the window is full, publishers wait and are served in order (`_turn`). A publisher does not wait if the
    window has room and nobody is ahead of it.

    If a publisher gives up, its message leaves the window. So a queue without a quorum, which never confirms, does not
    block publishing to other queues.

    After the channel has ended, the next publish opens a new one. While the server blocks publishers, nothing is sent,
    so we know that those messages are not stored. For messages that were already in the socket, we cannot know.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final

from streamfw.errors import Blocked, BrokerClosed, BrokerError, PublishError, Unavailable
from streamfw_rabbit.amqp.channel import Channel, Properties, Receipts
from streamfw_rabbit.amqp.supervisor import ConnectionSupervisor
from streamfw_rabbit.errors import ChannelGone, Closed
from streamfw_rabbit.settings import Settings

_PACE: Final = 0.05  # seconds between two attempts to open a channel
_LOOK: Final = 0.25  # seconds between two checks for expired publishes
_FEW: Final = 1000  # finished groups that may stay in the list before it is cleaned up


class NotSent(Exception):
    """A message was certainly not sent. `kind` is the error to answer with."""

    def __init__(self, kind: type[PublishError], text: str) -> None:
        super().__init__(text)
        self.kind = kind


class ConfirmChannel:
    """See the top of this module. `opened` is awaited for each new channel before anything is published on it. `ended`
    is called with the reason when a channel has ended."""

    def __init__(
        self,
        supervisor: ConnectionSupervisor,
        settings: Settings,
        *,
        opened: Callable[[Channel], Awaitable[None]] | None = None,
        ended: Callable[[Closed], None] | None = None,
    ) -> None:
        self.channel: Channel | None = None
        self._supervisor = supervisor
        self._settings = settings
        self._opened = opened
        self._on_ended = ended
        self._turn = asyncio.Lock()
        self._change: asyncio.Future[None] | None = None
        self._watched: deque[tuple[float, Receipts]] = deque()
        self._watching: asyncio.TimerHandle | None = None
        self._closed = False

    def free(self, size: int) -> Channel | None:
        """Return the channel if a body of `size` bytes can be sent at once, without overtaking another publisher."""
        channel = self.channel
        if channel is None or self._turn.locked() or channel.blocked:
            return None
        under_way = channel.unconfirmed
        if under_way:  # the same as in `_has_room`
            settings = self._settings
            if under_way >= settings.window or channel.unconfirmed_bytes + size > settings.window_bytes:
                return None
        return channel

    def _has_room(self, channel: Channel, size: int) -> bool:
        """Return whether the window has room. An empty window accepts a message of any size, because it would otherwise
        wait for ever."""
        under_way = channel.unconfirmed
        if not under_way:
            return True
        settings = self._settings
        return under_way < settings.window and channel.unconfirmed_bytes + size <= settings.window_bytes

    async def send(
        self,
        exchange: str,
        key: str,
        properties: Properties,
        body: bytes,
        receipts: Receipts,
        place: int,
        *,
        mandatory: bool = True,
        until: float,
    ) -> None:
        """Publish when it is this caller's turn and there is room, until the deadline (loop time).

        Raises `NotSent` and `BrokerClosed`, and `ValueError` or `TypeError` if AMQP cannot encode the message.
        """
        async with self._turn:
            while True:
                channel = await self._until_free(len(body), until)
                try:
                    channel.publish(exchange, key, properties, body, receipts, place, mandatory=mandatory)
                except ChannelGone:
                    continue
                return

    async def _until_free(self, size: int, deadline: float) -> Channel:
        while True:
            if self._closed:
                raise BrokerClosed("the connection to RabbitMQ was closed")
            channel = self.channel
            blocked = self._supervisor.blocked_since
            if blocked is not None:
                await self._until_unblocked(blocked, deadline)
            elif channel is None or channel.closed is not None:
                await self._open(deadline)
            elif self._has_room(channel, size):
                return channel
            elif not await self._changed(deadline):
                raise NotSent(Unavailable, f"the server has not confirmed {channel.unconfirmed} messages before this")

    async def _until_unblocked(self, since: float, deadline: float) -> None:
        bound = since + self._settings.blocked_timeout
        if not await self._changed(min(bound, deadline)):
            took = asyncio.get_running_loop().time() - since
            raise NotSent(
                Blocked, f"the server takes no publishes, for {took:.1f} s now: {self._supervisor.describe()}"
            )

    async def _open(self, deadline: float) -> None:
        """Open a channel. Also returns if that failed but may work soon."""
        try:
            async with asyncio.timeout_at(deadline):
                channel = await self._supervisor.channel(confirms=True)
        except TimeoutError:
            raise NotSent(Unavailable, self._supervisor.describe()) from self._supervisor.last_error
        except BrokerClosed:
            raise
        except BrokerError as error:
            if not error.transient or asyncio.get_running_loop().time() + _PACE > deadline:
                raise NotSent(Unavailable, str(error)) from error
            await asyncio.sleep(_PACE)
            return
        channel.on_answers = self.wake
        channel.on_closed = lambda closed: self._ended(channel, closed)
        try:
            if self._opened is not None:
                await self._opened(channel)
        except BrokerError as error:
            await channel.close()
            if not error.transient:
                raise NotSent(Unavailable, str(error)) from error
            return
        if channel.closed is None:
            self.channel = channel

    def _ended(self, channel: Channel, closed: Closed) -> None:
        if self.channel is channel:
            self.channel = None
        if self._on_ended is not None:
            self._on_ended(closed)
        self.wake()

    # Waiting

    def wake(self) -> None:
        """Wake waiting publishers after a change."""
        change = self._change
        self._change = None
        if change is not None and not change.done():
            change.set_result(None)

    async def _changed(self, deadline: float) -> bool:
        """Wait for a change. Return False if there was none until `deadline`."""
        # Only one task waits at a time.
        change = asyncio.get_running_loop().create_future()
        self._change = change
        try:
            async with asyncio.timeout_at(deadline):
                await change
        except TimeoutError:
            return False
        finally:
            self._change = None
        return True

    def watch(self, receipts: Receipts, deadline: float) -> None:
        """Answer open receipts at `deadline`, or up to a quarter of a second later. Deadlines must not decrease."""
        self._watched.append((deadline, receipts))
        if self._watching is None:
            self._watching = asyncio.get_running_loop().call_later(_LOOK, self._look)

    @property
    def watched(self) -> int:
        """The number of watched groups, including some that are finished."""
        return len(self._watched)

    def _look(self) -> None:
        loop = asyncio.get_running_loop()
        now = loop.time()
        watched = self._watched
        while watched and (not watched[0][1].left or watched[0][0] <= now):
            _, receipts = watched.popleft()
            if receipts.left:
                self._give_up(receipts)
        channel = self.channel
        if channel is not None and not self._has_room(channel, 0) and channel.let_go():
            self.wake()
        if len(watched) > _FEW:
            # A group without an answer must not keep finished groups behind it in memory.
            watched = deque([one for one in watched if one[1].left])
            self._watched = watched
        self._watching = loop.call_later(_LOOK, self._look) if watched else None

    def _give_up(self, receipts: Receipts) -> None:
        blocked = self._supervisor.blocked_since is not None
        why = "the server takes no publishes" if blocked else f"no answer in {self._settings.publish_timeout:g} s"
        for place in range(len(receipts.answers)):
            receipts.answer(place, Closed("local", 0, why))

    # Closing

    def close(self) -> None:
        """Stop sending. The connection closes the channel."""
        self._closed = True
        if self._watching is not None:
            self._watching.cancel()
        self.wake()
