"""Detects sources that have stopped without an error: a silent consumer, a lost membership, one message that blocks a
partition, or a server that does not answer.

Theory of operation
    Once a second the monitor compares positions and counters with the last time, without any I/O. Only if that leaves a
    doubt, it asks the server over another connection, at most every `ASK` seconds. It asks where partitions end that
    had no answered fetch lately, or that should have more records. Without own partitions, it asks who has them.

    - *Stalled*: The partition has more records, a fetch is waiting, the partition is not full, and its position has not
      moved for `STALL` seconds. After twice that time the source is opened again. If it then stalls at the same offset,
      the next attempt takes twice as long.
    - *Blocked*: The partition is full (`open_limit`, `window_limit`) behind one unsettled message. The client is not at
      fault, and a new source would read the same message again, so this is only reported.
    - *Fenced*, *no heartbeats*, *joining* and *no partitions* are explained at their methods.

    The monitor has its own clock, which advances by at most two seconds per look. If a process was suspended or blocked
    for an hour, nothing has waited for an hour.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Collection, Mapping
from datetime import UTC, datetime

from aiokafka import TopicPartition

from streamfw.broker import Health, SourceState
from streamfw.contracts.supervisor import DONE, Pause
from streamfw.errors import BrokerClosed, BrokerError, BrokerUnavailable
from streamfw_kafka.admin.group_status import PartitionStatus
from streamfw_kafka.protocol.link import quota_text
from streamfw_kafka.protocol.log_reader import record_at
from streamfw_kafka.protocol.records import message_id_of

from .joining import GroupJoiner
from .membership import Membership
from .partition import OwnedPartition

log = logging.getLogger("streamfw.kafka")

# Seconds of the monitor's own clock.
EVERY = 1.0  # between two looks
ASK = 5.0  # between two questions, and how long a position may stand before the server is asked
ANSWER = 5.0  # to wait for an answer
QUIET = 5.0  # without an answered heartbeat before it is reported
STALL = 30.0  # without progress before a partition counts as stalled
REMIND = 300.0  # between two warnings about the same blocked offset
PATIENCE = 32  # the longest delay before a stalled source is opened again, as a multiple of the first one


class _Seen:
    """What the monitor knows of a partition in its current epoch. Times are of the monitor's clock."""

    __slots__ = ("answer", "behind", "end", "full", "learned", "low", "moved", "part", "position", "warned")

    def __init__(self, part: OwnedPartition, now: float) -> None:
        self.part = part
        self.position = part.mark.end
        self.moved = now  # when the position last moved, or did not have to
        self.answer: int | None = None  # time of the last answered fetch
        self.end: int | None = None
        self.learned = now  # when the end was last heard
        self.behind: float | None = None  # since when the partition has records behind this position
        self.low = -1  # the offset that the partition is full behind,
        self.full: float | None = None  # and since when
        self.warned: tuple[int, float] | None = None  # the last warning: its offset and time

    def rest(self, now: float) -> None:
        """Note that the position does not have to move now."""
        self.moved = now
        self.behind = None


