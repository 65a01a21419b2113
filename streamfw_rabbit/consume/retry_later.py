"""Retries after a pause: publishes a copy to the retry queues, waits for its confirm, and then acknowledges the
original.

If the copy cannot be stored, the pump gets the retry back. A queue without a leader blocks a channel for a minute per
message. So until a queue has confirmed a copy, and after a failure, it gets one copy at a time, on a separate channel.

Only the first queue of a pause confirms a copy. So if a lower one has failed, the copy begins there. It then returns
early, and is sent again for the rest of its pause.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable
from typing import Final

from streamfw.broker import PumpControl
from streamfw.brokerkit.backoff import backoff
from streamfw.brokerkit.trouble import Trouble
from streamfw.contracts.supervisor import Supervisor
from streamfw.errors import Blocked, BrokerClosed, BrokerError, PublishError, Rejected, Unavailable
from streamfw.message import Outgoing
from streamfw_rabbit.amqp import properties as _content
from streamfw_rabbit.amqp.channel import FieldValue, Properties
from streamfw_rabbit.amqp.frame_writer import fits
from streamfw_rabbit.amqp.message_headers import ATTEMPT, CC, FROM, LEFT, copied
from streamfw_rabbit.amqp.supervisor import ConnectionSupervisor
from streamfw_rabbit.publish.publisher import RabbitPublisher
from streamfw_rabbit.topology.keeper import remedy_for_broken
from streamfw_rabbit.topology.retry_queues import LEVELS, LONGEST, Ladder, matches_a_rung

from .delivery import RabbitDelivery, left_of

log = logging.getLogger("streamfw.rabbit")

_REST: Final = 5.0  # seconds after a failure, in which retries stay in the process without a try
_DEATHS: Final = 8192  # largest size of ``x-death`` in the end: about 300 bytes per rung


class _Rung:
    """Whether one retry queue stores copies. `trial` is held during the try that finds that out."""

    def __init__(self, name: str, vhost: str) -> None:
        self._remedy = remedy_for_broken(name, vhost)
        self.works = False
        self.trial = asyncio.Lock()
        self.trouble = Trouble(log, f"storing a retry in queue {name!r}")
        self._rest_until = 0.0

    @property
    def has_failed(self) -> bool:
        """Whether its last try has failed."""
        return self.trouble.text is not None

    @property
    def is_resting(self) -> bool:
        """Whether it has failed, and it is too early for another try."""
        return self.has_failed and (self.trial.locked() or time.monotonic() < self._rest_until)

    def note(self, failed: PublishError | None) -> bool:
        """Note the result of a try. Return whether the copy is stored."""
        self.works = failed is None
        if failed is None:
            self.trouble.worked()
            return True
        is_explained = isinstance(failed, Rejected) or (isinstance(failed, Blocked) and not failed.of_queue)
        remedy = "" if is_explained else f"; {self._remedy}"
        self.trouble.failed(f"{failed}; retries wait in the process meanwhile{remedy}")
        self._rest_until = time.monotonic() + _REST
        return False


class RetryLater:
    """Sends messages of one subscription to the retry queues, in the background. A message stays unsettled until its
    copy is confirmed. `alive` returns whether the message's channel is still open. `done` is called when the message
    can be acknowledged. `keeps_key`: the server must still know the routing key of a message that has returned."""

    def __init__(
        self,
        ladder: Ladder,
        supervisor: ConnectionSupervisor,
        publishing: RabbitPublisher,
        *,
        alive: Callable[[int], bool],
        done: Callable[[RabbitDelivery], None],
        keeps_key: bool,
        owner: Supervisor,
    ) -> None:
        self._tasks = owner.child()
        self._keeps_key = keeps_key
        self._ladder = ladder
        self._supervisor = supervisor
        self._publishing = publishing
        self._alive = alive
        self._done = done
        self.moving: dict[tuple[int, int], asyncio.Task[None]] = {}
        """The deliveries that are being sent to the retry queues, by channel id and tag."""
        self._stuck: dict[tuple[int, int], _Rung] = {}  # of them, those that have failed and cannot wait in the pump
        self._rungs: dict[str, _Rung] = {}

    @property
    def trouble(self) -> str | None:
        """Why a message can wait neither on the server nor in the pump."""
        for (channel_id, _), rung in list(self._stuck.items()):
            if self._alive(channel_id) and not rung.works:
                return f"a message cannot be put aside for later: {rung.trouble.text}"
        return None

    @property
    def held_up(self) -> int:
        """How many messages stay unsettled here while a retry queue is not known to work."""
        return 0 if all(rung.works for rung in self._rungs.values()) else len(self.moving)

    def fits(self, delivery: RabbitDelivery, frame_max: int) -> bool:
        """Return whether a copy fits into a frame of this size, including what the server adds on each rung."""
        if not delivery.properties.raw_headers:
            return True
        try:
            # The largest possible numbers.
            properties = self._copy(delivery, LONGEST, LONGEST, LONGEST)
            room = frame_max - min(_DEATHS, frame_max // 4)
            if self._keeps_key:  # in `CC`, and in ``x-death`` for each rung
                room -= (LEVELS + 1) * len(delivery.routing_key.encode())
            return fits(_content.encode(properties, LONGEST), room)
        except (ValueError, TypeError):
            return False

    def _copy(self, delivery: RabbitDelivery, seconds: int, left: int, attempt: int) -> Properties:
        table: dict[str, FieldValue] = {ATTEMPT: attempt, FROM: [delivery.exchange, delivery.routing_key]}
        if left:
            table[LEFT] = left
        if self._keeps_key and not matches_a_rung(delivery.routing_key, seconds):
            table[CC] = [delivery.routing_key]
        return copied(delivery.properties, table)

    def start(self, delivery: RabbitDelivery, after: float, attempt: int, pump: PumpControl | None = None) -> None:
        """Deliver the message again after `after` seconds, as this attempt. `pump` has asked for this retry."""
        place = (delivery.channel_id, delivery.tag)
        task = self._tasks.spawn("sending a retry", self._move(delivery, after, attempt, pump))
        self.moving[place] = task
        task.add_done_callback(lambda _: self.moving.pop(place))
        task.add_done_callback(lambda _: self._stuck.pop(place, None))

    def without_early(self, taken: list[RabbitDelivery]) -> list[RabbitDelivery]:
        """Return the deliveries to handle. Messages whose pause is not over are sent to the retry queues again."""
        ready = []
        for delivery in taken:
            left = left_of(delivery, self._ladder) if delivery.was_retried else 0.0
            if left > 0:
                self.start(delivery, left, delivery.attempt)
            else:
                ready.append(delivery)
        return ready

    async def _move(self, delivery: RabbitDelivery, after: float, attempt: int, pump: PumpControl | None) -> None:
        due = time.monotonic() + after
        pause = max(1, math.ceil(after))

        def hand_back() -> bool:
            return pump is not None and pump.keep_retry(delivery, due - time.monotonic(), attempt)

        tries = 0
        while self._alive(delivery.channel_id):
            rung, seconds = self._entrance(pause)
            if rung.is_resting and hand_back():
                return
            is_stored = await self._try(rung, delivery, seconds, pause - seconds, attempt)
            if not self._alive(delivery.channel_id):
                return
            if is_stored:
                self._done(delivery)
                return
            if hand_back():
                return
            self._stuck[delivery.channel_id, delivery.tag] = rung
            await asyncio.sleep(backoff(tries))
            tries += 1

    def _entrance(self, pause: int) -> tuple[_Rung, int]:
        """Return the queue in which a copy begins, and the seconds of its pause that pass from there."""
        queues = self._ladder.queues_of(pause)
        doubtful = [(name, seconds) for name, seconds in queues if self._may_be_broken(name)]
        name, seconds = doubtful[0] if doubtful else queues[-1]
        if name not in self._rungs:
            self._rungs[name] = _Rung(name, self._supervisor.options.vhost)
        return self._rungs[name], seconds

    def _may_be_broken(self, queue: str) -> bool:
        return queue in self._publishing.keeper.silent or (queue in self._rungs and self._rungs[queue].has_failed)

    async def _try(self, rung: _Rung, delivery: RabbitDelivery, seconds: int, left: int, attempt: int) -> bool:
        """Return whether the copy is stored. The failure of a trial also counts for those that have waited for it."""
        if not rung.works or rung.trial.locked():
            is_first = not rung.trial.locked()
            async with rung.trial:
                if is_first:
                    return rung.note(await self._send(delivery, seconds, left, attempt, apart=True))
        if not rung.works or not self._alive(delivery.channel_id):
            return False
        return rung.note(await self._send(delivery, seconds, left, attempt, apart=False))

    async def _send(
        self, delivery: RabbitDelivery, seconds: int, left: int, attempt: int, apart: bool
    ) -> PublishError | None:
        message = Outgoing(name=self._ladder.name, body=delivery.body, message_id=delivery.message_id, stored=True)
        try:
            async with asyncio.timeout(self._supervisor.options.timeout):
                exchange, key = await self._ladder.way(self._supervisor, seconds, self._publishing.keeper.keep)
        except TimeoutError:
            return Unavailable("declaring the retry queues got no answer", name=message.name)
        except BrokerClosed:
            raise
        except BrokerError as error:
            return Unavailable(str(error), name=message.name, message_id=message.message_id)
        properties = self._copy(delivery, seconds, left, attempt)
        failed = await self._publishing.send(exchange, key, message, properties, apart)
        if failed is not None:
            self._ladder.forget()  # the retry queues may have been deleted
        return failed

    async def finished(self, timeout: float) -> None:
        """Wait until all copies are confirmed, at most `timeout` seconds."""
        await self._tasks.wait(timeout)

    def cancel(self) -> None:
        """Stop. The original messages will be delivered again."""
        for task in self.moving.values():
            task.cancel()
