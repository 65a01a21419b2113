"""One consumer on one channel, and its prefetch.

Theory of operation
    RabbitMQ pushes messages up to the prefetch, no matter how large they are and who could handle them sooner. Messages
    that wait in this process are not available to others. Their ``consumer_timeout`` also runs. After it, the server
    takes them back and counts a delivery, even if no handler has begun.

    So the prefetch begins with what the workers can start at once, and grows only with the number of *settled*
    messages: by a factor of eight per step, up to one second of work at the measured pace, and never to more than a
    quarter of the server's timeout. A fast handler has a prefetch of a thousand after three steps. The prefetch also
    never exceeds the subscription's byte limit, estimated from the average body.

    If the pace drops, messages go back when another process could begin them (see `congestion`), or when they have
    waited for almost half of the server's timeout. The consumer pauses until the workers have room, and then begins
    again with a small prefetch. Messages that wait for a retry or a limit have places beyond the prefetch.

    AMQP applies a new prefetch only to consumers that start later. (There is also a prefetch for the whole channel, but
    not for quorum queues.) So the consumer is cancelled and another one starts on the same channel. Deliveries stay
    valid. Two mistakes would change the order of messages:

    - With both consumers at the same time, the queue would serve them in turn.
    - If a consumer is cancelled while deliveries are under way, a quorum queue takes them back and delivers them in
      another order (seen on 3.10.8). None are under way when the whole prefetch is out. So acknowledgements are held
      back until that is the case, and until the next consumer has started. If it never happens because the queue is
      empty, nothing changes.

    For the same reason the prefetch is fixed where the queue would do something else in between: serve the next
    consumer in an order, or delete itself after its last consumer. Such a prefetch never shrinks, because a quorum
    queue would mix up the returned messages. It can grow on a new channel (see `congestion`), and its messages are kept
    from the server's timeout (see `consumer_timeout`).

    A consumer's prefetch counts only its own deliveries. So to reduce the total, the next consumer starts when enough
    of the earlier deliveries are settled.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final

from streamfw.broker import Subscription
from streamfw.errors import BrokerError
from streamfw_rabbit.amqp.channel import Channel, FieldValue
from streamfw_rabbit.amqp.supervisor import ConnectionSupervisor
from streamfw_rabbit.errors import Closed, NotFound
from streamfw_rabbit.topology.declarations import Plan
from streamfw_rabbit.topology.server_versions import KEEPS_DISPLACED

from .consumer_timeout import LIFTED_TIMEOUT

log = logging.getLogger("streamfw.rabbit")

_INTERNAL_ERROR: Final = 541
_FIXED: Final = 100  # the prefetch where it cannot be changed later
_ASSUMED: Final = 128 * 1024  # assumed size of a body until some have arrived, in bytes
_TOO_MUCH: Final = 3.0  # times max_bytes; a fixed prefetch is worth a warning
_GROWTH: Final = 8
_SAMPLE: Final = 8  # settled messages needed to measure the pace
_AHEAD: Final = 1.0  # seconds of work that may wait in this process
_MOST: Final = 65535  # AMQP's prefetch has 16 bits
_TOP_PRIORITY: Final = 2**31 - 1
_WEIGHT: Final = 0.1  # weight of the newest body in the average
_PATIENCE: Final = 0.1  # seconds to wait until the whole prefetch is out
_REST: Final = 1.0  # seconds until the next attempt
_ANSWER: Final = 2.0  # seconds for the server to answer


def may_be_ours(closed: Closed) -> bool:
    """Return whether the server may have closed the connection because of this queue. A quorum queue that has lost its
    data can be declared, but consuming from it closes the connection with all its consumers (seen on 3.10.8, after a
    server was killed just after the declaration)."""
    return closed.kind == "connection" and closed.code == _INTERNAL_ERROR


async def try_on_own_connection(supervisor: ConnectionSupervisor, plan: Plan) -> None:
    """Check on a separate connection whether the queue can be consumed from. Raises a `BrokerError` if not."""
    try:
        async with supervisor.on_own_connection(
            f"{plan.where}: trying queue {plan.queue!r}, over which a connection ended"
        ) as channel:
            await channel.basic_qos(prefetch_count=1)
            await channel.basic_consume(plan.queue, _given_back)
    except NotFound:
        pass  # it is declared afterwards


async def _given_back(message: object) -> None:
    """Do nothing, because its deliveries return to the queue when the connection closes."""


class Window:
    """The prefetch of a subscription: its current value and the best one. It is kept when the channel is replaced.
    `timeout`: seconds after which the server takes back unsettled messages."""

    def __init__(self, plan: Plan, subscription: Subscription, timeout: float) -> None:
        source = plan.source
        alone = subscription.ordered_by is not None or source.single_active or source.exclusive_consumer
        self.changes = source.lasting and not alone
        """Whether a consumer may make way for the next one."""
        self.fixed = source.prefetch is not None or not self.changes
        self.renews = alone and source.lasting and not source.exclusive_consumer and source.prefetch is None
        """Whether another channel may be begun for a larger prefetch."""
        self.minds_bytes = self.renews
        """Whether `warn_of_bytes` must be called after messages have arrived."""
        self.most = min(source.prefetch or subscription.prefetch, _MOST)
        at_once = subscription.workers * (subscription.batch or 1)
        self._least = min(self.most, at_once)
        self.size = self.most
        if source.prefetch is None:
            # Messages of one busy key may fill the prefetch and keep workers from other keys. So it is large.
            fixed = max(_FIXED, subscription.max_bytes // _ASSUMED) if self.renews else _FIXED
            self.size = min(self.most, max(1 if self.changes else fixed, at_once))
        self._first = self.size
        self._ahead = min(_AHEAD, timeout / 4)
        self._max_bytes = subscription.max_bytes
        self._average = 0.0
        self._pace = 0.0  # messages settled per second
        # Start of the current measurement.
        self._settled = 0
        self._since = 0.0
        self._rests_until = float("-inf")
        self.waiting = 0
        """How many messages wait in the process for a retry or a limit."""
        self.agreed = 0
        """The larger prefetch that all consumers of an ordered queue use; see `congestion`."""

    def saw(self, size: int) -> None:
        """Note the size of a received body, in bytes."""
        self._average += (size - self._average) * (_WEIGHT if self._average else 1.0)

    @property
    def fitting(self) -> int:
        """Return how many bodies fit into the byte limit. At least two, so that one can be fetched while another is
        handled."""
        return max(2, int(self._max_bytes / self._average)) if self._average else _MOST

    def begin(self) -> None:
        """Note that a new channel begins."""
        self.size = max(self.size, self.agreed)

    def warn_of_bytes(self, where: str) -> None:
        """Warn if the bytes of the whole prefetch would far exceed the limit. The warning ends `minds_bytes`."""
        excess = self.size * self._average / self._max_bytes
        if excess < _TOO_MUCH:
            return
        self.minds_bytes = False
        log.warning(
            "%s: bodies are so large that its prefetch of %d can hold %.0f times max_bytes; this prefetch cannot "
            "shrink, so set prefetch=%d if memory is short",
            where,
            self.size,
            excess,
            self.fitting,
        )

    def wanted(self, empty: bool, settled: int, now: float) -> int:
        """Return the best prefetch. `empty`: no messages wait in this process. `settled`: number of settled messages on
        this channel. `now`: seconds of any clock."""
        self._measure(settled, now)
        if self.fixed or now < self._rests_until:
            return self.size
        limit = min(self.most + self.waiting, self.fitting, _MOST)
        if self.size > limit + limit // 2:
            return limit
        enough = min(limit, self.size * _GROWTH, int(self._pace * self._ahead))
        worth = enough >= 2 * self.size or enough == limit
        return max(self.size, enough) if empty and worth else self.size

    def beside(self, waiting: int) -> int:
        """Return a prefetch that leaves room for the workers beside so many waiting messages."""
        self.waiting = waiting
        if self.fixed or waiting + self._least <= self.size:
            return self.size
        return max(self.size, min(self.most + waiting, self.fitting, _MOST, 2 * waiting + self._least))

    def wider(self, ready: int, held: int) -> int:
        """Return the prefetch for the next channel, if a waiting key fills this one and `ready` messages are behind it.
        `held`: how many messages may wait."""
        return min(max(4 * self.size, 2 * (self.size + ready)), held + self._first, self.fitting, _MOST)

    def _measure(self, settled: int, now: float) -> None:
        count = settled - self._settled
        if count < 0 or not self._since:  # a new channel
            self._settled = settled
            self._since = now
        elif count >= max(self.size, _SAMPLE):
            self._pace = count / max(now - self._since, 1e-6)
            self._settled = settled
            self._since = now

    def rest(self, now: float) -> None:
        """Note that the prefetch could not be changed now."""
        self._rests_until = now + _REST

    def shrink(self) -> None:
        """Note that messages have waited for too long. If the prefetch can be changed, it drops to the minimum and
        grows again with the pace."""
        if self.changes:
            self.fixed = False
            self.size = self._least
            self._pace = 0.0
            self._since = 0.0


class Consumer:
    """The consumer of a queue on a channel.

    - `holding`: nothing may be acknowledged now. `go_on` is called when that is over.
    - `paused`: call `resume` after each acknowledgement. `occupied`: it stays paused, because no worker is free.
    - `last`: returns the last received tag. `untold`: returns how many tags between two are not acknowledged.
    - `lifts_timeout`: it asks the queue never to take its messages back.
    """

    def __init__(
        self,
        channel: Channel,
        plan: Plan,
        window: Window,
        server_version: tuple[int, ...],
        *,
        last: Callable[[], int],
        untold: Callable[[int, int], int],
        go_on: Callable[[], None],
        lifts_timeout: bool,
    ) -> None:
        self._channel = channel
        self._plan = plan
        self._window = window
        self._last = last
        self._untold = untold
        self._go_on = go_on
        self._version = server_version
        self._lifts_timeout = lifts_timeout
        self._tag = ""
        self._before = 0  # the last tag of an earlier consumer
        self._prefetch = window.size
        self._resizing: asyncio.Task[None] | None = None
        self._ended = False
        self.holding = False
        self.paused = False
        self.occupied = False

    async def begin(self, prefetch: int | None = None) -> None:
        """Start the consumer. Returns after the server's ConsumeOk. `prefetch`: instead of the window's. Raises a
        `BrokerError`."""
        source = self._plan.source
        tag = f"{self._plan.queue[:100]}-{secrets.token_hex(4)}"
        arguments: dict[str, FieldValue] = {"x-priority": source.consumer_priority} if source.consumer_priority else {}
        if source.type == "classic" and self._plan.declare == "declare" and () < self._version < (4, 0):
            arguments["x-cancel-on-ha-failover"] = True  # like `forbid_restart`; other queues refuse this
        if self._lifts_timeout:
            arguments |= LIFTED_TIMEOUT
        self._prefetch = prefetch or self._window.size
        await self._channel.qos(self._prefetch)
        self._before = self._last()
        await self._channel.consume(self._plan.queue, tag, arguments=arguments, exclusive=source.exclusive_consumer)
        self._tag = tag
        await self._forbid_restart()

    async def _forbid_restart(self) -> None:
        if self._plan.source.type == "quorum":
            await self._channel.forbid_restart()

    @property
    def busy(self) -> bool:
        """Whether the consumer is being changed or is ending."""
        return self._resizing is not None or self._ended

    def look(self, empty: bool, settled: int) -> None:
        """Change the prefetch if that is useful; see `Window.wanted`."""
        if self.busy or self.paused:
            return
        window = self._window
        wanted = window.wanted(empty, settled, asyncio.get_running_loop().time())
        if wanted != window.size or self._leaves_room(wanted):
            self._start(self._resize(wanted))

    def make_room(self, waiting: int) -> None:
        """Raise the prefetch if it is used up, and keeps messages from free workers."""
        wanted = self._window.beside(waiting)
        if self.busy:
            return
        if self.paused:
            self._window.size = wanted
            self.resume()
        elif (wanted > self._window.size or self._leaves_room(wanted)) and self.is_full():
            self._start(self._resize(wanted))

    def _leaves_room(self, wanted: int) -> bool:
        """Return whether this consumer began beside older deliveries, whose places have become free since."""
        return self._prefetch < wanted and self._prefetch < wanted - self._older()

    def is_full(self) -> bool:
        """Return whether the whole prefetch is out."""
        return self._untold(self._before + 1, self._last()) >= self._prefetch

    def shrink(self, then: Callable[[], Awaitable[None]]) -> None:
        """Stop deliveries, call `then`, and start again with the smallest prefetch when there is room. Not allowed
        while `busy`."""
        self._start(self._shrink(then))

    def resume(self) -> None:
        """Check whether to start again, after an acknowledgement."""
        if self.paused and not self.busy and not self.occupied and (room := self._room()) > 0:
            self.paused = False
            self._start(self.begin(room))

    def _room(self) -> int:
        return self._window.size - self._untold(1, self._last())

    def _older(self) -> int:
        """Return how many unsettled deliveries belong to earlier consumers."""
        last = self._last()
        return self._untold(1, last) - self._untold(self._before + 1, last)

    def _start(self, change: Coroutine[Any, Any, None]) -> None:
        self._resizing = self._channel.tasks.spawn("changing the prefetch", self._changed(change))

    async def _changed(self, change: Coroutine[Any, Any, None]) -> None:
        try:
            await change
        except BrokerError as error:  # the channel was closed; the next one uses the new prefetch
            log.debug("%s: changing the prefetch: %s", self._plan.where, error)
        self._resizing = None
        self.holding = False
        self._go_on()
        self.resume()

    async def _resize(self, wanted: int) -> None:
        self.holding = True
        if not await self._all_out():
            self._window.rest(asyncio.get_running_loop().time())
            return
        grows = wanted > self._window.size
        self._window.size = wanted
        await self._end()
        if grows:
            await self.begin()
        else:
            self.paused = True

    async def _shrink(self, then: Callable[[], Awaitable[None]]) -> None:
        self.holding = True
        await self._all_out()  # this may change the order, but the waiting messages are more important
        if self._ended:
            return
        self._window.shrink()
        await self._end()
        self.holding = False
        self.paused = True
        await then()

    async def _end(self) -> None:
        tag = self._tag
        self._tag = ""
        if tag:
            await self._channel.cancel(tag)

    async def _all_out(self) -> bool:
        end = asyncio.get_running_loop().time() + _PATIENCE
        while self._tag and not self.is_full():
            if self._ended or self._channel.closed is not None or asyncio.get_running_loop().time() > end:
                return False
            await asyncio.sleep(0.001)  # do not report each delivery
        return True

    async def cancel(self) -> None:
        """Stop the consumer. Returns when no more deliveries will come. Raises a `BrokerError`."""
        self._ended = True
        await self.rest()
        await self._end()

    @property
    def may_stay_behind(self) -> bool:
        """Whether the queue may keep this consumer after its channel has ended; see `KEEPS_DISPLACED`. A queue that
        others have declared is left out, because it may serve several consumers in turn."""
        is_single_active = self._plan.is_single_active_quorum and self._plan.declare == "declare"
        return bool(self._tag) and is_single_active and self._version >= KEEPS_DISPLACED

    async def displace(self) -> None:
        """Start a second consumer on the channel, which becomes active when this one has no messages. Returns when the
        deliveries under way have arrived. Raises a `BrokerError`."""
        await self._channel.consume(self._plan.queue, f"{self._tag}-last", arguments={"x-priority": _TOP_PRIORITY})
        await self.heard()

    async def rest(self) -> None:
        """Return when acknowledgements are no longer held back, or the server does not answer."""
        if self._resizing is not None:
            await asyncio.wait({self._resizing}, timeout=_ANSWER)

    async def heard(self) -> None:
        """Return when the server has read everything that was sent on the channel. Raises a `BrokerError`."""
        await self._channel.qos(self._window.size)
        await self._forbid_restart()
