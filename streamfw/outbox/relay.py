"""The relay of an outbox.

It is an ordinary subscriber of the store, in order by key. It publishes each batch to the broker, and ends the rows
that the broker has accepted. If it dies in between, they are published again, with the same message id.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial

import msgspec

from streamfw.broker import Broker, Health
from streamfw.brokerkit.signal import Signal
from streamfw.brokerkit.trouble import Trouble
from streamfw.component import Component, RunningApp, UsingSubscriber
from streamfw.contracts.store.outbox import OutboxSources
from streamfw.contracts.store.relays import KnownRelay, RelayStore
from streamfw.errors import ArgumentError, BrokerError, NotRunning, PublishError, Unroutable
from streamfw.errors.publishes import is_final
from streamfw.message import Headers, Message, Outgoing
from streamfw.outcome import DeadLetter, Outcome, Retry
from streamfw.util.clock import wall_time
from streamfw.vocabulary.declaration import Batch, Declaration
from streamfw.vocabulary.middleware import Next

from .delays import Delays
from .fates import HERE, Fate, Move, outcomes_after_failure, outcomes_after_success
from .held import Answer, Held
from .held_names import is_left, is_of_name
from .outbox import LATE, Forward, Outbox, aged, common_source, origin_of, queue_of, restored
from .ownership import Origin, spelt
from .reach import Reach, Subscribers, is_outage
from .refusals import Refusals
from .sharing import GROUP, Look, Sharing, is_double, queue_to

logger = logging.getLogger("streamfw")
LOOK_EVERY = 3.0  # seconds between two looks for rows without a relay
Outcomes = list[Outcome | None]


class Relay(Component):
    """Sends the stored messages of `broker`. It stands among the middleware of its subscribers, so that it lives only
    in processes that run them. The app sets `running`. `forwarded` counts the messages that the broker has accepted in
    this run."""

    running: Subscribers

    def __init__(self, outbox: Outbox, store: Broker, broker: str, origin: Origin | None, forward: Forward) -> None:
        self.name = f"relay_{broker}"
        self._outbox = outbox
        self._store = store
        self._broker = broker
        self._delays = Delays(partial(forward, broker=broker, ordered=True))
        self._origin = origin if store.offers(RelayStore) else None
        self._queue = queue_of(broker)
        self._group = outbox.group
        self._task = f"relaying the outbox to broker {broker!r}"
        self._refusals = Refusals(self._task)
        self._sorting = Trouble(logger, f"sorting the messages of {self._queue!r}")
        self._retried_by = 0.0  # when the batch that failed last has had its next try
        self._sharing: Sharing | None = None
        self._held: Held | None = None
        self._reach: Reach | None = None
        self._senders: list[Callable[..., object]] = []  # the handlers that close their sources when it stands back
        self._stopped = Signal()
        self.forwarded = 0

    def subscribers(self) -> list[Declaration]:
        """Return the subscriber of the common queue, and that of the target's own queue."""
        outbox = self._outbox
        store = OutboxSources.of(self._store)
        common = common_source(outbox, self._store, self._broker)
        found = [self._subscriber(common, outbox.group, sorts=True)]
        if self._origin is not None and self._origin.target:
            own = store.ordered_source(queue_to(self._queue, self._origin))
            found.append(self._subscriber(own, GROUP, sorts=False))
        return found

    def _subscriber(self, source: object, group: str, sorts: bool) -> Declaration:
        async def relay(rows: list[Message]) -> list[Outcome | None]:
            if not (damaged := _share_headers(rows)):
                return await self._relay(rows, sorts)
            outcomes = iter(await self._relay([row for place, row in enumerate(rows) if place not in damaged], sorts))
            return [damaged.get(place) or next(outcomes) for place in range(len(rows))]

        relay.__name__ = self.name
        relay.__qualname__ = relay.__name__
        if not (sorts and self._outbox.emit):
            self._senders.append(relay)
        return Declaration(
            handler=relay,
            source=source,
            broker=self._outbox.store,
            group=group,
            ordered_by="key",
            batch=Batch(self._outbox.batch),
            workers=4,
            backoff=self._outbox.backoff,
            dead_letter=f"{self._queue}.dead",
            middleware=[self],
        )

    # -- as a component

    def __call__(self, message: object, call_next: Next) -> Awaitable[object]:
        """Pass a batch on."""
        return call_next(message)

    def for_subscriber(self, subscriber: UsingSubscriber) -> None:
        """Note the group, which the configuration may override."""
        if subscriber.subscription.name == self._queue:
            self._group = subscriber.subscription.group

    async def begin(self, app: RunningApp) -> None:
        """See `Component.begin`."""
        self.forwarded = 0
        if (origin := self._origin) is not None:
            me = KnownRelay(origin.app, origin.target, spelt(self._outbox.aliases), self._group, self._outbox.emit)
            sharing = Sharing(app.connection(self._outbox.store), self._queue, me)
            await sharing.announce()
            rows = sharing.registry.held()
            self._sharing = sharing
            self._held = None if rows is None else Held(self._outbox, sharing, rows, self._send, self._task)
            self._reach = None if rows is None else Reach(self._task, partial(app.connection, self._broker), LOOK_EVERY)

    async def run(self) -> None:
        """Stay known to the other relays, look for rows without one, and send held rows."""
        async with asyncio.TaskGroup() as tasks:
            if self._held is not None:
                tasks.create_task(self._held.run(LOOK_EVERY), name="streamfw sending held messages")
            if (sharing := self._sharing) is not None:
                watching = tasks.create_task(self._watch(sharing), name="streamfw watching a relay's broker")
                await self._look_after(sharing)
                watching.cancel()

    async def _watch(self, sharing: Sharing) -> None:
        """Stand back while the broker is out of reach; see `reach`."""
        if (reach := self._reach) is None or self._held is None or (turns := sharing.registry.held()) is None:
            return
        while not self.stopping:
            stood_back = reach.reason is not None
            try:
                await reach.look(sharing, turns, any(map(self.running.is_paused, self._senders)))
                self._held.stands_back = reach.reason is not None
                if stood_back and reach.reason is None and not reach.has_failed:
                    self._refusals.forget()
                    self.running.note_reached(self._broker)
                change = self.running.bring_back if reach.reason is None else self.running.set_aside
                for handler in self._senders:
                    await change(handler)
            except BrokerError as error:
                self._sorting.failed(error)
            except NotRunning:  # the app drains
                return
            await asyncio.sleep(LOOK_EVERY)

    async def _look_after(self, sharing: Sharing) -> None:
        while not self.stopping:
            try:
                await sharing.announce()
                if (await sharing.adopt()).held and self._held is not None:
                    self._held.wake()
                if time.monotonic() > self._retried_by:
                    self._sorting.worked()  # the store is back, or another process has taken that batch
            except BrokerError as error:
                self._sorting.failed(error)
                self._retried_by = 0.0
            if not self.stopping:
                await self._stopped.wait_for(LOOK_EVERY)
        with suppress(BrokerError):  # then it expires
            await sharing.announce(0.0)

    def stop(self) -> None:
        """See `Component.stop`."""
        self._stopped.set()
        if self._held is not None:
            self._held.stop()

    def health(self) -> Health:
        """Unhealthy while the store fails, the broker refuses, or rows that may be for it have no relay."""
        stranded = None if self._sharing is None else self._sharing.stranded
        held = None if self._held is None else self._held.reason
        away = None if self._reach is None else self._reach.reason
        reasons = [away or self._refusals.reason(), held, self._sorting.text, stranded]
        return Health(not any(reasons), "; ".join(filter(None, reasons)))

    def gauges(self) -> dict[str, float]:
        """The number of targets with waiting messages and no running relay, and that of held messages."""
        if self._sharing is None:
            return {}
        held = 0 if self._held is None else self._held.count
        return {"targets_without_relay": len(self._sharing.strays), "held": held}

    # -- relaying

    async def _relay(self, rows: Sequence[Message], sorts: bool) -> Outcomes:
        """Send rows, or move them to other queues. `sorts`: they come from the common queue."""
        if (sharing := self._sharing) is None:
            return outcomes_after_success(await self._deliver(rows, ()))

        fates: list[Fate] = [HERE] * len(rows)
        try:
            look = await sharing.look()
            fates = await sharing.sort(rows, look) if sorts else _skip_doubles(rows, look)
            fates = await self._deliver_own(rows, fates, look)
            if sorts and self._retry_blocks_others(look):
                fates = _move_retries(fates, sharing.queue)
            leaving = [(row, fate.queue) for row, fate in zip(rows, fates, strict=True) if isinstance(fate, Move)]
            if leaving:
                await sharing.hand_over(leaving)
        except BrokerError as error:
            self._sorting.failed(error)
            self._retried_by = time.monotonic() + 2 * self._outbox.backoff.max + LOOK_EVERY
            return outcomes_after_failure(fates)

        if sorts:
            self._sorting.worked()
        if self._held is not None and (held := sum(sharing.is_held(queue) for _, queue in leaving)):
            self._held.note_added(held)
        return outcomes_after_success(fates)

    def _retry_blocks_others(self, look: Look) -> bool:
        """Return whether a retry in the common queue would hold the log, or the same key of another app."""
        return self._outbox.emit or not look.alone

    async def _deliver_own(self, rows: Sequence[Message], fates: Sequence[Fate], look: Look) -> list[Fate]:
        """Deliver the rows whose fate is `HERE`, and return the fates of all rows after that."""
        own = [place for place, fate in enumerate(fates) if fate is HERE]
        delivered = await self._deliver([rows[place] for place in own], look.held)
        after = list(fates)
        for place, fate in zip(own, delivered, strict=True):
            after[place] = fate
        return after

    async def _deliver(self, rows: Sequence[Message], held: Sequence[str]) -> Sequence[Fate]:
        """Send the rows that follow none in the queues `held`. A row that is refused by name moves to such a queue.
        After any other failure, a row is tried again in its place, and holds back its key."""
        sharing = None if self._held is None else self._sharing
        behind: dict[int, str] = {}
        if sharing is not None and self._held is not None and held:
            behind = await sharing.behind_held(rows, held, self._held.accepted)
        free = [place for place in range(len(rows)) if place not in behind]
        answers = dict(zip(free, await self._send([rows[place] for place in free]), strict=True))
        fates: list[Fate] = [None] * len(rows)
        if not behind and not any(answers.values()):
            self._refusals.note(rows, [None] * len(rows), self._outbox.backoff.max)
            return fates
        pauses: dict[str | None, float | None] = {}  # for the rows behind a failure of their key, which were not sent
        tried: dict[int, PublishError | None] = {}
        for place, row in enumerate(rows):
            answer = answers.get(place)
            pause: float | None = 0.0
            if place in answers and not isinstance(answer, PublishError):
                fates[place] = answer
                tried[place] = None
            elif row.key in pauses:
                fates[place] = Retry(pauses[row.key])
            elif not isinstance(answer, PublishError):
                fates[place] = Move(behind[place])
            elif sharing is not None and is_of_name(answer):
                fates[place] = Move(sharing.held_queue(row, is_left(answer)))
                tried[place] = None
            else:
                pause = self._pause_after(row, answer)
                fates[place] = Retry(pause)
                tried[place] = answer
            if answer is not None and row.key is not None:
                pauses.setdefault(row.key, pause)
        self._refusals.note([rows[place] for place in tried], list(tried.values()), self._outbox.backoff.max)
        return fates

    def _pause_after(self, row: Message, error: PublishError) -> float | None:
        """Return the pause of a failed row, or None for the usual one. It stays short in an outage, because the next
        relay with the key waits for its end."""
        if self._reach is None or not is_outage(error):
            return None
        backoff = self._outbox.backoff
        return min(backoff.pause(row.attempt), max(backoff.first, LOOK_EVERY))

    async def _send(self, rows: Sequence[Message]) -> list[Answer]:
        """Publish rows in order by key. Only a message that its broker can never take becomes a dead letter."""
        answers: list[Answer] = [None] * len(rows)
        messages: list[Outgoing] = []
        places: list[int] = []
        now = wall_time()
        for place, row in enumerate(rows):
            try:
                messages.append(message := restored(row))
                if row.timestamp < now - LATE:  # saves a call for most rows
                    message.headers = aged(message.headers, row, now)
                places.append(place)
            except (ValueError, msgspec.DecodeError) as error:
                answers[place] = DeadLetter(f"no message of an outbox: {error}")
        if not messages:
            return answers
        readable = [rows[place] for place in places]
        send = partial(self._delays.send, readable, messages, is_own=lambda place: self._is_own(readable[place]))
        errors = await (send() if self._reach is None else self._reach.call(messages, send))
        for place, message, refusal in zip(places, messages, errors, strict=True):
            if refusal is None or (isinstance(refusal, Unroutable) and message.is_reply):  # the requester is gone
                continue
            answers[place] = DeadLetter(f"{type(refusal).__name__}: {refusal}") if is_final(refusal) else refusal
        self.forwarded += answers.count(None)
        return answers

    def _is_own(self, row: Message) -> bool:
        """Return whether this app has stored a row, and not a neighbour."""
        if self._origin is None or (origin := origin_of(row)) is None:
            return True
        return origin.may_be(self._origin.app) or origin.app in self._outbox.aliases


def _skip_doubles(rows: Sequence[Message], look: Look) -> list[Fate]:
    """Return the fates of rows from the relay's own queue. It sends all but those that another group sends."""
    return [None if is_double(row, look.relays) else HERE for row in rows]


def _move_retries(fates: Sequence[Fate], queue: str) -> list[Fate]:
    return [Move(queue) if isinstance(fate, Retry) else fate for fate in fates]


def _share_headers(rows: Sequence[Message]) -> dict[int, DeadLetter]:
    """Decode equal headers once. Most rows have only those of the outbox. Return the outcomes of unreadable rows."""
    decoded: dict[bytes, Headers] = {}
    damaged: dict[int, DeadLetter] = {}
    for place, row in enumerate(rows):
        if type(raw := row.raw_headers) is bytes and raw in decoded:
            row.raw_headers = decoded[raw]
            continue
        try:
            headers = row.headers
        except ArgumentError as error:
            damaged[place] = DeadLetter(f"no message of an outbox: {error}")
        else:
            if type(raw) is bytes:
                decoded[raw] = headers
    return damaged
