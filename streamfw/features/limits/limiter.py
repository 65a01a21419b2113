"""Keeps the limits of a subscriber; see `Limit`.

Theory of operation
    Each limit is a *gate*, which knows how many handlers run, or when the last ones began. For limits of the whole
    subscriber, a worker waits before its handler begins. So no more messages are fetched than can be handled soon.
    For limits of a key, the message waits instead, and its worker takes another one. A handler passes all
    its gates at the moment it begins, so a wait for one limit uses up nothing of another.

    If a limit holds over several processes, the source says how many permits this one has (`Permits`). Rates
    are also stored (`Reservations`), and so are the kinds of limits that the source cannot divide.

    The waiters of a lock stay in their table, if the source asks for the permits before it claims (`Locks`).

    The subscription of a template always has a limiter, whose last gate is the `Crew` of that template.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import chain, islice
from typing import Any

from streamfw.broker import Delivery, Subscription
from streamfw.brokerkit.signal import Signal
from streamfw.brokerkit.store.host import HOST
from streamfw.contracts.limits import Limit, LimitKind, NamedLimit
from streamfw.contracts.slot import SLOT, Slot
from streamfw.contracts.supervisor import Supervisor
from streamfw.message import JOB
from streamfw.outcome import NotYet
from streamfw.vocabulary.middleware import Call

from .crew import Crew
from .crew_member import CrewMember
from .gate import Gate
from .reservations import MOST, Reservations

__all__ = ["Limiter", "by_key", "limited"]

_PARKED = 3600.0  # seconds after which a parked message looks again by itself
_INTERRUPTED = 0.05  # seconds until a message whose worker had to stop waiting is tried again
_MANY = 1000  # keys from which unused ones are looked for
_CALLED = 1.0  # seconds after which a resumed message may have left the process, so the next one is resumed
_SOON = 0.25  # seconds of work whose keys are reserved together
# seconds; see `Limiter.send_away`.
_AWAY = 1.0
_LONGEST_AWAY = 300.0
_APART = 0.005
_INSTANT = 1e-6  # the shortest timer


class _Key:
    """The gates of one key, and its waiting messages. `called` was resumed and has not begun yet."""

    __slots__ = ("away_until", "begun_at", "called", "gates", "parked", "timer")

    def __init__(self, name: str, limits: Iterable[Limit], is_stored: Callable[[Limit], bool]) -> None:
        self.gates = [Gate(limit, name, is_stored(limit)) for limit in limits]
        self.parked: OrderedDict[int, Delivery] = OrderedDict()
        self.called: Delivery | None = None
        self.timer: asyncio.TimerHandle | None = None
        self.begun_at = -math.inf
        self.away_until = -math.inf


class Limiter:
    """The limits of one subscriber, also over a pause. It is the `Permits` of its source, except for the kinds
    `in_store`, which `reservations` alone keeps. They may also take over the limits of the group; see `connect`."""

    def __init__(
        self, limits: Sequence[Limit], reservations: Reservations | None = None, in_store: Collection[LimitKind] = ()
    ) -> None:
        self._shared = reservations.shared if reservations is not None else {}
        limits = _strictest(limits, self._shared)
        self._in_store = in_store
        self._of_keys = [limit for limit in limits if limit.by == "key"]
        self._gates = [Gate(limit, None, self._is_stored(limit)) for limit in limits if limit.by is None]

        self.total = None if "group" in in_store else _total_of_group(limits)
        self._of_group = [] if self.total is None else [gate for gate in self._gates if gate.limit.kind]
        self.by_key = "key" not in in_store and any(map(_needs_one_process_per_key, limits))
        self.running_per_key = _running_per_key(limits)
        self.counts_running_by_key = self.by_key and self.running_per_key is not None
        self.only_named_keys = all(map(_is_named_key, limits))
        self._are_locks = all(map(_is_lock, limits))
        self.are_claimed = False
        self.awaited: Collection[str] = ()

        stores = self._of_group or any(self._is_stored(one) or one.is_shared_rate for one in limits)
        self._reservations = reservations if stores else None
        self._stored: Reservations | None = None  # the same, if it has a store
        self._resume: Callable[[Delivery], bool] = lambda message: False
        self._upcoming: Callable[[], Iterable[Delivery]] = tuple
        self._keys: dict[str, _Key] = {}
        self._many = _MANY
        self._line: OrderedDict[Signal, Delivery | None] = OrderedDict()  # the workers that wait
        self._recent: deque[float] = deque(maxlen=MOST)  # the last begins
        self._away: Counter[int] = Counter()  # messages at their source, by the monotonic second of their return
        self._all_back_at = -math.inf  # when the last of them is due again, by the monotonic clock
        self._new_pause = 0.0  # the longest of their pauses that `_all_back_at` does not include yet
        self._open = True
        self.deadline = math.inf  # of a drain, by the loop's clock; no worker waits for a rate beyond it
        self.member: CrewMember | None = None

    def join(self, crew: Crew) -> None:
        """Also wait for a worker of a template."""
        self.member = CrewMember(crew, self._wake)
        self.only_named_keys = False

    @property
    def waits_for_crew(self) -> bool:
        """Whether the subscription waits for a worker of its template."""
        return self.member is not None and self.member.is_waiting

    def caps(self, workers: int) -> bool:
        """Return whether a limit for each process would let no further worker run."""
        limits = [gate.limit for gate in self._gates]
        return any(one.each_process and one.per is None and one.count <= workers for one in limits)

    def _is_stored(self, limit: Limit) -> bool:
        return limit.kind in self._in_store or id(limit) in self._shared

    # -- for the pump

    async def connect(self, subscription: Subscription) -> None:
        """Find the store of the rates, before the source opens. If the group's limits can be reserved, the source gets
        no `total` to divide. Raises `BrokerError`."""
        if self._reservations is None:
            return
        has_locks = self._are_locks and self.keeps_jobs_at_source and subscription.ordered_by is None
        subscription.locks = self if has_locks else None
        found = await self._reservations.open(subscription, needed=bool(self._in_store))
        if self.total is not None and await self._reservations.take_over(subscription, self._of_group):
            self.total = None
        reserves = bool(self._of_group) and self.total is None
        self._stored = self._reservations if found or reserves else None

    def open(
        self,
        resume: Callable[[Delivery], bool],
        upcoming: Callable[[], Iterable[Delivery]] = tuple,
        owner: Supervisor | None = None,
    ) -> None:
        """Begin. `resume` continues with a message that waits. It returns False if the message is gone. `upcoming`
        returns the messages that workers take next."""
        self._resume = resume
        self._upcoming = upcoming
        self._open = True
        if self._stored is not None:
            self._stored.start(owner or Supervisor(), self._wake)
        self.deadline = math.inf

    async def close(self) -> None:
        """Forget the waiting messages, and give unused reservations back. Raises `BrokerError`."""
        for key in self._keys.values():
            key.parked.clear()
            self._call_next(key)
        if self._stored is not None:
            await self._stored.close(chain(self._gates, *(key.gates for key in self._keys.values())))

    @property
    def trouble(self) -> str | None:
        """The reason why workers wait for the store of the rates."""
        return self._stored.trouble if self._stored is not None and (self._line or self.awaited) else None

    @property
    def in_line(self) -> int:
        """The number of messages that wait for a limit outside of the lanes: with a worker, or at their source."""
        now = time.monotonic()
        return len(self._line) + sum([count for second, count in list(self._away.items()) if second > now])

    @property
    def share_is_used(self) -> bool:
        """Whether a further message would wait for a limit, while another process might begin it."""
        now = asyncio.get_running_loop().time()
        shares = [gate for gate in self._gates if gate.limit.each_process or gate.count < gate.limit.count]
        if any(gate.used(now) + len(self._line) >= gate.count for gate in shares):
            return True
        return bool(self._line) and any(gate.refused_until > now for gate in self._of_group)

    def interrupt(self, close: bool = False) -> None:
        """Let no worker wait, because the pump is held. `close`: nor later ones."""
        self._open = not close
        line = self._line
        self._line = OrderedDict()
        for waiting in line:
            waiting.set()

    def send_away(self, message: Delivery) -> float:
        """Forget a waiting message that goes back to its source, and return its pause there.

        It is short, because a deploy may raise the limit. The messages of a key come back one after another, at about
        the pace of the key.
        """
        if message.key is None or (key := self._keys.get(message.key)) is None:
            self._new_pause = max(self._new_pause, _AWAY)
            return _AWAY
        now = asyncio.get_running_loop().time()
        key.parked.pop(id(message), None)
        pause = max(_AWAY, _timed_pause(key.gates, now), key.away_until - now + min(_APART, now - key.begun_at))
        key.away_until = now + min(pause, _LONGEST_AWAY)
        self._count_away(key.away_until - now)
        pause = math.ceil(4 * (key.away_until - now)) / 4  # equal pauses can share a statement
        self._new_pause = max(self._new_pause, pause)
        return pause

    def are_all_back(self) -> bool:
        """Return whether all messages of `send_away` are due again. Ask only when their settlements are stored, because
        a pause begins then."""
        now = time.monotonic()
        self._all_back_at = max(self._all_back_at, now + self._new_pause)
        self._new_pause = 0.0
        return now >= self._all_back_at

    def _count_away(self, pause: float) -> None:
        now = time.monotonic()
        if (second := int(now + pause)) not in self._away:
            self._away = Counter({later: count for later, count in self._away.items() if later > now})
        self._away[second] += 1

    def forget(self, message: Delivery) -> None:
        """Resume the next message of a key at once, if the resumed one will never begin."""
        if message.key is not None and (key := self._keys.get(message.key)) is not None and key.called is message:
            self._call_next(key)

    def waits_long(self, message: Delivery) -> bool:
        """Return whether the rate of its key keeps a message waiting for more than a second."""
        key = self._keys.get(message.key) if message.key is not None else None
        return key is not None and _timed_pause(key.gates, asyncio.get_running_loop().time()) > _AWAY

    @property
    def keeps_jobs_at_source(self) -> bool:
        """Whether jobs that cannot begin should wait at their source. They do under a `NamedLimit`, because only there
        does a unique job keep further messages with its unique key from being published. A blocking test publishes
        nothing meanwhile, and its ``settle`` would not wait for the message."""
        return self.only_named_keys and HOST.get() is None

    def must_wait_at_source(self, message: Delivery) -> bool:
        """Return whether a message that waits for its key goes back to its source."""
        return self.keeps_jobs_at_source and JOB in message.headers

    # -- for the source; see `Permits`

    @property
    def in_use(self) -> int:
        """See `Permits.in_use`."""
        now = asyncio.get_running_loop().time()
        total = self.total or 0
        return max(
            (math.ceil(gate.used(now) * total / gate.limit.count) for gate in self._gates if gate.limit.kind), default=0
        )

    def allow(self, count: int) -> None:
        """See `Permits.allow`."""
        assert self.total is not None
        for gate in self._gates:
            if gate.limit.kind:
                gate.count = gate.limit.count * count // self.total
        self._wake()

    async def reserve(self, keys: Collection[str]) -> set[str]:
        """See `Locks.reserve`."""
        if not self._open or self._stored is None:
            return set()
        now = asyncio.get_running_loop().time()
        self._forget_unused_keys(now)
        gates = {name: self._key_named(name).gates for name in keys}
        free = {name: own for name, own in gates.items() if _pause(own, now) <= 0}
        needed = [gate for own in free.values() for gate in own if gate.needs_reservation(now)]
        if needed:
            await self._stored.reserve_now(needed)
        return {name for name, own in free.items() if _pause(own, now) <= 0}

    def note_front(self, keys: Collection[str]) -> None:
        """See `Locks.note_front`."""

    # -- for the workers

    async def enter(self, message: Delivery | None = None, slot: Slot | None = None) -> bool:
        """Wait in line until the handler may begin. Return False if the wait was interrupted, if the message has to
        wait for its key, or if the deadline of the worker's `slot` has passed."""
        clock = asyncio.get_running_loop().time
        if not self._open and self._gates:  # with limits of keys alone, a drain can finish what holds a log back
            return False
        self._forget_unused_keys(clock())
        waiting = Signal()
        self._line[waiting] = message
        try:
            while waiting in self._line:
                if slot is not None and slot.deadline and slot.waited_too_long():
                    return False
                now = clock()
                key = self._key_of(message)
                if key is not None and _pause(key.gates, now) > 0:
                    return False
                gates = self._gates if key is None else self._gates + key.gates
                if not gates and self.member is None:
                    return True

                is_first = next(iter(self._line)) is waiting
                pause = _pause(self._gates, now) if is_first else math.inf
                outlasts_drain = self.deadline < now + pause < math.inf
                if outlasts_drain:
                    return False
                if pause > 0:
                    if is_first and self.member is not None:
                        self.member.withdraw("limiter")
                    await (waiting.wait() if pause == math.inf else waiting.wait_for(max(pause, _INSTANT)))
                elif self.member is not None and not self.member.ask("limiter"):
                    await waiting.wait()
                elif self._stored is not None and any(gate.needs_reservation(now) for gate in gates):
                    if not self._open and self._stored.trouble:
                        return False
                    self._stored.request(self._to_reserve)
                    await waiting.wait()
                else:
                    self._begin(gates, key, message, now)
                    return True
            return False
        finally:
            self._line.pop(waiting, None)
            if self.member is not None and not self._line:
                self.member.withdraw("limiter")
            self._wake()

    def _begin(self, gates: Sequence[Gate], key: _Key | None, message: Delivery | None, now: float) -> None:
        """Pass all gates at once, and let the next message of the key follow."""
        for gate in gates:
            gate.begin(now)
        if self.member is not None:
            self.member.begin()
        if key is not None:
            self._recent.append(now)
            key.begun_at = now
            key.parked.pop(id(message), None)
            self._call_next(key)

    def park(self, message: Delivery) -> float:
        """Return the seconds that a message waits after `enter` has refused it. Its key resumes it earlier."""
        now = asyncio.get_running_loop().time()
        key = self._key_of(message)
        if key is None or self.are_claimed or not self._open or _pause(key.gates, now) <= 0:
            return _INTERRUPTED
        key.parked[id(message)] = message
        if key.called is message:
            key.parked.move_to_end(id(message), last=False)
        key.called = None
        self._call_in(key, _pause(key.gates, now))
        return _PARKED

    def leave(self, message: Delivery | None = None) -> None:
        """Note that a handler has ended."""
        for gate in self._gates:
            gate.end()
        self._wake()
        if (key := self._key_of(message)) is not None:
            for gate in key.gates:
                gate.end()
            if key.called is None:
                self._call_next(key)

    def _wake(self) -> None:
        if self._line:
            next(iter(self._line)).set()

    # -- keys

    def _key_of(self, message: Delivery | None) -> _Key | None:
        if not self._of_keys or message is None or message.key is None:
            return None
        return self._key_named(message.key)

    def _key_named(self, name: str) -> _Key:
        if name not in self._keys:
            self._keys[name] = _Key(name, self._of_keys, self._is_stored)
        return self._keys[name]

    def _forget_unused_keys(self, now: float) -> None:
        """A key stays while the store is asked for it. A second gate would overwrite the entry of the first."""
        if len(self._keys) < self._many:
            return
        asked = {gate.key for gate in chain(*self._stored.asked)} if self._stored is not None else set()
        self._keys = {name: key for name, key in self._keys.items() if name in asked or _is_used(key, now)}
        self._many = _MANY + 2 * len(self._keys)

    def _call_next(self, key: _Key) -> None:
        """Resume the first waiting message of a key, as soon as its gates allow that."""
        key.called = None
        pause = _pause(key.gates, asyncio.get_running_loop().time())
        while pause <= 0 and key.parked:
            _, message = key.parked.popitem(last=False)
            if self._resume(message):
                key.called = message
                pause = _CALLED
        self._call_in(key, pause)

    def _call_in(self, key: _Key, pause: float) -> None:
        if key.timer is not None:
            key.timer.cancel()
            key.timer = None
        if key.parked and pause < math.inf:
            key.timer = asyncio.get_running_loop().call_later(max(pause, _INSTANT), self._call_next, key)

    def _to_reserve(self) -> list[Gate]:
        """Return the gates that the first worker in line needs, and those of messages that will begin soon."""
        now = asyncio.get_running_loop().time()
        if not self._line:
            return []
        sure = 1 if self._gates else len(self._line)
        likely = sum(begun > now - _SOON for begun in self._recent)
        gates = list(self._gates)
        for gate in gates:
            if gate.lease is not None:
                gate.lease.wanted = len(self._line)
        for place, message in enumerate(islice(chain(self._line.values(), self._upcoming()), sure + likely)):
            if (key := self._key_of(message)) is not None and _pause(key.gates, now) <= 0:
                gates += [gate for gate in key.gates if place < sure or _is_cheap(gate.limit)]
        needed = {(id(g.limit), g.key): g for g in gates if g.needs_reservation(now) and g.pause(now) <= 0}
        return list(needed.values())[:MOST]


