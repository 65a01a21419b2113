"""Membership in a group that reads a stream: which process reads, where it starts, and which offset is stored.

Theory of operation
    What this process has read does not depend on a channel. Settlements go into our own position (`stream.Reading`),
    and it is stored in a bookmark. So after a channel has ended, everything stays valid until another process takes the
    bookmark. The next channel continues where reading has stopped.

    `keep_reading` runs in a loop: connect, declare, take the group's lock, check the bookmark, start a reader, and wait
    for its end. Without a reader, no new handlers start, because another process may have taken over, and two processes
    would break the order. Without the lock, this process stands by and tries again.

    `keep_storing` stores the position a few times a second. If another process has taken the bookmark, all unsettled
    deliveries are lost. The pump is told at once, and a late settlement finds that its `Reading` is over.

    A stream may be deleted and recreated. That is certain if it was missing before it was declared, or if a reader does
    not find the message that it remembers (`resuming`). The group then starts like a new one.

    `move` (a seek) pauses the reader first, so that old messages do not count for the new position. It stores the new
    offset before it continues. The lock `_storing` excludes storing and moving, and `_opening` excludes starting a
    reader and moving.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from streamfw.broker import Delivery, Health, Subscription
from streamfw.brokerkit.backoff import backoff
from streamfw.brokerkit.signal import Signal
from streamfw.contracts.store.offsets import Bookmark, OffsetStore, Place
from streamfw.errors import BrokerError, BrokerUnavailable
from streamfw.util.cancellation import ended
from streamfw_rabbit.amqp.supervisor import ConnectionSupervisor, ServerConnection
from streamfw_rabbit.settings import Settings
from streamfw_rabbit.topology.declarations import declare, declared, is_missing

from .identity import StreamIdentity
from .reader import Reader, Survey, survey
from .resuming import ResumePoint
from .stream import WINDOW_LIMIT, Reading, Start, Stream, StreamDelivery, lock_name, stream_plan

log = logging.getLogger("streamfw.rabbit")

STORE_EVERY: Final = 0.2  # seconds
STAND_BY: Final = 1.0  # seconds between two attempts of a standby
LOOK: Final = 5.0  # seconds between two checks where the stream ends
DOUBT: Final = 10.0  # seconds; if a stream ends before the position for that long, it is another stream
_SOON: Final = 0.05
_SLICE: Final = 1.0
_PAUSE: Final = 2.0  # longest pause between two attempts while there is a connection, in seconds
_MOST: Final = 65535  # AMQP's prefetch has 16 bits


class GroupMembership:
    """The membership of one subscription. `wake` is called if there are new messages, or nothing more to wait for.

    - `reader`: the current reader. None: this process does not read.
    - `reading`: the state of what was read, with or without a reader.
    - `end`: the end of the stream at the last check.
    - `tick`: set it to store the offset now.
    - `entry`: how the reader continues.
    - `on_over`: called when the unsettled deliveries are lost.
    - `stores`: number of stored offsets.
    """

    def __init__(
        self,
        subscription: Subscription,
        stream: Stream,
        settings: Settings,
        consuming: ConnectionSupervisor,
        wake: Signal,
    ) -> None:
        assert isinstance(stream.store, OffsetStore)
        self._stream = stream
        self._settings = settings
        self._consuming = consuming
        self._wake = wake
        self._subscription = subscription
        self._plan = stream_plan(subscription, stream, settings)
        self._lock_name = lock_name(stream.name, subscription.group)
        self._prefetch = min(stream.prefetch or subscription.prefetch, _MOST)
        self._bookmark: Bookmark = stream.store.open(Place(settings.vhost, stream.name, subscription.group))
        self._opening = asyncio.Lock()
        self._storing = asyncio.Lock()
        self.reader: Reader | None = None
        self.reading: Reading | None = None
        self.tick = Signal()
        self._ended = Signal()
        self.end = 0
        self.stores = 0
        self._count: int | None = None  # of the stream's entries, when its end was last looked for
        self.on_over: Callable[[], None] = lambda: None
        self._declared: ServerConnection | None = None
        self._anew = False  # the stream was missing before we declared it, and this was not handled yet
        self.entry = ResumePoint(0, sure=True)
        self._held = False
        self._stands_by = False
        self._ousted = False
        # A reader that has to be closed, because its channel may still hold the lock.
        self._ended_one: Reader | None = None
        self._why = "not open yet"
        self._trouble = ""

    # -- starting to read

    async def begin(self, connection: ServerConnection) -> bool:
        """Start reading. Return False if another process reads. Raises a `BrokerError`."""
        async with self._opening:
            await self._bury()
            if self._declared is not connection:
                self._anew |= await is_missing(self._consuming, self._plan)
                await declare(self._consuming, self._plan, connection.server_version)
                self._declared = connection
            reader = await Reader.locked(
                connection, self._stream.name, self._lock_name, self._prefetch, self._settings.connect_timeout
            )
            if reader is None:
                await self._stand_by()
                return False
            try:
                with declared(self._plan):
                    await self._read_on(reader, connection)
            except BaseException as error:
                if isinstance(error, BrokerUnavailable):
                    self._declared = None  # the queue may be missing
                await reader.close()
                raise
            return True

    async def _bury(self) -> None:
        reader = self._ended_one
        self._ended_one = None
        if reader is not None:
            await reader.close()

    async def _stand_by(self) -> None:
        if not self._stands_by:
            log.info("%s: standing by: another process of the group reads it", self._plan.where)
        # The new reader will find out.
        self._stands_by = True
        self._anew = False
        await self._look_whether_ours()  # the lock may belong to our own last connection

    async def _read_on(self, reader: Reader, connection: ServerConnection) -> None:
        await self._look_whether_ours()
        sure = self.reading is None and await self._take(connection)
        assert self.reading is not None
        if self._anew:
            async with self._storing:
                await self._store_and_move(self.reading, await self._start("it was not there any more", connection))
            self._anew = False
            sure = True
        reader.wake = self._wake.set
        reader.ended = self._reader_ended
        await self._begin_at(reader, self.reading, sure)
        self.reader = reader
        self._stands_by = False
        self._why = ""
        if self._held:
            self._held = False
            self._subscription.pump.release()
        self._wake.set()

    async def _begin_at(self, reader: Reader, reading: Reading, sure: bool) -> None:
        self.entry = ResumePoint(reading.mark.end, reading.trail.last, sure)
        await reader.begin(self.entry.asked_for)

    async def _look_whether_ours(self) -> None:
        async with self._storing:
            if self.reading is not None and not await self._bookmark.is_ours():
                self._lose()

    async def _take(self, connection: ServerConnection) -> bool:
        """Take the bookmark, and return whether no offset was stored. If so, store the start, so that messages which
        are published while the group is stopped are not skipped."""
        async with self._storing:
            self._bookmark.witness = None
            stored = await self._bookmark.take()
            if stored is not None and not self._anew:
                witness = StreamIdentity.of(self._bookmark.witness, stored, WINDOW_LIMIT)
                self.reading = Reading(stored, stored, witness)
                return False
            start = await self._start("it was not there any more" if stored else "", connection)
            self._bookmark.witness = None
            ours = await self._bookmark.store(start)
            self._anew = False
            if not ours:
                raise BrokerUnavailable(f"{self._plan.where}: another process has just taken its offset")
            self.reading = Reading(start, start)
            return True

    async def _start(self, anew: str, connection: ServerConnection | None = None) -> int:
        """Return the start offset of the group. `anew` says why this is another stream."""
        start = 0 if self._stream.offset == "first" else await self.resolve(self._stream.offset, connection)
        if anew:
            told = "%s: it was deleted and made anew (%s); the group begins it at offset %d"
            log.warning(told, self._plan.where, anew, start)
        return start

    async def resolve(self, start: Start, connection: ServerConnection | None = None) -> int:
        """Return the offset of a start position. Raises a `BrokerError`."""
        return (await self._surveyed(start, connection)).resolve(start)

    async def _surveyed(self, start: Start, connection: ServerConnection | None = None) -> Survey:
        timeout = self._settings.connect_timeout
        found = await survey(connection or await self._consuming.connected(timeout), self._stream.name, start, timeout)
        self.end = found.end or 0
        return found

    async def current_end(self) -> int:
        """Return the offset behind the last message. A survey reads messages, so it is repeated only if the server
        counts another number of them. Raises a `BrokerError`."""
        async with self._consuming.declarations(f"looking at stream {self._stream.name!r}") as channel:
            told = await channel.queue_declare(self._stream.name, passive=True)
        count = None if told is None else told.message_count
        if count != self._count:
            await self._surveyed("next")
            self._count = count
        return self.end

    # -- losing the reader or the bookmark

    def _reader_ended(self) -> None:
        """Called by the channel."""
        reader = self.reader
        self.reader = None
        if reader is None:
            return
        self._why = reader.why or ""
        self._ended_one = reader
        if reader.gone:
            self._declared = None
        self._held = True
        self._subscription.pump.hold()
        self._subscription.pump.cancel_ordered(lambda _: True)  # the lock has ended with the reader
        self.tick.set()  # so that the next reader does not repeat finished messages
        self._ended.set()

    def resume(self) -> None:
        """End a hold of the pump, unless the pump has to wait for the next reader."""
        if not self._held:
            self._subscription.pump.release()

    def _lose(self) -> None:
        """Another process has taken the bookmark, or it was deleted with the stream."""
        reading = self.reading
        self.reading = None
        why = "it was deleted and made anew" if self._anew else "another process has taken over"
        self._anew = False
        if reading is not None:
            self._ousted = True
            log.warning("%s: %s; what is out is lost", self._plan.where, why)
            self._over(reading)

    def _over(self, reading: Reading) -> None:
        reading.live = False
        self._held = False
        self.on_over()
        self._subscription.pump.hold()
        self._subscription.pump.release(drop=_is_over)

    # -- the loop

    async def keep_reading(self) -> None:
        """Run until cancelled. Raises a `BrokerError` that will not go away."""
        attempt = 0
        while True:
            try:
                if self.reader is not None:
                    await self._until_its_end(self.reader)
                # Another process also believes that it holds the lock, so wait before the next attempt.
                if self._ousted:
                    self._ousted = False
                    await asyncio.sleep(STAND_BY)
                if not await self.begin(await self._connected()):
                    await asyncio.sleep(STAND_BY)
                attempt = 0
            except BrokerError as error:
                await self._failed(error)
                log.log(logging.DEBUG if attempt else logging.INFO, "%s: %s; trying again", self._plan.where, error)
                await asyncio.sleep(min(backoff(attempt), _PAUSE))
                attempt += 1

    async def _connected(self) -> ServerConnection:
        """Wait for the server, as long as needed."""
        while True:
            try:
                return await self._consuming.connected(_SLICE)
            except BrokerUnavailable as error:
                await self._failed(error)

    async def _failed(self, error: BrokerError) -> None:
        """Note that this process does not read for now. Its messages may belong to another process."""
        if not error.transient:
            raise error
        self._why = str(error)
        self._stands_by = False
        if self.reader is not None:
            return
        try:
            await self._look_whether_ours()
        except BrokerError as of_the_store:
            if not of_the_store.transient:
                raise

    async def _until_its_end(self, reader: Reader) -> None:
        while reader.why is None:
            await self._ended.wait_for(_SOON if self.entry.blocked and not self.entry.is_short else LOOK)
            if reader.why is None and not (self.entry.sure and reader.at_the_end):
                await self._look(reader)

    # -- beginning and end of the stream

    def came(self, first: StreamDelivery) -> bool:
        """Check the first message of a reader, and return whether to accept it. If it is not the expected one, the
        reason is found out soon."""
        taken = self.entry.came(first.seen())
        if not self.entry.sure:
            self._ended.set()
        return taken

    async def _look(self, reader: Reader) -> None:
        found = await self._surveyed("next")
        entry = self.entry
        reading = self.reading
        if reading is None or self.reader is not reader or entry.sure:
            return
        was_short = entry.is_short
        verdict = entry.look(found.first, found.end, asyncio.get_running_loop().time(), DOUBT, found.count)
        if entry.is_short and not was_short:
            log.warning("%s: %s, which was read", self._plan.where, entry.why)
        if entry.gone is not None:
            log.error("%s: offsets %d to %d are gone", self._plan.where, *entry.gone)
        if verdict == "another":
            start = await self._start(entry.why)
            if self.entry is entry:  # the position was not moved meanwhile
                await self.move(start)
        elif verdict == "no telling":
            await self._go_on_without_witness(reader, reading)

    async def _go_on_without_witness(self, reader: Reader, reading: Reading) -> None:
        async with self._opening:
            if self.reader is reader and self.reading is reading:
                await reader.pause()
                reading.trail.forget()
                await self._resume(reader, sure=False)

    # -- moving

    async def move(self, to: int) -> None:
        """Continue at another position, and store that first. Queued messages are dropped, and running handlers are
        marked as lost. Raises a `BrokerError`. Then nothing has moved, unless the store did not answer."""
        async with self._opening:
            reader = self.reader
            reading = self.reading
            if reader is None or reading is None:
                who = "another process reads it; seek there" if self._stands_by else f"{self._why}; seek again"
                raise BrokerUnavailable(f"{self._plan.where}: {who}")
            await reader.pause()
            try:
                async with self._storing:
                    await self._store_and_move(reading, to)
            finally:
                await self._resume(reader, sure=reading is not self.reading)

    async def _store_and_move(self, reading: Reading, to: int) -> None:
        reading.committed = None  # after an error it may have arrived, so the valid offset is stored again
        self._bookmark.witness = None
        if not await self._bookmark.store(to):
            self._lose()
            raise BrokerUnavailable(f"{self._plan.where}: another process has taken over; seek there")
        self.reading = Reading(to, to)
        self._over(reading)

    async def _resume(self, reader: Reader, sure: bool) -> None:
        """Continue from the current position. If that fails, the next reader will."""
        try:
            if self.reading is None:
                raise BrokerUnavailable("another process has taken over")
            await self._begin_at(reader, self.reading, sure)
            self._wake.set()
        except BrokerError as error:
            await reader.close(str(error))

    # -- storing

    async def keep_storing(self) -> None:
        """Run until cancelled. Raises a `BrokerError` that will not go away."""
        while True:
            await self.tick.wait_for(STORE_EVERY)
            await self.store()

    async def store(self) -> bool:
        """Store the position, and return whether it is stored. Raises a `BrokerError` that will not go away."""
        async with self._storing:
            reading = self.reading
            if reading is None or (position := reading.look()) == reading.committed:
                return True
            witness = reading.trail.stored
            self._bookmark.witness = None if witness is None else witness.text()
            try:
                ours = await self._bookmark.store(position)
            except BrokerError as error:
                reading.committed = None
                self._note_trouble(error)
                return False
            self._trouble = ""
            if ours:
                reading.committed = position
                self.stores += 1
                return True
            self._lose()
        if self.reader is not None:
            await self.reader.close("another process has taken over")
        return False

    def _note_trouble(self, error: BrokerError) -> None:
        if not error.transient:
            raise error
        if not self._trouble:
            log.warning("%s: its offset cannot be stored: %s; trying again", self._plan.where, error)
        self._trouble = f"its offset cannot be stored: {error}"

    # -- closing

    async def close(self, seconds: float) -> None:
        """Store the position within `seconds`, and let other processes read. Never raises if a server is away."""
        storing = self._consuming.tasks.spawn("storing the last position", self._last())
        await asyncio.wait({storing}, timeout=seconds)
        await ended((storing,))
        reading = self.reading
        self.reading = None
        if reading is not None:
            self._over(reading)
        if self.reader is not None:
            await self.reader.close()
        await self._bury()
        await self._bookmark.close()

    async def _last(self) -> None:
        try:
            await self.store()
        except BrokerError as error:
            log.warning("%s: %s", self._plan.where, error)

    def health(self) -> Health:
        """See `Source.health`. The source is live if it reads or stands by."""
        if self._stands_by:
            return Health(True, "standing by: another process of the group reads it", "standby")
        if self.reader is None:
            return Health(False, self._why, "away")
        if self.entry.is_short:
            return Health(False, f"{self.entry.why}, which was read")
        return Health(not self._trouble, self._trouble)


def _is_over(delivery: Delivery) -> bool:
    reading: Reading = delivery.reading  # type: ignore[attr-defined]
    return not reading.live
