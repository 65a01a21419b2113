"""Tracked messages: published again until their consumer has acknowledged them.

    tracked = Tracked("db", ["orders"])
    app = App(.., brokers={"default": "amqp://..", "db": "postgres://.."}, publish_middleware=[tracked])  # publishes
    app = App(bill, .., middleware=[tracked])  # consumes

Theory of operation
    A publish to one of the names stores the message and returns. The component sends what was stored, in groups. The
    subscriber removes a message from the store when its handler has succeeded, or when it becomes a dead letter.
    Messages that are still there after a while are published again, with the same id.

    So a message survives a broker that is away, and one that loses its data. Unlike the outbox, this needs no
    transaction, but the store is needed on both sides. A copy of a finished message does not run; see `finished`. If
    the original is lost or refused, its copy comes after the later messages of its key.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Collection, Hashable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

import msgspec

from streamfw.broker import Health, UnitOfWork
from streamfw.brokerkit.option_errors import no_broker
from streamfw.brokerkit.signal import Signal
from streamfw.brokerkit.store.naming import APP_STORE, store_named
from streamfw.brokerkit.trouble import Trouble
from streamfw.component import ComponentUse, RunningApp, Sender, UsingSubscriber
from streamfw.contracts.broadcasts import is_broadcast
from streamfw.contracts.store.marks import MarkStore
from streamfw.contracts.store.relays import KnownRelay
from streamfw.contracts.store.tracked import TRACKED, TrackedMessages, TrackedStore
from streamfw.errors import BrokerError, BrokerUnavailable, OutcomeUnknown, PublishError, Rejected, Unavailable
from streamfw.errors.publishes import reported_by_caller
from streamfw.inbox.publishes import new_stamp
from streamfw.message import SEND, STAMP, Message, MessageBatch, Outgoing
from streamfw.outcome import ACK, Outcome
from streamfw.unit_of_work import CURRENT_UNIT, add_step
from streamfw.util.conversions import app_name_text
from streamfw.vocabulary.middleware import Middleware, Next, NextPublish, PublishMiddleware

from .acknowledging import Acknowledger, receipt_of
from .delays import Delays
from .finished import Finished
from .held_names import is_full
from .outbox import restored, row_of
from .ownership import UNNAMED, Origin, alias_mistakes, serves, spelt, target_of
from .probes import Probes
from .refusals import Refusals

logger = logging.getLogger("streamfw")
_GROUP: Final = 1000  # messages that are sent together
_MOST: Final = 10_000  # messages in memory for one broker; others are sent when they are due
_STRAY: Final = 15.0  # seconds; a running app looks for its due messages more often
_PROMPT: Final = 0.25  # of `again`; a subscriber allows a first send another half of it on its way
_MOST_BYTES: Final = 64 * 1024 * 1024
Row = Message | Outgoing


def _size(message: Row) -> int:
    return len(message.body) if isinstance(message.body, bytes) else 0


class _Target:
    """One broker: what is to be sent to it, and who waits for that."""

    def __init__(self, broker: str) -> None:
        self.broker = broker
        self.sender = KnownRelay(UNNAMED, "")
        self.stored_as = broker  # with the app and the address, once they are known
        self.refusals = Refusals(f"sending tracked messages to broker {broker!r}")
        self.strays = Trouble(logger, f"finding the sender of tracked messages to broker {broker!r}")
        self.stranded = False
        self.unsent: list[Row] = []  # as rows, so that their delay runs
        self.is_behind = False  # a send has failed, so `unsent` may be in the broker already, or due in the store
        self.prompt_until = math.inf  # after this time of the loop, a message in `unsent` may have a copy ahead of it
        self.is_looking = False  # `unsent` waits for the store's answer about due messages
        self.is_cut_off = False  # the latest send has failed
        self.is_sending = False  # its loop runs, so a direct send could overtake `unsent`
        self.bytes = 0
        self.arrived = Signal()
        self.delays: Delays
        self.probes: Probes


class Tracked(Sender):
    """Publishes messages again until their consumer has acknowledged them. Use it as publish middleware of the app that
    publishes, and as middleware of the subscriber that acknowledges. If several groups subscribe to a name, only one of
    them may have it.

    - `store`: the database that stores the messages (default: the app's `store`, or ``default``). The publishing and
      the subscribing app must use the same database.
    - `names`: the names to track.
    - `again`: seconds after which a message is published again if its subscriber has not acknowledged it. Set it to
      more than the time that a message usually waits in its queue.
    - `in_memory`: track messages even if their database is a memory broker, as in a `TestApp`. Memory is lost with the
      process, so by default `Tracked` stores nothing there, and messages are published as usual.
    - `aliases`: other URLs of this app's brokers, and names of other apps. Their messages are published again too.

    A publish returns when the message is stored. In a transaction of the store, it is stored with the commit or never.
    A message that goes into a transaction of its own broker or of an `Outbox`, or that waits in the app's `store`, is
    not tracked.
    """

    name = "tracked"

    def __init__(
        self,
        store: str = APP_STORE,
        names: Collection[str] = (),
        *,
        again: float = 60.0,
        in_memory: bool = False,
        aliases: Sequence[str] = (),
    ) -> None:
        self._store = store
        self._names = frozenset(names)
        self._again = again
        self._in_memory = in_memory
        self._given_store = store
        self._targets: dict[str, _Target] = {}
        self._aliases = aliases
        self._app_name = UNNAMED
        self._outboxes: Collection[str] = ()
        self._delayed: Collection[str] = ()
        self._reading = Trouble(logger, "reading tracked messages")
        self._acknowledger: Acknowledger | None = None
        self._waiting = 0
        self._oldest = 0.0
        self._sends = 0
        self._active = False
        self._app: RunningApp
        self._tracked: TrackedMessages

    @property
    def store(self) -> str:
        """The name of the broker that stores the messages."""
        return self._store

    def use_store(self, store: str | None) -> None:
        """Note the store of the app. Called at build."""
        self._store = store_named(self._given_store, store)

    def attach(self, app_name: str, outboxes: Collection[str], delayed: Collection[str] = ()) -> None:
        """Note the app that publishes, the store of its outbox, and the brokers whose `delayed` messages wait there.
        Called at build."""
        self._app_name = app_name
        self._outboxes = outboxes
        self._delayed = delayed

    # -- as a component

    def check(self, use: ComponentUse) -> Iterable[str]:
        """See `Component.check`."""
        given: object = self._store
        if not isinstance(given, str):
            yield "its first argument is the name of the store: write Tracked(names=['orders'])"
        elif (broker := use.brokers.get(self._store)) is None:
            yield f"{no_broker(self._store)} that could store the messages"
        elif not broker.offers(TrackedStore):
            how = "set the app's `store`, or name a database: Tracked('db', [..])"
            yield f"broker {self._store!r} cannot store the messages: {how}"
        if self._again < 1:
            yield f"again={self._again!r}: at least 1 second is needed"
        if use.publishes and not self._names:
            yield "as publish middleware it needs the names to track: Tracked('db', ['orders'])"
        for name in filter(is_broadcast, self._names):
            yield f"{name!r} is a broadcast, which nobody acknowledges: remove it from the names"
        yield from (wrong := list(alias_mistakes(self._aliases)))
        for name, broker in use.brokers.items() if use.publishes and not wrong else ():
            target = self._targets[name]
            address = target_of(broker, self._app_name)
            target.sender = KnownRelay(self._app_name, address, spelt(self._aliases))
            target.stored_as = msgspec.json.encode((name, self._app_name, address)).decode()
        groups: dict[tuple[str, str], str] = {}
        for one in use.subscribers:
            group = one.subscription.group
            if groups.setdefault((one.broker, one.subscription.name), group) != group:
                yield (
                    f"several groups of {one.subscription.name!r} have it, and the first one would end a message "
                    "for all: give it to one subscriber, as in @subscriber(.., middleware=[tracked])"
                )

    async def begin(self, app: RunningApp) -> None:
        """See `Component.begin`."""
        self._tracked = TrackedStore.of(app.connection(self._store)).tracked()
        self._app = app
        self._active = self._tracked.durable or self._in_memory
        self._acknowledger = None
        if self._active:
            self._acknowledger = Acknowledger(self._tracked, self._finished(app), self._again)
        for target in self._targets.values():
            target.delays = Delays(partial(app.forward, broker=target.broker, ordered=True))
            target.probes = Probes(3 * self._again)

    def _finished(self, app: RunningApp) -> Finished | None:
        """Return the marks of finished messages. None for a store of another package that cannot keep them."""
        store = app.connection(self._store)
        if not isinstance(store, MarkStore) or not store.marks().tagged:
            return None
        return Finished(self._app_name, store.marks)

    async def run(self) -> None:
        """Send what was stored, and remove what was acknowledged."""
        if self._acknowledger is not None:
            await asyncio.gather(self._acknowledger.run(), *(self._send(target) for target in self._targets.values()))

    def stop(self) -> None:
        """See `Component.stop`."""
        if self._acknowledger is not None:
            self._acknowledger.stop()
        for target in self._targets.values():
            target.arrived.set()

    async def close(self) -> None:
        """See `Component.close`."""
        if self._acknowledger is not None:
            await self._acknowledger.close()

    def health(self) -> Health:
        """Unhealthy while the store fails, a broker accepts nothing, or messages of this app have no sender."""
        reasons = [self._reading.text]
        if self._acknowledger is not None:
            reasons += [self._acknowledger.removing.text, self._acknowledger.looking.text]
        for target in self._targets.values():
            reasons += [target.refusals.reason(), target.strays.text if target.stranded else None]
        return Health(not any(reasons), "; ".join(filter(None, reasons)))

    def progress(self) -> Hashable:
        """See `Sender.progress`."""
        return self._sends

    async def due_messages(self) -> Collection[Hashable]:
        """See `Sender.due_messages`. Every running app sends what is due long before it counts here."""
        if not self._active or not self._targets:
            return ()
        overdue = [(stored_as, seconds) for stored_as, seconds in await self._tracked.overdue() if seconds > _STRAY]
        own = {name for target in self._targets.values() for name in (target.broker, target.stored_as)}
        unsent = [receipt_of(one.unsent[0]) for one in self._targets.values() if one.unsent and not one.is_looking]
        return [*unsent, *(stored_as for stored_as, _ in overdue if stored_as in own)]

    def gauges(self) -> dict[str, float]:
        """The number of stored messages, and the age of the oldest in seconds, at the last look."""
        return {"waiting": self._waiting, "oldest_seconds": self._oldest}

    def __call__(self, message: Any, call_next: Callable[[Any], Awaitable[object]]) -> Awaitable[object]:
        """Never called, because each broker and each subscriber has its own; see `for_publishes`."""
        raise NotImplementedError("a Tracked is middleware of an App or of a subscriber")

    # -- publishing

    def for_publishes(self, broker: str) -> PublishMiddleware:
        """Return the middleware for what is published to one broker."""
        target = self._targets.setdefault(broker, _Target(broker))

        async def track(message: Outgoing, call_next: NextPublish) -> object:
            if message.name not in self._names or not self._active or (message.delay and broker in self._delayed):
                return await call_next(message)
            unit = None if message.at_once else CURRENT_UNIT.get(None)
            if message.using is not None or message.unique is not None or self._is_of(unit, broker, *self._outboxes):
                return await call_next(message)
            stamp = new_stamp()
            message.headers = message.headers.merged({TRACKED: stamp, STAMP: stamp})
            row = row_of(message, broker)
            due = message.delay + self._again
            prompt_until = asyncio.get_running_loop().time() + _PROMPT * self._again
            try:
                if unit is not None and self._is_of(unit, self._store):
                    await self._tracked.add_in(unit, target.stored_as, [row], due)
                    await add_step(partial(self._stored, target, row, prompt_until))
                    return None
                await self._tracked.add(target.stored_as, [row], due)
            except BrokerError as error:
                kind = OutcomeUnknown if error.transient else Rejected
                raise kind(f"storing it: {error}", name=message.name, message_id=message.message_id) from error
            await self._stored(target, row, prompt_until)
            return None

        return track

    def _takes_in(self, unit: UnitOfWork, name: str) -> bool:
        """Return whether a message to `name` is stored in this transaction."""
        return name in self._names and self._active and self._is_of(unit, self._store)

    def _is_of(self, unit: UnitOfWork | None, *brokers: str) -> bool:
        """Return whether `unit` is a transaction of one of these brokers."""
        for broker in brokers:
            with suppress(BrokerUnavailable):  # away since the start
                if unit is not None and unit.belongs_to(self._app.connection(broker)):
                    return True
        return False

    async def _stored(self, target: _Target, row: Outgoing, prompt_until: float) -> None:
        if self.stopping and not target.is_sending:
            await self._forwarded(target, [row], prompt_until)
        elif len(target.unsent) < _MOST and target.bytes < _MOST_BYTES:
            target.unsent.append(row)
            target.prompt_until = min(target.prompt_until, prompt_until)
            target.bytes += _size(row)
            target.arrived.set()

    async def _send(self, target: _Target) -> None:
        target.is_sending = True
        try:
            await self._send_until_drained(target)
        finally:
            target.is_sending = False

    async def _send_until_drained(self, target: _Target) -> None:
        """Send new messages, and those that are due again. A failed message stays at the front."""
        loop = asyncio.get_running_loop()
        look_at = loop.time()
        while True:
            if not target.unsent:
                target.is_behind = False
                if self.stopping:
                    return
                await target.arrived.wait_for(look_at - loop.time())
            if loop.time() >= look_at:
                look_at = loop.time() + min(10.0, max(1.0, self._again / 10))
                target.is_looking = True
                due = await self._due(target)
                target.is_looking = False
                target.unsent += due
            batch = target.unsent[:_GROUP]
            target.unsent = target.unsent[_GROUP:]
            target.bytes = sum(map(_size, target.unsent))
            prompt_until = target.prompt_until
            if not target.unsent:
                target.prompt_until = math.inf
            failed = await self._forwarded(target, batch, prompt_until) if batch else []
            target.is_cut_off = bool(failed)
            if failed:
                if self.stopping:
                    return  # another process sends them when they are due
                target.unsent[:0] = failed
                target.is_behind = True
                await asyncio.sleep(1.0)

    async def _due(self, target: _Target) -> list[Row]:
        rows: list[Message] = []
        try:
            for stored_as in self._own(target, await self._tracked.overdue()):
                # A sender that does not reach the broker leaves the due messages to one that does.
                if not target.is_cut_off and len(target.unsent) < _MOST and target.bytes < _MOST_BYTES:
                    rows += await self._tracked.due(stored_as, self._again, _GROUP)
            self._waiting, self._oldest = await self._tracked.waiting()
            self._reading.worked()
        except BrokerError as error:
            if not error.transient:
                raise
            self._reading.failed(error)
        known = set(map(receipt_of, target.unsent))
        return [row for row in rows if receipt_of(row) not in known]

    def _own(self, target: _Target, overdue: Sequence[tuple[str, float]]) -> set[str]:
        """Return the names under which messages to this broker are stored, and report those without a sender. Earlier
        releases store them under the broker's name alone."""
        own = {target.broker, target.stored_as}
        strays: list[Origin] = []
        for stored_as, seconds in overdue:
            with suppress(msgspec.DecodeError):
                broker, app, address = msgspec.json.decode(stored_as, type=tuple[str, str, str])
                if broker == target.broker and serves(target.sender, Origin(app, address)):
                    own.add(stored_as)
                elif broker == target.broker and seconds > _STRAY:
                    strays.append(Origin(app, address))
        target.stranded = any(one.may_be(self._app_name) for one in strays)
        if strays:
            target.strays.failed(strays[0].advice("Tracked"))
        else:
            target.strays.worked()
        return own

    async def _forwarded(self, target: _Target, batch: Sequence[Row], prompt_until: float) -> list[Row]:
        """Send rows, and return those to be tried again soon. Those that the broker refuses are tried again when they
        are due."""
        messages = [restored(row) for row in batch]
        label = {SEND: new_stamp()}
        is_late = target.is_behind or asyncio.get_running_loop().time() > prompt_until
        for row, message in zip(batch, messages, strict=True):
            if is_late or isinstance(row, Message):  # only a prompt first send has no label
                message.headers = message.headers.merged(label)
        answers = await target.probes.send(batch, messages, partial(self._send_and_keep, target))
        self._sends += 1
        target.refusals.note(messages, answers, self._again)
        return [
            one for one, error in zip(batch, answers, strict=True) if isinstance(error, Unavailable | OutcomeUnknown)
        ]

    async def _send_and_keep(
        self, target: _Target, rows: Sequence[Row], messages: Sequence[Outgoing]
    ) -> Sequence[PublishError | None]:
        """Send messages. One that a full queue refuses may still reach another group, which then acknowledges it. So
        the store gets that message again under a new receipt, which no group has seen."""
        with reported_by_caller():
            answers = await target.delays.send(rows, messages)
        refused = [row for row, answer in zip(rows, answers, strict=True) if is_full(answer)]
        if not refused:
            return answers
        renewed: list[Outgoing] = []
        for row in refused:
            headers = row.headers.merged({TRACKED: new_stamp()})
            renewed.append(
                Outgoing(name=row.name, body=row.body, message_id=row.message_id, key=row.key, headers=headers)
            )
        while True:
            try:
                await self._tracked.add(target.stored_as, renewed, self._again)
                await self._tracked.acknowledge([receipt_of(row) for row in refused])
                return answers
            except BrokerError as error:
                if not error.transient:
                    raise
                self._reading.failed(error)
                await asyncio.sleep(1.0)

    # -- consuming

    def for_subscriber(self, subscriber: UsingSubscriber) -> Middleware:
        """Return the middleware of one subscriber."""
        self._app_name = app_name_text(subscriber.app) or self._app_name
        ordered = subscriber.subscription.ordered_by is not None

        def acknowledge(message: Message | MessageBatch, call_next: Next) -> Awaitable[object]:
            if self._acknowledger is None:
                return call_next(message)
            return self._acknowledger.handle(message, call_next, ordered)

        return acknowledge

    def message_ended(self, message: Message, outcome: Outcome) -> None:
        """See `Component.message_ended`."""
        if self._acknowledger is not None:
            self._acknowledger.end(message, is_duplicate=outcome is ACK)
