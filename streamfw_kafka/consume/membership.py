"""Membership in a consumer group: which partitions this member owns, and what is committed.

Theory of operation
    aiokafka rebalances eagerly. All partitions are revoked and then assigned again, most of them to the same member. In
    between, a **gate** is shut:

    - *revoked*: First the gate is shut. The pump stops starting handlers, and running ones may finish for
      `rebalance_drain` seconds, while the whole group waits. Then the positions are committed under the old generation.
      All state is kept. With an order, handlers that still run are cancelled before that, because we do not know yet
      which partitions will move. A thread is waited for as long as the group waits for us.
    - *assigned*: The committed offsets are read in one request. If a partition came back and its committed offset is
      the one that we committed, it keeps its state, its queued messages and its running handlers. Any other partition
      begins a new epoch, and what is left of an old epoch is dropped. Then every partition is seeked, the pump
      continues, and the gate opens last.

    The result of ``getmany`` counts only if the gate is open *when the call returns*. The records are then noted as
    open without any suspension in between. It would not be enough to compare epochs before and after the call: a call
    that lasted through a whole rebalance returns records that were read after our seek, and they would be lost.

    A commit is sent under the generation in which we got the partitions, or not at all. There is no suspension between
    that check and the request. A refused commit is dropped, and the next one is computed from scratch. If the group has
    removed this member (it was *fenced*), nothing is committed and nothing is kept, because other members own the
    partitions already.

    A member that cannot reach the server does not hear that it was removed. Shortly before its session can end, it
    stops beginning handlers, and with an order it cancels the running ones. It continues after the next accepted
    heartbeat. No heartbeats are sent while partitions are taken over. If that has taken as long as a session, no
    handler begins before the next one either.

    aiokafka only logs the exceptions of its listeners. So both listeners catch everything, and the next fetch raises
    it.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

from aiokafka import ConsumerRebalanceListener, TopicPartition
from aiokafka.errors import (
    IllegalStateError,
    KafkaError,
)

from streamfw.broker import Subscription
from streamfw.contracts.supervisor import Supervisor
from streamfw.errors import BrokerError, BrokerUnavailable
from streamfw_kafka.errors import translated
from streamfw_kafka.protocol.epochs import FetchGuard, Trail
from streamfw_kafka.protocol.group_consumer import GroupConsumer
from streamfw_kafka.settings import Settings

from .commits import Committer
from .partition import UNKNOWN, OwnedPartition
from .session import SURE, Session, limits_keys

log = logging.getLogger("streamfw.kafka")

LOOK = 0.2  # seconds between two checks for errors that keep the gate shut
SETTLE = 0.2  # seconds to settle the messages of threads that a handover has waited for
TAKE_OVER = 20.0  # seconds; no heartbeats are sent meanwhile, so this is well below the session timeout
First = Callable[[Collection[TopicPartition]], Awaitable[dict[TopicPartition, int]]]
Fence = Callable[[Collection[TopicPartition]], Awaitable[None]]
Inherit = Callable[[GroupConsumer, Collection[TopicPartition], dict[TopicPartition, tuple[int, str]]], Awaitable[None]]


class Phase(Enum):
    """Whether the gate is open, and why not."""

    READING = auto()
    REBALANCING = auto()  # from the revocation until the partitions are taken over
    HALTED = auto()  # by the member itself: before it joins, during a seek, and when it leaves


class _TakeOverSteps(NamedTuple):
    """What the joiner adds to a take-over, in this order.

    - `fence`: awaited with all partitions before their committed offsets are read.
    - `inherit`: is given the partitions and their commits, and replaces those that a shared group has passed.
    - `first`: returns where partitions without a committed offset begin.
    """

    fence: Fence | None
    inherit: Inherit | None
    first: First


@dataclass
class _Counts:
    kept: int = 0  # partitions that kept their state over a rebalance
    fresh: int = 0  # epochs that have begun; the number of the latest
    fenced: int = 0  # removals from the group


class Membership(ConsumerRebalanceListener):  # type: ignore[misc, unused-ignore]  # aiokafka has no types
    """The partitions of one consumer.

    - `first`, `inherit`, `fence`: see `_TakeOverSteps`.
    - `manual`: the partitions are not assigned by the group.
    - `thrown_out`: when the group removed this member or its predecessors.
    - `holder`: see `AttemptNotes`.
    - `pattern_word`: returns the word of `new_topics`.
    """

    def __init__(
        self,
        consumer: GroupConsumer,
        subscription: Subscription,
        settings: Settings,
        *,
        first: First,
        inherit: Inherit | None = None,
        fence: Fence | None = None,
        manual: bool = False,
        thrown_out: list[float] | None = None,
        holder: str = "",
        pattern_word: Callable[[], str] = str,
        owner: Supervisor | None = None,
    ) -> None:
        self.consumer = consumer
        self._subscription = subscription
        self._settings = settings
        self._steps = _TakeOverSteps(fence, inherit, first)
        self._holder = holder
        self._pattern_word = pattern_word
        self.manual = manual

        self.parts: dict[TopicPartition, OwnedPartition] = {}
        self.generation = UNKNOWN  # in which we got them
        self.rebalances = 0
        self.counts = _Counts()

        self.phase = Phase.HALTED
        self.closed = False  # no phase, because aiokafka may still rebalance while the member leaves
        self.opened = asyncio.Event()  # wakes a fetch at the gate, also for a failure or a stop
        self.failure: BrokerError | None = None
        self.unassigned: str | None = None  # for health: the partitions that a rebalance has left without an owner

        self.tasks = Supervisor(owner)
        self.chores = self.tasks.child()  # these tasks end before the last commit
        self.committer = Committer(self, subscription, settings)
        self._session = Session(subscription, settings, self._doubt, [] if thrown_out is None else thrown_out)
        FetchGuard(consumer._client, self._trail_at)
        consumer.on_heartbeat = self._heard

    def _trail_at(self, tp: TopicPartition, offset: int) -> Trail | None:
        part = self.parts.get(tp)
        return part.trail if part is not None and self.consumer.read_to(tp) == offset else None

    @property
    def gate(self) -> bool:
        """Whether the gate is open."""
        return self.phase is Phase.READING

    @property
    def rebalancing(self) -> bool:
        """Whether a rebalance has shut the gate."""
        return self.phase is Phase.REBALANCING

    @property
    def ours(self) -> bool:
        """Whether this member still owns its partitions, so that its commits are valid."""
        if self.manual:
            return True
        return self.generation > 0 and self.consumer.generation == self.generation

    def fail(self, error: BaseException, what: str) -> None:
        """Let the next fetch raise this error."""
        if self.failure is None:
            self.failure = error if isinstance(error, BrokerError) else translated(error, what)
        self.opened.set()
        self.consumer.interrupt()

    # -- the session

    def _heard(self, sent: float) -> None:
        """Note that the session was alive at this monotonic time."""
        if self.manual or self.closed:
            return
        is_alive = self._session.extend(sent)
        if is_alive and self._session.in_doubt and self.gate and self.ours:
            self._session.in_doubt = False
            self._drop_lost()

    def _doubt(self) -> None:
        if not self.parts:
            return
        if self.gate and not self._session.in_doubt:
            log.warning("%r: its session may end, so no handler runs until the server answers", self._subscription)
        self._session.in_doubt = True
        self.begin_nothing()

    def begin_nothing(self) -> None:
        """Start no new handlers and end the ordered ones, because the group has or may have removed this member. The
        pump continues when the member has joined again, or has learnt that it still is one."""
        self._subscription.pump.hold()
        self._subscription.pump.cancel_ordered(lambda _: True)

    async def hand_over(self, since: float) -> None:
        """End the ordered handlers. `since`: the monotonic time from which the group waits for this member."""
        settings = self._settings
        left = since + SURE * settings.rebalance_timeout - settings.heartbeat - time.monotonic()
        if not await self._subscription.pump.hand_over(left):
            text = "%r: a handler has outlasted rebalance_timeout=%g s; another process may handle its key meanwhile"
            log.warning(text, self._subscription, settings.rebalance_timeout)

    # -- rebalances

    async def on_partitions_revoked(self, revoked: set[TopicPartition]) -> None:
        """Called by aiokafka before it joins again. Heartbeats continue."""
        self.phase = Phase.REBALANCING
        self.opened.clear()
        if not self.parts:
            return
        try:
            await self._give_up()
        except Exception as error:
            self.fail(error, f"giving up partitions of group {self._subscription.group!r}")

    async def _give_up(self) -> None:
        was_ours = self.ours
        began = time.monotonic()
        self._subscription.pump.hold()
        if was_ours:
            await self._drain(began)
        if self._subscription.ordered_by is None:
            self.begin_nothing()  # A message that is still in its middleware may move with its partition.
        await self.committer.end_commit_in_flight()
        if was_ours:
            await self.committer.wait_written(self._settings.rebalance_drain)
            self.committer.let_go()
            await self.committer.commit()
        else:
            self._accept_removal()

    async def _drain(self, began: float) -> None:
        """Let running handlers finish. End the late ones that must not run beside those of the next owner."""
        pump = self._subscription.pump
        # With ordered or batched messages, a queued message may be older than finished ones. It would hold the
        # position back, and the finished ones would be repeated. So it may still run.
        is_quiet = await pump.quiesce(self._settings.rebalance_drain, holds_back)
        if self._subscription.ordered_by is not None:
            if not is_quiet:
                text = "%r: ordered handlers outlast rebalance_drain=%g s, so a rebalance may cancel them; raise it"
                log.warning(text, self._subscription, self._settings.rebalance_drain)
            await self.hand_over(began)
            await pump.quiesce(SETTLE)
        elif limits_keys(self._subscription) and not is_quiet:
            await self.hand_over(began)

    def _accept_removal(self) -> None:
        self.counts.fenced += 1
        self.consumer.forget_assignment()
        log.warning(
            "%r: we were taken for dead and left the group; what was not committed comes again", self._subscription
        )
        self.drop_all()
        if (twin := self._session.note_removal()) is not None:
            self.fail(twin, "")

    async def on_partitions_assigned(self, assigned: set[TopicPartition]) -> None:
        """Called by aiokafka after it has joined. No heartbeats are sent until it returns."""
        try:
            async with asyncio.timeout(TAKE_OVER):
                await self.take_over(assigned)
        except Exception as error:
            self.fail(error, f"taking over partitions in group {self._subscription.group!r}")

    async def take_over(self, assigned: Collection[TopicPartition]) -> None:
        """Start with exactly these partitions, or continue with those that were kept."""
        consumer = self.consumer
        if self._steps.fence is not None:
            await self._steps.fence(assigned)
        stable = self._steps.fence is not None
        left = {tp: part.committed for tp, part in self.parts.items()}
        committed = await consumer.committed_offsets(assigned, stable=stable) if assigned else {}
        if self._steps.inherit is not None:
            await self._steps.inherit(consumer, assigned, committed)
        unknown = [tp for tp in assigned if tp not in committed and not self._keeps(tp, UNKNOWN)]
        first = await self._steps.first(unknown) if unknown else {}
        pattern_word = self._pattern_word()
        before = self.parts
        self.parts = {}
        for tp in sorted(assigned):
            offset, text = committed.get(tp, (UNKNOWN, ""))
            part = before.get(tp)
            if part is not None and part.is_still_ours(offset, left[tp]):
                part.committed = max(part.committed, offset)
                part.notes.hold(True)
                self.counts.kept += 1
                before.pop(tp)
            else:
                part = self._new_part(tp, first.get(tp, offset), offset, text)
            if part.pattern_word != pattern_word:
                part.pattern_word = pattern_word
                part.notes.changes += 1
            self.parts[tp] = part
            consumer.seek(tp, part.mark.end)
        for part in before.values():
            self._end(part)
        self.generation = consumer.generation
        consumer.tell_assignor(self.generation)
        self._go_on()

    def _go_on(self) -> None:
        self._drop_lost()  # continue; a member that was fenced during a join gets no call of on_partitions_revoked
        if self.parts:
            log.info("group %r reads %s", self._subscription.group, ", ".join(map(_named, sorted(self.parts))))
        else:
            text = "group %r: other members read all partitions of %r"
            log.info(text, self._subscription.group, self._subscription.name)
        self.rebalances += 1
        self.committer.trouble = None  # reading the committed offsets has just worked
        self.phase = Phase.READING
        self._heard(self.consumer.assignment_asked_at)
        self.opened.set()
        self.committer.hurry()

    def _keeps(self, tp: TopicPartition, committed: int) -> bool:
        part = self.parts.get(tp)
        return part is not None and part.is_still_ours(committed, part.committed)

    def _new_part(self, tp: TopicPartition, start: int, committed: int, text: str = "") -> OwnedPartition:
        self.counts.fresh += 1
        return OwnedPartition(tp, start, committed, self.counts.fresh, text, self._holder)

    def restart(self, tp: TopicPartition, position: int) -> None:
        """Read a partition from another offset, as a new epoch. Its queued messages are dropped."""
        self._renew(tp, position, UNKNOWN)
        self.consumer.seek(tp, position)
        self.committer.hurry()
        self._drop_lost()

    def _renew(self, tp: TopicPartition, position: int, committed: int) -> None:
        old = self.parts.get(tp)
        if old is not None:
            self._end(old)
        self.parts[tp] = self._new_part(tp, position, committed)
        self.parts[tp].pattern_word = self._pattern_word()

    async def move(self, wanted: Mapping[TopicPartition, int], rebalances: int) -> None:
        """Read these partitions from other offsets, and commit those. This works like a rebalance: no new handlers
        start, running ones may finish, and all partitions are seeked, because the records of a read that is under way
        are discarded. `rebalances` is the number of rebalances when the partitions were chosen.

        Raises a `BrokerError`; then nothing has moved.
        """
        self.check_still(rebalances)
        pump = self._subscription.pump
        self.phase = Phase.HALTED
        self.opened.clear()
        pump.hold()
        try:
            await pump.quiesce(self._settings.rebalance_drain)
            await self.committer.end_commit_in_flight()
            self.check_still(rebalances, Phase.HALTED)
            await self.committer.run_seek(self._commit_move(wanted))
        except (KafkaError, TimeoutError) as error:
            raise translated(error, f"moving group {self._subscription.group!r}") from error
        finally:
            # Otherwise the rebalance opens the gate, or it stays shut.
            if self.phase is Phase.HALTED and not self.closed:
                self.phase = Phase.READING
                self.rewind()
                pump.release(drop=_is_lost)
                self.opened.set()
                if self._holder:
                    self.committer.hurry()

    def rewind(self) -> None:
        """Continue from our own positions. If ``getmany`` raised for one partition, the records that it had taken from
        others are lost, but aiokafka's positions are already behind them."""
        if not self.gate:
            return  # all partitions are seeked before the gate opens
        for tp, part in self.parts.items():
            try:
                self.consumer.seek(tp, part.mark.end)
            except IllegalStateError:  # the pattern now matches other topics, and a rebalance follows
                return

    def check_still(self, rebalances: int, phase: Phase = Phase.READING) -> None:
        """Raise `BrokerUnavailable` if the partitions have moved since `rebalances` rebalances, or `phase` is over."""
        if self.phase is not phase or self.rebalances != rebalances or not self.ours:
            raise BrokerUnavailable(f"{self._subscription!r}: its partitions are just moving; seek again")

    async def _commit_move(self, offsets: Mapping[TopicPartition, int]) -> bool:
        try:
            await self.consumer.commit_once(offsets, self._settings.commit_timeout)
        except BaseException:
            # The request may have arrived, so the old offset is committed again.
            for tp in offsets.keys() & self.parts.keys():
                self.parts[tp].committed = UNKNOWN
            raise
        if not self.closed:
            for tp, offset in offsets.items():
                self._renew(tp, offset, offset)
        return True

    def _end(self, part: OwnedPartition) -> None:
        part.live = False

    def begin_leaving(self) -> None:
        """Shut the gate, and wake a fetch that waits at it."""
        self.closed = True
        if self.gate:
            self.phase = Phase.HALTED
        self.opened.set()

    def drop_all(self) -> None:
        """Give up all partitions and drop their queued messages."""
        self._session.stop_timer()
        for part in self.parts.values():
            self._end(part)
        self.parts = {}
        self._drop_lost()
        self._subscription.pump.hold()

    def _drop_lost(self) -> None:
        """Continue the pump without lost deliveries. It has to be held first, or it would not look at its queue."""
        self._subscription.pump.hold()
        self._subscription.pump.release(drop=_is_lost)

    async def wait_opened(self) -> None:
        """Wait a moment for the gate to open. Raises a `BrokerError` if an error keeps it shut."""
        try:
            async with asyncio.timeout(LOOK):
                await self.opened.wait()
        except TimeoutError:
            pass
        self.raise_errors()

    def raise_errors(self) -> None:
        """Raise an error of the group that aiokafka keeps for the next read."""
        try:
            self.consumer.raise_errors()
        except KafkaError as error:
            raise translated(error, f"joining group {self._subscription.group!r}") from error

    def check(self) -> None:
        """Raise an error that happened in the background."""
        if self.failure is not None:
            raise self.failure
        if not self.consumer.coordinated and not self.closed and not self.manual:
            raise BrokerUnavailable(f"{self._subscription!r}: the client's group task has ended in silence")


def holds_back(delivery: object) -> bool:
    """See `Source.holds_back`."""
    part: OwnedPartition = delivery.part  # type: ignore[attr-defined]
    return part.live and part.mark.behind(delivery.offset)  # type: ignore[attr-defined]


def _named(tp: TopicPartition) -> str:
    return f"{tp.topic}-{tp.partition}"


def _is_lost(delivery: object) -> bool:
    part: OwnedPartition = delivery.part  # type: ignore[attr-defined]
    return not part.live