def _pause(gates: Sequence[Gate], now: float) -> float:
    return max([gate.pause(now) for gate in gates], default=0.0)


def _timed_pause(gates: Sequence[Gate], now: float) -> float:
    """Like `_pause`, without the gates that wait for a running handler."""
    return max([pause for gate in gates if (pause := gate.pause(now)) < math.inf], default=0.0)


def _is_used(key: _Key, now: float) -> bool:
    return bool(key.parked) or any(
        gate.used(now) or gate.reserved_until > now or (gate.lease and gate.lease.permits) for gate in key.gates
    )


def _total_of_group(limits: Sequence[Limit]) -> int | None:
    return min((limit.count for limit in limits if limit.kind == "group"), default=None)


def _running_per_key(limits: Sequence[Limit]) -> int | None:
    return min((limit.count for limit in limits if limit.kind == "key" and limit.per is None), default=None)


def _needs_one_process_per_key(limit: Limit) -> bool:
    return limit.kind == "key" and not isinstance(limit, NamedLimit)


def _is_named_key(limit: Limit) -> bool:
    return isinstance(limit, NamedLimit) and limit.by is not None


def _is_lock(limit: Limit) -> bool:
    return _is_named_key(limit) and limit.count == 1 and limit.per is None


def _is_cheap(limit: Limit) -> bool:
    """Return whether a reservation that is never used costs at most a tenth of the rate, or a minute."""
    return limit.count >= 10 or (limit.per or 0) <= 60


