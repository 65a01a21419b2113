"""The relay of an outbox.

It is an ordinary subscriber of the store, in order by key. It publishes each batch to the broker, and ends the rows
that the broker has accepted. If it dies in between, they are published again, with the same message id.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial

import msgspec

from streamfw.broker import Broker, Health
from streamfw.brokerkit.signal import Signal
from streamfw.brokerkit.trouble import Trouble
from streamfw.component import Component, RunningApp, UsingSubscriber
from streamfw.declaration import Batch, Declaration
from streamfw.errors import ArgumentError, BrokerError, PublishError, Unroutable
from streamfw.failures.publishes import is_final
from streamfw.message import Headers, Message, Outgoing
from streamfw.middleware import Next
from streamfw.outcome import DeadLetter, Outcome, Retry
from streamfw.util.clock import wall_time

from .delays import Delays
from .held import Answer, Held, is_left, is_of_name
from .outbox import LATE, Forward, Outbox, aged, origin_of, queue_of, restored
from .ownership import Origin, spelt
from .refusals import Refusals
from .relay_registry import KnownRelay, RelayStore
from .sharing import GROUP, HERE, Sharing, queue_to
from .store import OutboxSources

__all__ = ["Relay"]

logger = logging.getLogger("streamfw")
LOOK_EVERY = 3.0  # seconds between two looks for rows without a relay
Outcomes = list[Outcome | None]


class Relay(Component):
    """Sends the stored messages of `broker`. It stands among the middleware of its subscribers, so that it lives only
    in processes that run them."""

    def __init__(self, outbox: Outbox, store: Broker, broker: str, origin: Origin | None, forward: Forward) -> None:
        self.name = f"relay_{broker}"
        self._outbox, self._store = outbox, store
        self._delays = Delays(partial(forward, broker=broker, ordered=True))
        self._origin = origin if store.offers(RelayStore) else None
        self._queue, self._group = queue_of(broker), outbox.group
        self._task = f"relaying the outbox to broker {broker!r}"
        self._refusals = Refusals(self._task)
        self._sorting = Trouble(logger, f"sorting the messages of {self._queue!r}")
        self._retried_by = 0.0  # when the batch that failed last has had its next try
        self._sharing: Sharing | None = None
        self._held: Held | None = None
        self._stopped = Signal()

    def subscribers(self) -> list[Declaration]:
        """Return the subscriber of the common queue, and that of the target's own queue."""
        outbox, store = self._outbox, OutboxSources.of(self._store)
        common = store.emitted_source(self._queue) if outbox.emit else store.ordered_source(self._queue)
        found = [self._subscriber(self._sort, common, outbox.group)]
        if self._origin is not None and self._origin.target:
            found.append(self._subscriber(self._take, store.ordered_source(queue_to(self._queue, self._origin)), GROUP))
        return found

    def _subscriber(
        self, handle: Callable[[Sequence[Message]], Awaitable[Outcomes]], source: object, group: str
    ) -> Declaration:
        async def relay(rows: list[Message]) -> list[Outcome | None]:
            return await _outcomes(rows, _share_headers(rows), handle)

        relay.__name__ = relay.__qualname__ = self.name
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
        if (origin := self._origin) is not None:
            me = KnownRelay(origin.app, origin.target, spelt(self._outbox.aliases), self._group, self._outbox.emit)
            sharing = Sharing(app.connection(self._outbox.store), self._queue, me)
            await sharing.announce()
            rows = sharing.registry.held()
            self._sharing = sharing
            self._held = None if rows is None else Held(self._outbox, sharing, rows, self._send, self._task)

    async def run(self) -> None:
        """Stay known to the other relays, look for rows without one, and send held rows."""
        async with asyncio.TaskGroup() as tasks:
            if self._held is not None:
                tasks.create_task(self._held.run(LOOK_EVERY))
            if self._sharing is not None:
                await self._look_after(self._sharing)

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
        reasons = [self._refusals.reason(), held, self._sorting.text, stranded]
        return Health(not any(reasons), "; ".join(filter(None, reasons)))

    def gauges(self) -> dict[str, float]:
        """The number of targets with waiting messages and no running relay, and that of held messages."""
        if self._sharing is None:
            return {}
        held = 0 if self._held is None else self._held.count
        return {"targets_without_relay": len(self._sharing.strays), "held": held}

    # -- relaying

    async def _sort(self, rows: Sequence[Message]) -> Outcomes:
        if (sharing := self._sharing) is None:
            return await self._deliver(rows, ())
        outcomes: Outcomes = [None] * len(rows)
        ways: list[str | None] = [self._queue] * len(rows)
        try:
            look = await sharing.look()
            ways = await sharing.sort(rows, look)
            own = [place for place, way in enumerate(ways) if way == HERE]
            for place, outcome in zip(own, await self._deliver([rows[place] for place in own], look.held), strict=True):
                if isinstance(outcome, Retry) and (self._outbox.emit or not sharing.alone):
                    ways[place] = sharing.queue  # here it would hold the log, or the same key of another app
                else:
                    outcomes[place] = outcome
            if leaving := [(row, way) for row, way in zip(rows, ways, strict=True) if way]:
                await sharing.hand_over(leaving)
        except BrokerError as error:
            self._store_failed(error)
            return [Retry() if way else outcome for way, outcome in zip(ways, outcomes, strict=True)]
        if not any(outcomes):
            self._sorting.worked()
        return outcomes

    async def _take(self, rows: Sequence[Message]) -> Outcomes:
        assert self._sharing is not None
        try:
            look = await self._sharing.look()
        except BrokerError as error:
            self._store_failed(error)
            return [Retry() for _ in rows]
        doubles = dict.fromkeys(self._sharing.doubles(rows, look.relays))
        return await _outcomes(rows, doubles, partial(self._deliver, held=look.held))

    def _store_failed(self, error: BrokerError) -> None:
        self._sorting.failed(error)
        self._retried_by = time.monotonic() + 2 * self._outbox.backoff.max + LOOK_EVERY

    async def _deliver(self, rows: Sequence[Message], held: Sequence[str]) -> Outcomes:
        """Send rows, or move them to held queues. `held`: those that have rows. After any other failure, a row is
        tried again in its place, and holds back its key."""
        ended: dict[int, Outcome | None] = {}
        places: Sequence[int] = range(len(rows))
        try:
            while places:
                places, held = await self._deliver_some(rows, places, held, ended)
        except BrokerError as error:
            self._store_failed(error)
        return [ended[place] if place in ended else Retry() for place in range(len(rows))]

    async def _deliver_some(
        self, rows: Sequence[Message], places: Sequence[int], held: Sequence[str], ended: dict[int, Outcome | None]
    ) -> tuple[list[int], Sequence[str]]:
        """Add outcomes to `ended`. Return the places that only a refused row has stopped, and the held queues."""
        sharing = None if self._held is None else self._sharing
        ways: dict[int, str] = {}
        if sharing is not None and held:
            behind = await sharing.behind_held([rows[place] for place in places], held)
            ways = {places[index]: way for index, way in behind.items()}
        free = [place for place in places if place not in ways]
        sent = [rows[place] for place in free]
        answers = dict(zip(free, await self._send(sent), strict=True))
        if not ways and not any(answers.values()):
            self._refusals.note(sent, [None] * len(sent), self._outbox.backoff.max)
            ended |= dict.fromkeys(free)
            return [], held
        again: list[int] = []
        leaving: dict[int, str] = {}
        staying: dict[int, PublishError] = {}
        goes_on: dict[str | None, bool] = {}  # for each key with a failure
        for place in places:
            answer, key = answers.get(place), rows[place].key
            if answer is None and place not in ways:
                ended[place] = None
            elif isinstance(answer, DeadLetter):
                ended[place] = answer
                goes_on.setdefault(key, True)
            elif key is not None and key in goes_on:  # it was not sent
                if goes_on[key]:
                    again.append(place)
            elif answer is None:
                leaving[place] = ways[place]
            elif sharing is not None and is_of_name(answer):
                leaving[place], goes_on[key] = sharing.held_queue(rows[place], is_left(answer)), True
            else:
                staying[place], goes_on[key] = answer, False
        tried = [place for place in free if place in ended or place in leaving or place in staying]
        self._refusals.note([rows[one] for one in tried], list(map(staying.get, tried)), self._outbox.backoff.max)
        if leaving and sharing is not None and self._held is not None:
            await sharing.hand_over([(rows[place], way) for place, way in leaving.items()])
            ended |= dict.fromkeys(leaving)
            self._held.wake()
        return again, list({*held, *leaving.values()})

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
        errors = await self._delays.send(readable, messages, of_others=self._of_other_apps(readable))
        for place, message, refusal in zip(places, messages, errors, strict=True):
            if refusal is None or (isinstance(refusal, Unroutable) and message.is_reply):  # the requester is gone
                continue
            answers[place] = DeadLetter(f"{type(refusal).__name__}: {refusal}") if is_final(refusal) else refusal
        return answers

    def _of_other_apps(self, rows: Sequence[Message]) -> set[int]:
        """Return the places of the rows that a neighbour has stored. Most rows share their headers."""
        others: set[int] = set()
        if self._origin is None:
            return others
        headers: object = None
        is_own = True
        for place, row in enumerate(rows):
            if row.raw_headers is not headers:
                headers, origin = row.raw_headers, origin_of(row)
                is_own = origin is None or origin.may_be(self._origin.app) or origin.app in self._outbox.aliases
            if not is_own:
                others.add(place)
        return others


async def _outcomes(
    rows: Sequence[Message],
    known: Mapping[int, Outcome | None],
    handle: Callable[[Sequence[Message]], Awaitable[Outcomes]],
) -> Outcomes:
    """Return an outcome per row: the `known` ones by place, and those that `handle` gives the other rows."""
    if not known:
        return await handle(rows)
    rest = [row for place, row in enumerate(rows) if place not in known]
    outcomes = iter(await handle(rest) if rest else ())
    return [known[place] if place in known else next(outcomes) for place in range(len(rows))]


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