class SourceMonitor:
    """Monitors one source, also after it was opened again. `fetching` tells whether a fetch is waiting. `stands` tells
    whether a partition is damaged, which is reported elsewhere."""

    def __init__(
        self, opening: GroupJoiner, fetching: Callable[[], bool], stands: Callable[[OwnedPartition], bool]
    ) -> None:
        self._opening = opening
        self._settings = opening.settings
        self._cluster = opening.cluster
        self._subscription = opening.subscription
        self._fetching = fetching
        self._stands = stands
        self._manual = opening.topic.partitions is not None
        self._stood: dict[
            TopicPartition, tuple[int, int]
        ] = {}  # the offset that the source was opened again for, and the next delay
        self.clock = 0.0
        self._looked = 0.0

    def begin(self, group: Membership, now: float) -> None:
        """Monitor a new membership, from `now` on (loop time)."""
        self._group = group
        self._consumer = group.consumer
        self._looked = now
        self._seen: dict[TopicPartition, _Seen] = {}
        self._shut: float | None = None  # since when the gate is shut
        self._fenced: float | None = None  # since when this is no member, without joining again
        # The number of accepted heartbeats, and when the last one came.
        self._beats = -1
        self._beat_at = self.clock
        # Without own partitions: how many have no owner, and who has the others.
        self._free = 0
        self._elsewhere = ""
        self._free_since: float | None = None
        self._asked = self.clock - ASK
        self._unanswered = ""
        self._unwarned: dict[TopicPartition, str] = {}
        self._problems: list[tuple[SourceState, str]] = []
        self._details: list[str] = []

    async def step(self) -> None:
        """Wait a second, look, and ask the server in doubt."""
        await asyncio.sleep(EVERY)
        self.look(asyncio.get_running_loop().time())
        if self._in_doubt():
            self._group.chores.repeat("asking about the partitions", self._ask, retry=ASK)

    # -- results

    def health(self) -> Health:
        """Summarise the state in one line."""
        group = self._group
        if trouble := self._cluster.nodes.connector.login_trouble:
            return Health(False, trouble, "away")
        if group.closed:
            return Health(False, "it is being opened again", "away")
        if not group.gate and not group.rebalances:
            return Health(False, "joining the consumer group", "blocked")
        problems = list(self._problems)
        if group.committer.trouble is not None:
            problems.insert(0, ("blocked", f"commits are not accepted: {group.committer.trouble}"))
        if group.unassigned is not None:
            problems.append(("blocked", group.unassigned))
        if self._unanswered:
            problems.append(("away", self._unanswered))
        if problems:
            state = "away" if self._unanswered else problems[0][0]
            return Health(False, "; ".join(text for _, text in problems), state)
        known = self._known(lambda name: name != self._opening.retry_name)
        if self._opening.retry_name is not None:
            known += f"; retry topic: {self._known(lambda name: name == self._opening.retry_name)}"
        detail = "; ".join((known, *self._details))
        if not group.gate or not group.parts:
            return Health(True, detail, "standby")
        return Health(True, detail, "limited" if self._consumer.throttled else None)

    async def unread(self) -> list[tuple[TopicPartition, int]]:
        """Return the positions of our partitions that have more records and room for them. The server is asked only if
        the last known end suggests some."""
        if self._consumer.throttled:
            return []
        positions: dict[TopicPartition, int] = {}
        for tp, part in self._group.parts.items():
            position = self._consumer.read_to(tp)
            if position is None or part.full(*self._opening.limits()) or self._stands(part):
                continue
            if position < (self.end_of(tp) or 0):
                positions[tp] = position
        if not positions:
            return []
        ends = await self._cluster.latest(positions)
        return [(tp, position) for tp, position in positions.items() if position < ends[tp]]

    def _known(self, among: Callable[[str], bool]) -> str:
        parts = {tp: part for tp, part in list(self._group.parts.items()) if among(tp.topic)}
        return f"{len(parts)} partition{'' if len(parts) == 1 else 's'}, lag {self._lag(parts)}"

    def end_of(self, tp: TopicPartition) -> int | None:
        """Return where a partition ends, from the last fetch or the last question."""
        seen = self._seen.get(tp)
        part = self._group.parts.get(tp)
        answer, end = self._consumer.heard(tp)
        if seen is not None and seen.answer == answer:
            end = seen.end
        return None if end is None or part is None else max(end, part.mark.end)

    def status(self, part: OwnedPartition) -> PartitionStatus:
        """Return the state of a partition."""
        mark = part.mark.position
        end = self.end_of(part.tp)
        is_open = part.mark.open > 0
        return PartitionStatus(
            topic=part.tp.topic,
            partition=part.tp.partition,
            committed=None if part.committed < 0 else part.committed,
            mark=mark,
            read_to=max(part.mark.end, self._consumer.read_to(part.tp) or 0),
            open=part.mark.open,
            blocking=mark if is_open else None,
            since=part.since if is_open and part.blocking == mark else None,
            end=end,
            lag=None if end is None else max(0, end - mark),
        )

    def lag(self) -> int:
        """Return the number of messages between the settled positions and the ends of our partitions. Thread-safe."""
        return self._lag(dict(self._group.parts))

    def _lag(self, parts: Mapping[TopicPartition, OwnedPartition]) -> int:
        return sum(max(0, (self.end_of(tp) or 0) - part.low) for tp, part in parts.items())

    # -- looking

    def look(self, now: float) -> None:
        """Compare with the last look. `now` is loop time."""
        self.clock += min(now - self._looked, 2 * EVERY)
        self._looked = now
        self._problems = []
        self._details = []
        self._subscription.pump.crowded(None)
        group = self._group
        if group.failure is not None:
            self._consumer.interrupt()  # repeated, because a new `getmany` may have started
            self._subscription.pump.fetch_failure()
        if group.failure is not None or group.closed:
            return
        if not self._consumer.coordinated and not self._manual:
            self._fail("the client's group task has ended in silence")
        elif not self._consumer.reading:
            self._fail("the client's reading task has ended in silence")
        elif not group.gate:
            self._look_at_joining()
        else:
            self._shut = None
            self._look_at_quota()
            self._look_at_membership()
            self._seen = {tp: self._look_at(tp, part) for tp, part in group.parts.items()}
            if group.parts:
                self._free = 0
                self._free_since = None
                self._elsewhere = ""
            elif not self._manual:
                self._look_at_nothing()

    def _report(self, state: SourceState, text: str, fails_health: bool = True) -> None:
        if fails_health:
            self._problems.append((state, text))
        else:
            self._details.append(text)

    def _fail(self, why: str) -> None:
        """Let the runtime open the source again."""
        self._group.fail(BrokerUnavailable(f"{self._subscription!r}: {why}"), "")

    def _look_at_quota(self) -> None:
        """Report a throttle. Partitions that stand because of it are not stalled."""
        if pause := self._consumer.throttled:
            self._report("limited", quota_text(pause), pause > STALL)
            for seen in self._seen.values():
                seen.rest(self.clock)

    def _look_at_joining(self) -> None:
        """Check how long a rebalance takes. The group may wait up to `rebalance_timeout` for its slowest member."""
        if self._shut is None:
            self._shut = self.clock
        self._fenced = None
        self._beat_at = self.clock
        for seen in self._seen.values():
            seen.rest(self.clock)
        took = self.clock - self._shut
        limit = self._settings.rebalance_timeout
        if took <= limit:
            self._details.append("the group moves its partitions")
        elif took <= 2 * limit + self._settings.session_timeout:
            self._report("blocked", f"joining the consumer group for {took:.0f} s")
        else:
            self._fail(f"it did not come into its group for {took:.0f} s")

    def _look_at_membership(self) -> None:
        """Check the membership. aiokafka sends heartbeats while it is a member, and joins again as soon as the group
        has removed it."""
        if self._manual:
            return
        consumer = self._consumer
        now = self.clock
        patience = self._settings.session_timeout
        if self._group.ours:
            self._fenced = None
        elif self._fenced is None:
            self._fenced = now
        elif now - self._fenced > patience:
            self._fail("it is no member of its group any more, and does not join again")
            return
        elif now - self._fenced > QUIET:
            self._report("blocked", "no member of the group any more: others may have its partitions")
        if consumer.heartbeats != self._beats or self._fenced is not None:
            self._beats = consumer.heartbeats
            self._beat_at = now
        silent = now - self._beat_at
        if silent > max(QUIET, 3 * self._settings.heartbeat):
            what = "was answered" if consumer.beating else "was sent"
            self._report("away", f"no heartbeat {what} for {silent:.0f} s")
        if silent > patience and not consumer.beating:
            self._fail(f"no heartbeat was sent for {silent:.0f} s")

    def _look_at_nothing(self) -> None:
        """Check why there are no partitions. If a group has more members than partitions, some members get none. But if
        a partition has no owner, aiokafka has missed the assignment (#1187)."""
        if not self._free:
            self._free_since = None
            self._details.append(self._elsewhere or "no partitions")
        elif self._free_since is None:
            self._free_since = self.clock
        elif (took := self.clock - self._free_since) > 2 * STALL:
            self._fail(f"it was given no partition for {took:.0f} s, and nobody has {self._free} of them")
        elif took > STALL:
            self._report("stalled", f"no partitions, and nobody has {self._free} of them")

    def _look_at(self, tp: TopicPartition, part: OwnedPartition) -> _Seen:
        seen = self._seen.get(tp)
        if seen is None or seen.part is not part:
            seen = _Seen(part, self.clock)
        answer, end = self._consumer.heard(tp)
        if answer != seen.answer:
            seen.answer = answer
            seen.end = end
            seen.learned = self.clock
        position = self._consumer.read_to(tp)
        position = part.mark.end if position is None else position
        full = part.full(*self._opening.limits())
        if position != seen.position or full or not self._fetching() or self._stands(part):
            seen.position = position
            seen.rest(self.clock)
        if full:
            self._look_at_full(tp, part, seen)
            return seen
        if seen.full is not None:
            self._no_longer_full(tp, seen)
        if self.clock - seen.moved > ASK and (hidden := self._consumer.hidden(tp)):
            self._details.append(f"{hidden} records of {_named(tp)} wait for the end of a transaction that is open")
        if seen.behind is not None:
            self._look_at_standing(tp, seen)
        elif part.blocking >= 0 and tp.topic != self._opening.retry_name and (age := time.time() - part.since) > STALL:
            self._details.append(f"offset {part.blocking} of {_named(tp)} is open for {age:.0f} s")
        return seen

    def _look_at_standing(self, tp: TopicPartition, seen: _Seen) -> None:
        assert seen.behind is not None
        took = self.clock - seen.behind
        if took < STALL:
            return
        where = (
            f"nothing is read of {_named(tp)} for {took:.0f} s, from {seen.position} on, though it ends at {seen.end}"
        )
        position, times = self._stood.get(tp, (-1, 1))
        times = times if position == seen.position else 1
        if took < 2 * STALL * times:
            self._report("stalled", where)
            return
        self._stood[tp] = seen.position, min(2 * times, PATIENCE)
        self._fail(where)

    # -- blocked partitions

    def _look_at_full(self, tp: TopicPartition, part: OwnedPartition, seen: _Seen) -> None:
        low = part.mark.position
        now = self.clock
        if seen.full is None or low != seen.low:
            seen.low = low
            seen.full = now
        took = now - seen.full
        if tp.topic == self._opening.retry_name:
            self._details.append(f"{_named(tp)} is full of messages that wait")
            return
        said = f"{_named(tp)} is full behind offset {low} ({part.mark.open} open)"
        self._report("blocked", said, took > STALL)
        pump = self._subscription.pump
        if took and (part.notes.pause_left(low) or not pump.at_work()):
            pump.crowded(f"{said}, by open_limit or window_limit")
        if took >= ASK and self._may_warn(seen):
            seen.warned = low, now
            self._unwarned[tp] = ""

    def _may_warn(self, seen: _Seen) -> bool:
        """Return whether a warning is due. Each blocked offset is reported once, and again after a while."""
        if seen.warned is None:
            return True
        low, when = seen.warned
        return self.clock - when >= (REMIND if low == seen.low else REMIND / 5)

    def _no_longer_full(self, tp: TopicPartition, seen: _Seen) -> None:
        seen.full = None
        self._unwarned.pop(tp, None)
        if seen.warned is not None:
            log.info("%r: %s is read on", self._subscription, _named(tp))

    async def _warn(self, tp: TopicPartition) -> None:
        part = self._group.parts.get(tp)
        settings = self._settings
        if part is None or not part.mark.open:
            return
        offset = part.mark.position
        since = part.since or time.time()
        record = await record_at(self._cluster.nodes, tp, offset)
        which = "unknown" if record is None or record.offset != offset else message_id_of(record)
        log.warning(
            "%r: %s is not read on. Offset %d (message %s) has not been settled since %s (%.0f s); from it on %d "
            "messages are open (open_limit=%d) of %d that were read (window_limit=%d). What does its handler wait for? "
            "(timeout= ends one that hangs.)",
            self._subscription, _named(tp), offset, which, datetime.fromtimestamp(since, UTC).isoformat(" ", "seconds"),
            time.time() - since, part.mark.open, settings.open_limit, part.mark.end - offset, settings.window_limit,
        )  # fmt: skip

    # -- asking the server

    def _in_doubt(self) -> bool:
        if self.clock - self._asked < ASK or self._group.closed:
            return False
        if self._shut is not None:  # a long rebalance: check that the group has a coordinator
            return self.clock - self._shut >= QUIET
        return bool(self._unanswered or self._unwarned or self._doubtful() or not self._group.parts)

    def _doubtful(self) -> list[TopicPartition]:
        """Return partitions without a recent answer, and those that stand although they have more records."""
        now = self.clock
        return [
            tp
            for tp, seen in self._seen.items()
            if now - seen.learned >= ASK or (now - seen.moved >= ASK and (seen.end or 0) > seen.position)
        ]

    async def _ask(self) -> Pause:
        self._asked = self.clock
        try:
            async with asyncio.timeout(ANSWER):
                if self._group.parts and self._shut is None:
                    await self._ask_for_ends(self._doubtful() or list(self._group.parts))
                else:
                    await self._ask_for_the_others()
        except TimeoutError:
            self._unanswered = f"the server does not answer: nothing for {ANSWER:g} s"
        except BrokerClosed:
            return DONE
        except BrokerError as error:
            self._unanswered = f"the server does not answer: {error}" if error.transient else str(error)
        else:
            self._unanswered = ""
        for tp in list(self._unwarned):
            del self._unwarned[tp]
            await self._warn(tp)
        return DONE

    async def _ask_for_ends(self, partitions: Collection[TopicPartition]) -> None:
        asked = {tp: seen.position for tp in partitions if (seen := self._seen.get(tp)) is not None}
        for tp, end in (await self._cluster.latest(asked)).items():
            seen = self._seen.get(tp)
            if seen is None:
                continue
            seen.end = end
            seen.learned = self.clock
            if seen.position != asked[tp] or end <= seen.position:
                seen.behind = None
            elif seen.behind is None:
                seen.behind = self.clock

    async def _ask_for_the_others(self) -> None:
        group = await self._cluster.group(self._subscription.group)
        if group.state != "Stable":
            return
        every = {
            TopicPartition(name, number)
            for name in self._consumer.subscription()
            for number in await self._cluster.partitions(name)
        }
        held = {tp for member in group.members for tp in member.partitions}
        self._free = len(every - held)
        self._elsewhere = (
            f"no partitions: the group has {len(group.members)} members, who have all {len(every)} of them"
        )


def _named(tp: TopicPartition) -> str:
    return f"{tp.topic}-{tp.partition}"
