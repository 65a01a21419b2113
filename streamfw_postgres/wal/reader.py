"""Follows one replication slot, and shares its changes among the sources of this process.

Theory of operation
    A slot accepts one reader, which also has an advisory lock for it (`shards`). The others look every 0.2 s whether
    both are free. A process that was killed loses its connections, and the next one continues.

    The changes go to a `Distribution`. The end of a transaction is confirmed when all changes until there are settled
    (`Positions`). After a crash, the server sends again what was not confirmed. After a lost connection, the changes
    that are here stay valid, unless another process has the slot by then, or a `Comparison` finds another log.
    A reader that stops within a transaction tells the next one how far it has come (`Bookmarks`).
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import time
from collections.abc import Awaitable, Callable, Hashable, Sequence
from contextlib import suppress
from enum import Enum, auto
from functools import partial
from typing import Final, cast

import asyncpg

from streamfw.broker import Health
from streamfw.brokerkit.trouble import Trouble
from streamfw.contracts.supervisor import Supervisor
from streamfw.errors import BrokerError, BrokerRefused, BrokerUnavailable
from streamfw.util.cancellation import ended, to_its_end
from streamfw_postgres.optional_facts import fetch_facts

from .bookmarks import Bookmarks
from .comparison import SLOT_SQL, Comparison
from .continuity import Continuity
from .copying import Copier
from .distribution import Distribution
from .feed import Feed
from .gaps import gap_sentence
from .handover import Handover, Retired
from .invalidation import explained
from .monitor import SlotMonitor
from .pgoutput import Commit, Event, LogicalMessage, in_runs
from .plans import LogServer, SlotPlan
from .shards import Share
from .standby_lag import StandbyLag
from .stream import ReplicationStream

log = logging.getLogger("streamfw.postgres")
_LOOK: Final = 0.2  # seconds between two looks at a slot that another process reads
_STATUS: Final = 10.0  # seconds between two looks at the log that is kept for us
_PRECEDENCE: Final = 8.0  # seconds, more than the longest pause between two tries of the former reader
_SURE: Final = 0.9  # our limit for a silent connection, as a part of the server's
_PATIENT: Final = 900.0  # seconds of silence at most, after several tries at one position
_GROUP: Final = 500  # events that are shared out together
_REST: Final = 2.0  # seconds for the rest of a transaction, before another process reads on
_HANDOVER: Final = 10.0  # seconds for running handlers, before another process reads on
_READER: Final = SLOT_SQL.format("pg_postmaster_start_time()::text")


async def _error_of(work: Callable[[], Awaitable[None]]) -> BrokerError | Retired | None:
    """Run work beside a stream. Return an error that ends only this stream, and does not fail the connection."""
    try:
        await work()
    except (BrokerError, Retired) as error:
        return error
    return None


class _State(Enum):
    """The part of this process in reading a slot."""

    READING = auto()  # or trying to
    STANDING_BY = auto()  # another process reads or has precedence, our share is full, or the slot is retired
    LEAVING = auto()  # it hands its shard over


class _Precedence:
    """Decides which process reads after a server was restarted or promoted.

    Only the process that has read last knows whether that server still has all that was delivered. So the others leave
    the slot to that process for a while, and that process reads on even beyond its share.
    """

    def __init__(self, comparison: Comparison) -> None:
        self._comparison = comparison
        self._server_started = ""
        self._has_met_restart = False  # since this process last began to read
        self._yields_until = -math.inf

    @property
    def is_ours(self) -> bool:
        return self._has_met_restart and self._comparison.read_last

    @property
    def is_theirs(self) -> bool:
        return time.monotonic() < self._yields_until

    async def meet_server(self, started: str) -> None:
        """Compare the log of a server that was restarted or replaced, also if another process reads by now."""
        if started == self._server_started:
            return
        await self._comparison.compare()
        self._has_met_restart = bool(self._server_started)
        self._server_started = started
        if self._has_met_restart and not self._comparison.read_last:
            self._yields_until = time.monotonic() + _PRECEDENCE

    def note_other_reader(self) -> None:
        self._yields_until = -math.inf

    def note_own_reading(self) -> None:
        self._comparison.read_last = True
        self._has_met_restart = False


class _Streams:
    """Opens the streams of one slot, and keeps what each has to know of the one before."""

    def __init__(self, replicate: Callable[[str], Awaitable[asyncpg.Connection]], limit: int, timeout: float) -> None:
        self._replicate = replicate
        self._limit = limit
        self.timeout = timeout
        self._patience = timeout
        self.last_pid = 0
        """The server process that has last sent us the log."""

    async def open_to_compare(self) -> ReplicationStream:
        return ReplicationStream(await self._replicate("comparing the log"), self._limit, self.timeout)

    async def open_to_read(self) -> tuple[ReplicationStream, asyncpg.Connection]:
        connection = await self._replicate("reading the log")
        stream = ReplicationStream(connection, self._limit, self.timeout)
        stream.patience = self._patience
        return stream, connection

    def may_have_lost_slot(self, stream: ReplicationStream) -> bool:
        """Return whether the server has not heard from us for nearly as long as it waits."""
        return stream.silence >= _SURE * self.timeout

    async def close(self, stream: ReplicationStream, has_advanced: bool) -> None:
        """Close a stream, and decide how long the next one waits for a silent server."""
        if has_advanced:
            self._patience = self.timeout
        if stream.was_silent:  # it may be decoding a huge transaction, which a new connection begins again
            self._patience = min(2 * self._patience, _PATIENT)
        await stream.close()


class LogReader:
    """Reads one slot. `replicate` opens a replication connection. `timeout`: seconds without a sign of the server."""

    def __init__(
        self,
        plan: SlotPlan,
        server: LogServer,
        share: Share,
        replicate: Callable[[str], Awaitable[asyncpg.Connection]],
        timeout: float,
        changes: Distribution,
        copier: Copier,
        record: Continuity,
        tasks: Supervisor,
    ) -> None:
        self.plan = plan
        self.changes = changes
        self.error: BrokerError | None = None
        """Why nothing is read now. It ends the sources if it is not transient."""
        self.share = share
        self._server = server
        self._copier = copier
        self._record = record
        self._streams = _Streams(replicate, changes.limit, timeout)
        self._handover = Handover(server, plan, share.name)
        self._comparison = Comparison(
            plan, server.reader, changes, record, self._handover, self._streams.open_to_compare
        )
        self._standby = StandbyLag(server, plan, record.gaps, self._comparison.read_timeline)
        self.monitor = SlotMonitor(plan.slot, server, changes.routes, self._handover, self._standby)
        self._bookmarks = Bookmarks(server, plan, share, changes)
        self._precedence = _Precedence(self._comparison)
        self._state = _State.READING
        self._looked_at = -math.inf
        self._trouble = Trouble(log, f"reading slot {plan.slot}")
        self._stream: ReplicationStream | None = None
        self._tasks = tasks
        self._task: asyncio.Task[None] | None = None

    @property
    def leaving(self) -> bool:
        """Whether it hands its shard over."""
        return self._state is _State.LEAVING

    @property
    def lag(self) -> int:
        """Bytes of the log that we have not confirmed: of what the server has read, or of the primary's log while its
        changes wait for a standby."""
        if self._stream is None:
            return 0
        return max(0, max(self._stream.server_position, self._standby.committed) - self._stream.confirmed)

    @property
    def has_gap(self) -> bool:
        """Whether the slot has a gap that nobody has accepted."""
        return self._record.gaps.exist

    def attach(self, feed: Feed) -> None:
        """Add a source. Reading begins when all of the plan are there, or their changes would be missed."""
        self.changes.feeds[feed.wal.place] = feed
        self.changes.routes.sources[feed.wal.place] = feed
        if self.changes.complete:
            self._restart()  # if one was paused, its changes have to come again

    async def detach(self, feed: Feed) -> bool:
        """Remove a source. The others get nothing more, and can settle what they have. Return whether it was the last
        one, and reading has ended."""
        self.changes.feeds.pop(feed.wal.place, None)
        if not self.changes.feeds and self._task is not None:
            await ended([self._task])
            self._task = None
            self.share.leave(self.plan.shard)
        return not self.changes.feeds

    def _restart(self) -> None:
        """Read on from the last confirmed position. The changes that are here are lost."""
        before = self._task
        if before is not None:
            before.cancel()
            self._stream = None  # or it would confirm what is lost
            self.changes.lose()
        self._task = self._tasks.spawn(f"reading slot {self.plan.slot}", self._run(before))

    def pace(self) -> None:
        """Read without haste while other processes handle the changes of all sources."""
        if self._stream is not None:
            self._stream.leisurely = all(feed.following for feed in self.changes.feeds.values())

    def settle(self, numbers: list[int]) -> None:
        """Settle changes, and confirm the transactions that have ended with them."""
        self.changes.settle(numbers)
        self._confirm()

    def _confirm(self) -> None:
        position = self.changes.positions.confirm()
        if self._stream is None:
            return
        if self.changes.positions.awaited is not None:
            self._stream.confirm(0, False)
        else:
            self._stream.confirm(position, self.changes.positions.all_settled and not self.changes.is_under_way)

    # -- taking the slot

    async def _run(self, before: asyncio.Task[None] | None) -> None:
        if before is not None:
            await ended([before])
        pause = _LOOK
        while True:
            try:
                if await self._is_free():
                    self.changes.routes.divided |= await self._handover.begin()
                    await self._follow()
            except Retired:
                await self._retire()
                return
            except BrokerError as error:
                if isinstance(error.__cause__, asyncpg.ObjectInUseError):  # another process was faster
                    continue
                self._tell(explained(error, self.plan.slot))
                if not error.transient:
                    return
                self._trouble.failed(error)
                await self._suspend_without_lock()
                pause = min(2 * pause, 5.0)
            except Exception as error:
                self._tell(BrokerRefused(f"Postgres: reading the log: {error!r}"))
                raise
            else:
                pause = _LOOK
            self.share.leave(self.plan.shard)
            await self._let_others_try()
            await asyncio.sleep(pause * random.uniform(0.75, 1.25))

    async def _retire(self) -> None:
        """Stand by for good, because this surplus slot needs no reader any more."""
        self._state = _State.STANDING_BY
        self.changes.lose()
        self._tell(None)
        await self._let_others_try()
        while self._record.gaps.stored:  # they go to the first shard, whose reader has seen them by then
            await asyncio.sleep(_STATUS)
            with suppress(BrokerError):
                await self._record.gaps.refresh()

    async def _suspend_without_lock(self) -> None:
        """Suspend subscribers with an order or a limit, unless the slot's lock is still ours. That stops all their
        shards, so a shard that fails again gives up its changes if another one could go on."""
        feeds = [feed for feed in self.changes.feeds.values() if feed.needs_the_slot]
        if not feeds or not self.changes.positions.open:
            return
        if self.share.connected and any(feed.is_held for feed in feeds):
            self.changes.lose()
            return
        with suppress(BrokerError):
            if await self.share.own(self.plan.shard):
                return
        for feed in feeds:
            feed.suspend()

    async def _let_others_try(self) -> None:
        """Unlock the slot after an error, unless changes are still here."""
        if not self.changes.positions.open:
            try:
                await self.share.disown(self.plan.shard)
            except BrokerError:
                pass  # the server unlocks it when the session ends

    def _tell(self, error: BrokerError | None) -> None:
        self.error = error
        for feed in self.changes.feeds.values():
            feed.wake()
            if error is not None and not error.transient:
                feed.fail()

    async def _is_free(self) -> bool:
        """Return whether this process may read the slot, and no other one does. If one does, or has done so, our
        changes are its own now."""
        await self.share.look()
        if self._state is _State.STANDING_BY:
            await self._look_as_standby()
            if self.error is None and not (self.share.has_room or self._comparison.read_last):
                return False  # otherwise each process would keep asking for the shards of all others

        found = await fetch_facts(self._server.reader, _READER, self.plan.slot)
        ((active, confirmed, started),) = await self._comparison.of_slot(found)
        await self._precedence.meet_server(started)
        if active and active == self._streams.last_pid:  # the server has not noticed that this connection is gone
            await self._server.reader.fetch("select pg_terminate_backend($1)", active)
            return False
        if active or confirmed > self.changes.positions.confirmed:
            self._comparison.read_last = False
            self.changes.lose()
        if active:
            self._precedence.note_other_reader()
        elif await self._take_shard():
            self._state = _State.READING
            return True

        self._state = _State.STANDING_BY
        self._tell(None)
        if not active:
            self.changes.lose()
        self.share.leave(self.plan.shard)
        await self.share.disown(self.plan.shard)
        return False

    async def _look_as_standby(self) -> None:
        if time.monotonic() - self._looked_at > _STATUS:
            await self._record.gaps.refresh()
            if self.plan.shard == 0:  # which every number of shards has
                await self._handover.check()
            self._looked_at = time.monotonic()

    async def _take_shard(self) -> bool:
        """Try to add an unread slot to our share, and to lock it."""
        if self._precedence.is_theirs:
            return False
        return self.share.take(self.plan.shard, self._precedence.is_ours) and await self.share.own(self.plan.shard)

    # -- one connection

    async def _follow(self) -> None:
        """Read until the connection is lost. Raises `BrokerError`."""
        tasks = self._tasks.child()
        stream, connection = await self._streams.open_to_read()
        began_at = self.changes.positions.confirmed
        losses = None
        leaving = tasks.spawn("counting the readers", _error_of(partial(self.share.exceeded, self.plan.shard)))
        try:
            start = await self._comparison.resume(stream)
            self._standby.timeline = self.changes.positions.history.timelines[-1]
            began_at = self.changes.positions.confirmed
            losses = self.changes.losses
            await self._start(stream, start)
            self._streams.last_pid = connection.get_server_pid()
            self._read_from(stream)
            beside = self._spawn_beside(tasks)
            for task in (leaving, *beside):
                task.add_done_callback(lambda _: stream.arrived.set())
            while not (leaving.done() or self._handover.finished):
                await self._distribute(stream)
                for task in beside:
                    if task.done() and (error := task.result()):
                        raise error
            self._state = _State.LEAVING
            await self._give_up(stream)
        finally:
            if self.leaving:
                self._state = _State.READING
            await to_its_end(self._end_stream(stream, tasks, began_at, losses))

    async def _start(self, stream: ReplicationStream, start: int) -> None:
        """Ask the server for the log from `start`."""
        options = {
            "proto_version": "1",
            "publication_names": f'"{self.plan.publication}"',
            "messages": "true",
        }
        self.changes.routes.clear()
        # After a crash of a standby, its slot looks new, but this process knows that it has read until there.
        has_missed_nothing = start <= self._record.read_until and not self._record.gaps.exist
        if not (self._server.is_standby and has_missed_nothing):
            await self._copier.check_slot(self._server)
        await stream.configure(self.plan.slot, self.plan.failover and not self._server.is_standby)
        await self._bookmarks.take()
        await stream.start(self.plan.slot, options, start)

    def _read_from(self, stream: ReplicationStream) -> None:
        """Make a started stream the current one, and resume the sources."""
        self._stream = stream
        self.share.connected.add(self.plan.shard)
        self.changes.is_under_way = False
        self._precedence.note_own_reading()
        self._tell(None)
        for feed in self.changes.feeds.values():
            feed.resume()
        self._confirm()
        self.pace()

    def _spawn_beside(self, tasks: Supervisor) -> list[asyncio.Task[BrokerError | Retired | None]]:
        """Start the work that lasts as long as a stream."""
        copied = [source for source in self.plan.tables if source.snapshot]
        beside = [
            tasks.spawn("copying tables", _error_of(partial(self._copier.run, copied))),
            tasks.spawn("watching a slot", _error_of(self._watch)),
            tasks.spawn("keeping a slot's lock", _error_of(self._vouch)),
        ]
        if self._server.is_standby or self.plan.failover:
            beside.append(tasks.spawn("watching a standby", _error_of(self._watch_standby)))
        return beside

    async def _end_stream(
        self, stream: ReplicationStream, tasks: Supervisor, began_at: int, losses: int | None
    ) -> None:
        """End the stream and its tasks. Must not be cancelled, because an open stream keeps the slot from all other
        processes. `began_at` and `losses`: the confirmed position and the count of losses at the stream's start."""
        self.share.connected.discard(self.plan.shard)
        await tasks.close()
        if not self.changes.feeds:
            await self._leave_bookmark(stream)
        self._bookmarks.end_stream()
        was_suspended = self._stream is stream and self._streams.may_have_lost_slot(stream)
        self._stream = None
        self.monitor.status = None
        self.monitor.old_slot = None
        if losses == self.changes.losses:  # otherwise it may be a position in another log
            self.changes.positions.confirmed = max(self.changes.positions.confirmed, stream.confirmed)
            self._record.read_until = self.changes.positions.confirmed
        if was_suspended:  # The end of the connection was noticed before `_look_again` was called.
            self.changes.lose()
        await self._streams.close(stream, has_advanced=self.changes.positions.confirmed > began_at)

    async def _leave_bookmark(self, stream: ReplicationStream) -> None:
        if stream.error is None and not self._streams.may_have_lost_slot(stream):
            await self._bookmarks.store()

    async def _give_up(self, stream: ReplicationStream) -> None:
        """Leave this shard to another process. Transactions that have begun here are finished first, because a slot
        confirms only whole ones."""
        deadline = time.monotonic() + _REST
        feeds = self.changes.feeds.values()
        async with self.share.moving:
            while self.changes.positions.inside and time.monotonic() < deadline:
                await self._distribute(stream, needs_room=False)
            if all(await asyncio.gather(*(feed.rest(_HANDOVER) for feed in feeds))):
                end = self.changes.positions.begun()
                await asyncio.gather(*(feed.finish(end, _HANDOVER) for feed in feeds))
            await self._leave_bookmark(stream)
            self.changes.lose()
            await asyncio.gather(*(feed.wait_for_lost(_PATIENT) for feed in feeds))
            self.share.leave(self.plan.shard)
            await self.share.disown(self.plan.shard)

    async def _watch(self) -> None:
        while True:
            await self.monitor.look()
            await asyncio.sleep(_STATUS)
            self._trouble.worked()

    async def _watch_standby(self) -> None:
        pause = min([_STATUS, *(source.max_stall / 4 for source in self.plan.sources)])
        while True:
            await self._standby.look(self.changes.routes.table_oids, self._copier.place is not None)
            await asyncio.sleep(max(pause, _LOOK))

    async def _vouch(self) -> None:
        """Tell the pumps how long the changes are surely ours. The server gives the slot to another process if it does
        not hear from us."""
        while True:
            self._look_again()
            try:
                await self.share.own(self.plan.shard)
            except BrokerError as error:
                log.warning("%s: locking it: %s; trying again", self.plan.slot, error)
            await asyncio.sleep(self._streams.timeout / 5)

    def _look_again(self) -> None:
        """Renew, or read again if this process was suspended. Also called before a handler begins after that time."""
        stream = self._stream
        if stream is None:
            return
        if not self._streams.may_have_lost_slot(stream):
            seconds = stream.told_at + _SURE * self._streams.timeout - time.monotonic()
            for feed in self.changes.feeds.values():
                feed.valid_for(seconds, self._look_again)
            return
        log.warning("this process was suspended, or its event loop was blocked; reading %s again", self.plan.slot)
        stream.abort(BrokerUnavailable("Postgres: the log was not read in time"))
        self._restart()
        for feed in self.changes.feeds.values():
            feed.valid_for(self._streams.timeout, self._look_again)

    async def _distribute(self, stream: ReplicationStream, needs_room: bool = True) -> None:
        """Give what has arrived to the sources, or wait for it. `needs_room`: not while much is waiting there."""
        if not stream.events:
            self._prove((), stream.server_position)
            if stream.error is not None:
                raise stream.error
            await stream.arrived.wait()
            return
        if needs_room and not (self.changes.has_room and self.changes.complete) and stream.error is None:
            await self.changes.room.wait_for(1.0)
            return
        before = self._handover.events_before_mark(stream.events[:_GROUP])
        if not before and not await self._may_pass(stream):
            return
        self.changes.is_under_way = True
        events = stream.take(before or 1)
        self.monitor.preparing = time.monotonic()
        try:
            count = await self.changes.routes.prepare(events, self._copier.place)
        finally:
            self.monitor.preparing = None
        if count < len(events):
            stream.put_back(events[count:])
            del events[count:]
        self._prove(events)
        self.changes.positions.note(events)
        for event in in_runs(events):
            if isinstance(event, list):
                self.changes.put(event, None if self._copier.place is None else self._copier.changed)
            elif isinstance(event, Commit):
                self.changes.positions.end_transaction(event.end)
            elif isinstance(event, LogicalMessage):
                self._copier.marked(event)
                self.changes.put_message(event)
        self.changes.hold()
        self.changes.is_under_way = False
        self._confirm()
        await asyncio.sleep(0)

    async def _may_pass(self, stream: ReplicationStream) -> bool:
        """Wait a moment at the next event, which marks a new number of shards. Return whether reading goes on."""
        if stream.error is not None:
            raise stream.error
        mark = cast(LogicalMessage, stream.events[0])
        self._prove([mark])
        self.changes.positions.end_transaction(mark.transaction.lsn)  # the server sends the mark again from there
        self._confirm()
        if await self._handover.may_pass(mark, self.changes.positions.all_settled):
            return True
        await asyncio.sleep(_LOOK / 2)
        return False

    def _prove(self, events: Sequence[Event], position: int = 0) -> None:
        if not self.changes.positions.continues(events, position):
            self._stream = None  # or it would confirm what was skipped
            self._comparison.start_over()
            raise BrokerUnavailable(f"Postgres: slot {self.plan.slot!r} is read again, because its log has changed")

    # -- what observers read

    def unshared(self) -> Hashable:
        """Return a mark if changes have arrived that the sources should have got by now, and otherwise None."""
        stream = self._stream
        if stream is None or not stream.events or self.monitor.preparing is not None or self.leaving:
            return None
        if not (self.changes.has_room and self.changes.complete) or self._handover.since is not None:
            return None
        return self.plan.shard, self.changes.losses, self.changes.positions.end, stream.confirmed, id(stream.events[0])

    def health(self, max_retained: int, max_stall: float) -> Health:
        """Return whether the log is read, and has no gap. See `Wal` for the limits."""
        reading = self._health_of_reading(max_retained, max_stall)
        if not (gaps := self._record.gaps.stored):
            return reading
        if reading.ok:
            return Health(False, gap_sentence(gaps))
        return Health(False, f"{reading.detail}; {gap_sentence(gaps)}", reading.state)

    def _health_of_reading(self, max_retained: int, max_stall: float) -> Health:
        if self.error is not None:
            return Health.of_error(self.error)
        if not self.changes.complete:
            return Health(True, f"waits for the other subscribers of slot {self.plan.slot!r}", "standby")
        if self._state is _State.STANDING_BY:
            return Health(True, "standing by: another process reads the log", "standby")
        if self.leaving:
            return Health(True, "it hands a part of the log over to another process", "standby")
        if self._stream is None:
            return Health(False, "the log is not read yet", "away")
        if (trouble := self.monitor.trouble(max_retained, max_stall)) is not None:
            return Health(False, trouble)
        if cause := self._standby.cause():
            return Health(True, cause, "blocked")
        return Health(True)
