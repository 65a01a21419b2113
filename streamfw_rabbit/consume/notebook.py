"""Durable notes about unsettled messages, in a queue beside theirs. RabbitMQ cannot change a message in its place.

Theory of operation
    A writer publishes its changed notes as one *page*, and does not need to read first. A reader takes all pages, and
    the newest note of each name counts. It publishes the result as one page, and then acknowledges the old ones. A page
    that is taken is invisible to others, so readers exclude each other with an exclusive queue.

    Notes are an aid. If they cannot be read or written, messages are handled without them, and a warning says so.
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections.abc import Mapping
from typing import Annotated, Final

import msgspec

from streamfw.brokerkit import backoff
from streamfw.brokerkit.trouble import Trouble
from streamfw.contracts.supervisor import DONE, Pause
from streamfw.errors import BrokerClosed, BrokerError, BrokerUnavailable, Rejected
from streamfw.message import Outgoing
from streamfw_rabbit.admin.dead_letters import Table
from streamfw_rabbit.amqp.channel import FieldValue, Properties
from streamfw_rabbit.amqp.declaring_channel import DeclaringChannel
from streamfw_rabbit.amqp.supervisor import ConnectionSupervisor
from streamfw_rabbit.errors import ChannelGone, NotFound
from streamfw_rabbit.publish.publisher import RabbitPublisher
from streamfw_rabbit.topology.retry_queues import Ladder

from .consumer import may_be_ours

log = logging.getLogger("streamfw.rabbit")

_PATIENCE: Final = 3.0  # seconds that messages wait for a write, for the lock, and for the pages
_KEPT: Final = 7 * 86_400  # seconds that a note outlasts its pause; a crash may leave notes of finished messages
_MOST_NOTES: Final = 20_000  # of 50 bytes each, or up to 800 for a retry
_PAGES: Final = 200  # a writer joins the pages after so many
_MOST_PAGES: Final = 20_000
_ARGUMENTS: Final[Mapping[str, FieldValue]] = {"x-queue-type": "quorum", "x-delivery-limit": 2**31 - 1}
_LOCKED: Final = (403, 405)  # by another channel of this connection, and by another connection
_PERSISTENT: Final = 2
# Queues over which a connection has ended. They are read on a connection of their own, also by later sources.
_damaged: Final[set[str]] = set()


class Note(msgspec.Struct, frozen=True, array_like=True):
    """The stored state of a message, or a number about its queue.

    - `count`: the next attempt, or that number. 0: the note was removed.
    - `recovered`: as in `streamfw.brokerkit.suspects`.
    - `pause`: seconds after `written` (seconds since 1970) until the message is due.
    - `returned`: the message's ``x-delivery-count`` when the note was written.
    - `error`, `message_id`, `key`: of a retry, shortened and for people.
    """

    count: Annotated[int, msgspec.Meta(ge=0)]
    recovered: Annotated[int, msgspec.Meta(ge=0)] = 0
    pause: Annotated[float, msgspec.Meta(ge=0)] = 0.0
    returned: int = 0
    written: float = 0.0
    error: str = ""
    message_id: str = ""
    key: str | None = None

    def pause_left(self) -> float:
        """Return the seconds until the message is due. A writer's clock that is ahead adds nothing to the pause."""
        return max(0.0, self.pause - max(0.0, time.time() - self.written))


_decode: Final = msgspec.msgpack.Decoder(dict[str, Note]).decode


def _merge(notes: dict[str, Note], page: Mapping[str, Note]) -> None:
    for name, note in page.items():
        if name not in notes or notes[name].written <= note.written:
            notes[name] = note


def _worth_keeping(notes: Mapping[str, Note]) -> dict[str, Note]:
    """Return the notes that have not expired. If there are too many, those that are due last stay."""
    oldest = time.time() - _KEPT
    kept = [(name, note) for name, note in notes.items() if note.written + note.pause > oldest]
    kept.sort(key=lambda pair: pair[1].written + pair[1].pause)
    return dict(kept[-_MOST_NOTES:])


