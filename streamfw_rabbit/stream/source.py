"""Source for a stream: delivers messages, accepts settlements in any order, and stores one offset.

    reader (a channel) -> mark as open -> deliveries -> ... -> settle -> position -> timer -> bookmark

Taking a message from the reader and marking its offset as open happen without a suspension in between. So a message is
either open, or will be read again. `membership` decides which process reads, and where it starts.

A stream does not tell which messages were delivered before. So a note says that a process reads, and is removed when it
closes. If the next one finds any note, the messages up to the stream's end count as returned; see `Recovery`.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Collection, Hashable, Mapping, Sequence
from contextlib import suppress
from typing import Final

from streamfw.broker import Delivery, Health, Position, Settlement, Source, Subscription
from streamfw.brokerkit.signal import Signal
from streamfw.contracts.supervisor import supervisor_of
from streamfw.errors import (
    BrokerClosed,
    BrokerError,
    BrokerRefused,
    PartitionRevoked,
    SettleError,
    StaleDelivery,
    Unsupported,
)
from streamfw.outcome import ACK, Ack, Drop
from streamfw_rabbit.amqp.channel import RawDelivery
from streamfw_rabbit.amqp.supervisor import ConnectionSupervisor
from streamfw_rabbit.consume.notebook import Note, Notebook
from streamfw_rabbit.consume.recovery import Recovery
from streamfw_rabbit.consume.standstill import Standstill
from streamfw_rabbit.publish.publisher import RabbitPublisher
from streamfw_rabbit.settings import Settings
from streamfw_rabbit.topology.declarations import group_queue, queue_ladder
from streamfw_rabbit.topology.upkeep import Routes, Upkeep

from .membership import GroupMembership
from .stream import (
    OPEN_LIMIT,
    WINDOW_LIMIT,
    Reading,
    Stream,
    StreamDelivery,
    has_notes,
    maker_of,
    start_of,
    stream_plan,
)

log = logging.getLogger("streamfw.rabbit")

STORE_AFTER: Final = 5000  # settled messages
_AGAIN: Final = 0.05  # seconds until a failed store is repeated while `flush` waits
_CLOSE: Final = 2.0
_READS: Final = "reads"  # the note of a process that has not closed
_AHEAD: Final = 1000  # messages that may wait for `Recovery`
_FULL: Final = f"a stream is read at most {OPEN_LIMIT} open and {WINDOW_LIMIT} finished messages beyond its position"


class StreamSource(Source):
    """See `streamfw.broker.Source`. After a lost connection, `fetch` waits for the next one and raises no error."""

    def __init__(
        self,
        subscription: Subscription,
        stream: Stream,
        settings: Settings,
        consuming: ConnectionSupervisor,
        publishing: RabbitPublisher,
        upkeep: Upkeep,
    ) -> None:
        self._subscription = subscription
        self._settings = settings
        self._consuming = consuming
        self._make = maker_of(subscription, stream)
        self._wake = Signal()
        self._readership = GroupMembership(subscription, stream, settings, consuming, self._wake)
        plan = stream_plan(subscription, stream, settings)
        self._upkeep = upkeep
        self._routes = Routes(consuming, plan, self._arrivals)
        self._recovery: Recovery | None = None
        if has_notes(subscription, stream, settings):
            notebook = Notebook(queue_ladder(group_queue(stream.name, subscription.group)), consuming, publishing)
            self._recovery = Recovery(subscription, notebook, worn=None, exclusive=True, commit=self.commit_finished)
            self._readership.on_over = self._recovery.drop
        self._standstill = Standstill(subscription, settings, consuming, self._resume, supervisor_of(self))
        self._recovered: Reading | None = None  # the reading whose notes were looked for
        self._returned_below = 0  # an offset
        self._chores = supervisor_of(self).child()
        self._settled = 0  # messages settled since the last store
        self._full = False
        self._stopped = False
        self._closed = False
        self._failure: BrokerError | None = None
        self.late = 0

    async def open(self) -> None:
        """Open the source for the first time. The server must be reachable. Raises a `BrokerError`."""
        await self._readership.begin(await self._consuming.connected(self._settings.connect_timeout))
        self._chores.spawn("reading a stream", self._run(self._readership.keep_reading))
        self._chores.spawn("storing the position", self._run(self._readership.keep_storing))
        self._standstill.start()
        self._upkeep.add(self._routes)

    def _resume(self) -> None:
        if not self._stopped:
            self._readership.resume()

    def _arrivals(self) -> Hashable | None:
        reading = self._readership.reading
        if reading is None or self._readership.reader is None or self._stopped:
            return None
        return reading.mark.end

    async def _run(self, work: Callable[[], Awaitable[None]]) -> None:
        """Let `fetch` raise the error that ends the work."""
        try:
            await work()
        except BrokerError as error:
            self._failure = self._failure or error
            self._subscription.pump.fetch_failure()
        except Exception as error:
            self._failure = self._failure or BrokerRefused(f"{self._subscription!r}: {error!r}")
            raise
        finally:
            self._wake.set()

    async def reopen(self) -> None:
        """See `Source.reopen`. Nothing to do, because the membership reconnects by itself."""
        self._require_open()

    def _require_open(self) -> None:
        if self._closed:
            raise BrokerClosed("this subscription to RabbitMQ was closed")

    # -- fetch

    @property
    def closed(self) -> bool:
        """Whether `close` was called."""
        return self._closed

    async def fetch(self, limit: int, max_bytes: int) -> Sequence[Delivery]:
        """See `Source.fetch`."""
        while not self._stopped:
            if self._failure is not None:
                raise self._failure
            recovery = self._recovery
            reading = self._readership.reading
            if recovery is not None and reading is not None and self._readership.reader is not None:
                if reading is not self._recovered:
                    await self._take_over(recovery, reading)
                    continue
                if recovery.queue or reading.mark.end < self._returned_below:
                    if recovered := await self._recover(recovery, limit, max_bytes):
                        return recovered
                    if recovered is None:
                        await self._wake.wait()
                    continue
            if found := self._take(limit, max_bytes):
                return found
            await self._wake.wait()
        self._require_open()
        return ()

    async def _take_over(self, recovery: Recovery, reading: Reading) -> None:
        """Find out which messages an earlier process may have had."""
        self._returned_below = 0
        if await recovery.notebook.read():
            self._returned_below = reading.mark.end + OPEN_LIMIT + WINDOW_LIMIT
            with suppress(BrokerError):
                self._returned_below = min(self._returned_below, await self._readership.resolve("next"))
        self._recovered = reading
        recovery.notebook.put(_READS, Note(1, pause=math.inf))
        await recovery.notebook.store()

    async def _recover(self, recovery: Recovery, limit: int, max_bytes: int) -> Sequence[Delivery] | None:
        """Return the next messages that may be delivered. None: there are none to decide about."""
        if len(recovery.queue) < _AHEAD:
            recovery.add(self._take(_AHEAD, max_bytes), self._is_returned)
        if recovery.unread:
            await recovery.read()
            return ()
        return await recovery.take(limit) if recovery.queue else None

    def _is_returned(self, delivery: Delivery) -> bool:
        return isinstance(delivery, StreamDelivery) and delivery.offset < self._returned_below

    def _take(self, limit: int, max_bytes: int) -> list[StreamDelivery]:
        readership = self._readership
        reader = readership.reader
        reading = readership.reading
        found: list[StreamDelivery] = []
        if reader is None or reading is None or readership.entry.blocked:
            return found
        if reading.full != self._full:
            self._full = reading.full
            self._subscription.pump.crowded(_FULL if self._full else None)
        while not found and not self._full and (some := reader.take(limit, max_bytes)):
            if readership.entry.untried and not self._is_the_same(some, reading):
                return found
            mark = reading.mark
            make = self._make
            for raw in some:
                delivery = make(raw, reading, mark.end)
                if delivery.offset >= mark.end:  # below the position: the message was read before
                    mark.hold(delivery.offset)
                    found.append(delivery)
        if found:
            reading.trail.saw(found[-1].seen())
        return found

    def _is_the_same(self, some: Sequence[RawDelivery], reading: Reading) -> bool:
        """Return whether the first messages of a reader belong to the expected stream. If not, or if that is unknown,
        none are taken, and they come again."""
        at = self._readership.entry.asked_for
        for raw in some:
            delivery = self._make(raw, reading, at)
            if delivery.offset >= at:  # an earlier message of the same chunk
                return self._readership.came(delivery)
        return True

    # -- settling

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[SettleError]:
        """See `Source.settle`. A settlement is durable when the offset is stored."""
        self._require_open()
        offsets: dict[Reading, list[int]] = {}
        for settlement in settlements:
            if settlement.outcome is not ACK and not isinstance(settlement.outcome, Ack | Drop):
                raise Unsupported(f"{self._subscription!r}: a stream cannot settle with {settlement.outcome!r}")
            delivery: StreamDelivery = settlement.delivery  # type: ignore[assignment]
            offsets.setdefault(delivery.reading, []).append(delivery.offset)
        errors: list[SettleError] = []
        for reading, some in offsets.items():
            if wrong := reading.mark.resolve_all(some) if reading.live else some:
                errors += self._not_ours(settlements, reading, wrong)
        self._settled += len(settlements)
        if self._settled >= STORE_AFTER:
            self._settled = 0
            self._readership.tick.set()
        if self._full:
            self._wake.set()
        if self._recovery is not None and self._recovery.noted:
            self._recovery.settled(settlement.delivery for settlement in settlements)
        return errors

    def note_attempt(self, delivery: Delivery) -> None:
        """See `Source.note_attempt`."""
        assert isinstance(delivery, StreamDelivery)
        if self._recovery is not None and delivery.reading.live:
            self._recovery.retried(delivery)

    async def commit_finished(self) -> None:
        """See `Source.commit_finished`."""
        with suppress(BrokerClosed):
            await self.flush(asyncio.get_running_loop().time() + _CLOSE)

    def _not_ours(
        self, settlements: Sequence[Settlement], reading: Reading, offsets: Sequence[int]
    ) -> list[SettleError]:
        self.late += len(offsets)
        found = {
            d.offset: d for s in settlements if isinstance(d := s.delivery, StreamDelivery) and d.reading is reading
        }
        if reading.live:
            return [StaleDelivery(found[offset], "settled already") for offset in offsets]
        told = "it is not this process's any more"
        return [PartitionRevoked(found[offset], f"offset {offset}: {told}") for offset in offsets]

    # -- seek

    async def seek(self, to: Position) -> None:
        """See `Source.seek`. A stream has only partition 0. A missing offset becomes the nearest one. A time starts at
        its chunk, so slightly earlier."""
        self._require_open()
        start = start_of(to)
        await self._readership.move(await self._readership.resolve(start))
        self._recovered = self._readership.reading
        self._returned_below = 0

    # -- closing

    async def flush(self, deadline: float) -> None:
        """See `Source.flush`."""
        self._require_open()
        loop = asyncio.get_running_loop()
        while (left := deadline - loop.time()) > 0:
            storing = supervisor_of(self).call("flushing the position", self._store())
            await asyncio.wait({storing}, timeout=left)
            if storing.done() and storing.result():
                return
            await asyncio.sleep(min(_AGAIN, left))

    async def _store(self) -> bool:
        """Return whether there is nothing more to wait for."""
        try:
            return await self._readership.store()
        except BrokerError:  # a permanent error, which `keep_storing` has reported
            return True

    async def stop(self) -> None:
        """See `Source.stop`. Messages that were not taken from the reader stay unread."""
        self._stopped = True
        self._wake.set()
        if self._recovery is not None:
            self._recovery.interrupt()

    async def close(self) -> None:
        """See `Source.close`. Another process can take over at once."""
        if self._closed:
            return
        await self.stop()
        self._closed = True
        await self._chores.close()
        await self._standstill.close()
        await self._upkeep.remove(self._routes)
        if self._recovery is not None:
            if self._recovered is not None and self._recovered.live:
                self._recovery.notebook.remove(_READS)
            await self._recovery.close()  # first, because the next process reads the notes when it gets the lock
        await self._readership.close(_CLOSE)

    def health(self) -> Health:
        """See `Source.health`."""
        if self._closed:
            return Health(False, "closed")
        if self._failure is not None:
            return Health.of_error(self._failure)
        if self._routes.problem is not None and self._readership.reader is not None:
            return Health(False, self._routes.problem, "blocked")
        return self._readership.health()

    async def due_messages(self) -> Collection[Hashable]:
        """See `Source.due_messages`."""
        readership = self._readership
        pump = self._subscription.pump
        reader = readership.reader
        reading = readership.reading
        if reader is None or reading is None or reading.full or readership.entry.blocked:
            return ()
        if self._recovery is not None and self._recovery.queue:  # they begin one after another
            return () if pump.at_work() or pump.held[0] else [id(self._recovery.queue[0])]
        position = reading.mark.end
        return [position] if reader.waiting or position < await readership.current_end() else []

    def gauges(self) -> Mapping[str, float]:
        """See `Source.gauges`. Without a reader here, there are none."""
        reader = self._readership.reader
        reading = self._readership.reading
        if reader is None or reading is None:
            return {"lag": 0, "open": 0 if reading is None else reading.mark.open, "partitions": 0}
        end = max(self._readership.end, reading.mark.end + reader.waiting)
        return {"lag": end - reading.low, "open": reading.mark.open, "partitions": 1}