def _strictest(limits: Sequence[Limit], shared: Collection[int]) -> list[Limit]:
    """Return one of the limits that differ only in their count, because they would share their entry in the store."""
    kinds: dict[object, Limit] = {}
    for limit in limits:
        kind = id(limit) if id(limit) in shared else (limit.per, limit.by, limit.each_process)
        if kind not in kinds or limit.count < kinds[kind].count:
            kinds[kind] = limit
    return list(kinds.values())


def by_key(with_key: Call, without_key: Call) -> Call:
    """Return a call in which messages without a key do not pay for the limits of keys."""

    def choose(message: Any) -> Any:
        return without_key(message) if message.key is None else with_key(message)

    return choose


def limited(call: Call, limiter: Limiter, batch: bool) -> Call:
    """Return `call` within these limits. The time limit of the handler does not include the wait."""

    async def call_within_limits(message: Any) -> Any:
        slot = SLOT.get()
        single = None if batch else message
        slot.wait()
        if not await limiter.enter(single, slot):
            return NotYet(_INTERRUPTED if batch else limiter.park(message))
        member = limiter.member
        began = 0.0 if member is None else member.last_begin
        try:
            if not batch and message.lost:  # while it waited; another process may have it by now
                return NotYet(_INTERRUPTED)
            slot.begin(in_thread=False)
            return await call(message)
        finally:
            if slot.left is None:  # otherwise the handler still runs, and its permits end as after a kill
                limiter.leave(single)
            if member is not None:
                member.end(time.monotonic() - began)

    return call_within_limits