class Notebook:
    """The notes of one queue, or of one group of a stream. Its queue is created with the first note. `read_only`: the
    pages stay as they are."""

    def __init__(
        self, ladder: Ladder, supervisor: ConnectionSupervisor, publishing: RabbitPublisher, read_only: bool = False
    ) -> None:
        self._read_only = read_only
        self._queue = ladder.notes
        self._lock = ladder.notes_lock
        self._supervisor = supervisor
        self._publishing = publishing
        self._trouble = Trouble(log, f"storing pauses and attempts in queue {self._queue!r}")
        self._unwritten: dict[str, Note] = {}
        self._sending: dict[str, Note] = {}
        self._writing = asyncio.Lock()
        self._tasks = supervisor.tasks.child()
        self._latest = 0.0  # the newest `Note.written`, which a later note exceeds whatever the clocks say
        self._pages = 0
        self._has_confirmed = False
        self._declared = False
        self._off = False

    def _failed(self, error: BrokerError) -> None:
        self._declared = False
        if error.transient or isinstance(error, NotFound):
            self._trouble.failed(error)
        elif not self._off:
            self._off = True
            if not isinstance(error, BrokerClosed) and not self._read_only:
                text = "%s; without the queues %r and %r, pauses end with the process, and crashes are not counted"
                log.warning(text, error, self._queue, self._lock)

    async def close(self) -> None:
        """Store the remaining notes, if that is possible soon."""
        await self.store()
        self._off = True
        await self._tasks.close(timeout=1.0)

    # -- writing

    def put(self, name: str, note: Note) -> None:
        """Store a note soon."""
        if self._off:
            return
        self._latest = max(time.time(), self._latest + 1e-6)
        self._unwritten[name] = msgspec.structs.replace(note, written=self._latest)
        self._tasks.repeat("writing notes", self._keep_writing)

    def remove(self, name: str) -> None:
        """Remove a note soon."""
        self.put(name, Note(0))

    async def store(self) -> bool:
        """Wait for the notes that were put, and return whether they are stored. Does not wait during an outage."""
        if self._off or self._trouble.text is not None:
            return False
        if not self._unwritten and not self._writing.locked():
            return True
        writing = self._tasks.call("storing notes", self._write())
        await asyncio.wait({writing}, timeout=_PATIENCE)
        if not writing.done():
            self._trouble.failed(f"no confirm in {_PATIENCE:g} s")
        return writing.done() and not writing.cancelled() and writing.result()

    async def _keep_writing(self) -> Pause:
        failures = 0
        while (self._unwritten or self._writing.locked()) and not self._off:
            if await self._write():
                failures = 0
            else:
                await asyncio.sleep(backoff(failures))
                failures += 1
        return DONE

    async def _write(self) -> bool:
        async with self._writing:
            if not self._unwritten:
                return True
            self._sending = self._unwritten
            self._unwritten = {}
            try:
                await self._send(self._sending)
            except Exception as error:
                self._unwritten = _worth_keeping(self._sending | self._unwritten)
                if not isinstance(error, BrokerError):
                    raise
                self._failed(error)
                return False
            finally:
                self._sending = {}
        self._trouble.worked()
        self._pages += 1
        if self._pages % _PAGES == 0:
            self._tasks.spawn("joining notes", self.read())
        return True

    async def create(self) -> None:
        """Create the queue before the first note, because the server logs an error for each read of a missing one."""
        try:
            await self._declare()
        except BrokerError as error:
            if not error.transient:
                self._failed(error)

    async def _declare(self) -> None:
        queue = self._queue
        if not self._declared and not self._off:
            # With an exchange of its own, the user needs no right for the default one.
            async with self._supervisor.declarations(f"declaring queue {queue!r}") as channel:
                await channel.queue_declare(queue, durable=True, arguments=dict(_ARGUMENTS))
                await channel.exchange_declare(queue, exchange_type="fanout", durable=True)
                await channel.queue_bind(queue, queue)
            self._declared = True
            self._publishing.keeper.keep(queue)

    async def _send(self, page: Mapping[str, Note]) -> None:
        await self._declare()
        queue = self._queue
        apart = not self._has_confirmed  # a queue without a leader would block the channel of all publishes
        message = Outgoing(name=queue, body=msgspec.msgpack.encode(page), message_id="notes", stored=True)
        failed = await self._publishing.send(queue, "", message, Properties(delivery_mode=_PERSISTENT), apart)
        self._has_confirmed = failed is None
        if isinstance(failed, Rejected) and isinstance(failed.__cause__, BrokerError):
            raise failed.__cause__
        if failed is not None:
            raise BrokerUnavailable(str(failed))

    # -- reading

    async def read(self) -> dict[str, Note]:
        """Return the notes of all processes, as far as they can be read."""
        notes: dict[str, Note] = {}
        if self._off:
            return notes
        own = self._sending | self._unwritten
        await self.store()
        taken = asyncio.Event()
        joining = self._tasks.spawn("reading notes", self._join(notes, taken))
        joining.add_done_callback(lambda _: taken.set())
        try:
            async with asyncio.timeout(2 * _PATIENCE):
                await taken.wait()
        except TimeoutError:
            log.warning("queue %r does not answer; messages are handled without their notes", self._queue)
        _merge(own, notes)
        self._latest = max([self._latest, *(note.written for note in own.values())])
        return {name: note for name, note in own.items() if note.count}

    async def _join(self, notes: dict[str, Note], taken: asyncio.Event) -> None:
        """Fill `notes`, set `taken`, and replace the pages by one."""
        end = time.monotonic() + _PATIENCE
        while True:
            exists = False
            apart = self._read_only or self._queue in _damaged
            on = self._supervisor.on_own_connection if apart else self._supervisor.declarations
            try:
                async with on(f"reading queue {self._queue!r}") as channel:
                    await channel.queue_declare(self._queue, passive=True)
                    exists = True
                    await self._join_locked(channel, notes, taken)
                return
            except BrokerError as error:
                if isinstance(error, NotFound) and not exists:
                    return
                if isinstance(error, ChannelGone) and may_be_ours(error.closed):
                    _damaged.add(self._queue)
                locked = isinstance(error, NotFound) or (
                    isinstance(error, ChannelGone) and error.closed.code in _LOCKED
                )
                if locked and time.monotonic() < end:
                    await asyncio.sleep(random.uniform(0.01, 0.05))
                elif error.transient or locked:
                    log.warning("%s; messages are handled without their notes", error)
                    return
                else:
                    self._failed(error)
                    return

    async def _join_locked(self, channel: DeclaringChannel, notes: dict[str, Note], taken: asyncio.Event) -> None:
        # The lock is deleted with its consumer, so it ends with this channel, whatever happens.
        await channel.queue_declare(self._lock, exclusive=True, auto_delete=True, arguments={"x-expires": 10_000})
        await channel.basic_consume(self._lock, _ignore, no_ack=True, exclusive=True, consumer_tag="lock")
        table = Table(channel, self._queue)
        pages = await table.take(_MOST_PAGES)
        for page in pages:
            try:
                _merge(notes, _decode(page.body))
            except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
                log.warning("a message in queue %r is no page of notes, and is dropped: %s", self._queue, error)
        if self._read_only:
            await table.give_back()
        else:
            taken.set()
            if await self._rewrite(notes):
                for page in pages:
                    await table.end(page)
            else:
                await table.give_back()
        await channel.basic_cancel("lock")

    async def _rewrite(self, notes: Mapping[str, Note]) -> bool:
        """Publish the notes as one page. Return False if that has failed, or would keep other readers waiting."""
        try:
            if kept := _worth_keeping({name: note for name, note in notes.items() if note.count}):
                async with asyncio.timeout(_PATIENCE / 2):
                    await self._send(kept)
        except (BrokerError, TimeoutError):
            return False
        return True


async def _ignore(message: object) -> None:
    """Do nothing, because nothing is published to the lock."""
