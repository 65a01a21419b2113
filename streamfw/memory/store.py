"""The messages of a memory broker: topics, one queue per group, and their size.

Theory of operation
    A published message becomes one `Stored` in the queue of each group of its topic. A topic without groups has one
    queue under the empty name. The first group to register renames it.

    In a queue, new messages with priority 0 are in a deque, in order. All others (with another priority, released, or
    delayed and now due) are in a heap by (priority, number). `take` merges the two, so a released message comes before
    later ones.

    Delayed messages are in a second heap, by `clock`. A queue sets one timer, for the earliest of them, and only while
    a source waits. A busy source promotes the due messages when it fetches. The clock is not the loop's, because
    uvloop's stands still during a turn and counts whole milliseconds, so a message could seem due too early. Tests set
    another clock that agrees with the loop's timers.

    No function here suspends. Waiting means a future, which is resolved by a new message or new room.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from copy import copy
from heapq import heappop, heappush
from typing import Any, NamedTuple

import msgspec

from streamfw.contracts.administration import Removal
from streamfw.contracts.unique import has_expired, placement
from streamfw.errors import BrokerRefused
from streamfw.features.limits.local_rates import MemoryRates
from streamfw.message import (
    EXPIRES,
    NO_HEADERS,
    ORIGIN,
    ORIGIN_GROUP,
    REPLY_TO,
    Headers,
    Message,
    Outgoing,
    Placed,
    Unique,
    dead_letter_headers,
    original_headers,
    with_due,
)
from streamfw.outcome import DeadLetter
from streamfw.util.clock import wall_time

from .jobs import JobTable

clock = time.monotonic
"""Measures delays, in seconds."""

UNCLAIMED = ""
"""The name of the queue of a topic without groups."""


class _UniqueKey(NamedTuple):
    """The numbers of the messages with one unique key, the id of the latest, and the end of the key's window."""

    seqs: set[int]
    message_id: str = ""
    until: float = 0.0


class Stored(msgspec.Struct, gc=False):
    """One message in one queue. `seq`: the message's number, the same in every queue. `attempt`: the number of
    deliveries that ended in a retry. `size`: the bytes that it takes of the capacity. `due`: when it is due
    by `clock`, unless that is its `timestamp`."""

    seq: int
    name: str
    body: bytes
    message_id: str
    key: str | None
    headers: Headers
    priority: int
    timestamp: float
    size: int
    may_ask: bool
    may_expire: bool
    due: float | None = None
    attempt: int = 0
    last_error: str = ""


class Queue:
    """The messages of one topic for one group, and the sources that share them."""

    __slots__ = (
        "_delayed",
        "_fresh",
        "_held",
        "_largest",
        "_members",
        "_returned",
        "_timer",
        "_waiting",
        "clock",
        "group",
        "in_work",
        "name",
        "owner",
    )

    def __init__(self, name: str, group: str, clock: Callable[[], float]) -> None:
        self.name = name
        self.group = group
        self.clock = clock
        self.owner: object | None = None
        self.in_work: dict[object, Callable[[], Iterable[int]]] = {}
        """For each source, returns the numbers of its current deliveries."""
        self._fresh: deque[Stored] = deque()
        self._returned: list[tuple[int, int, Stored]] = []
        self._delayed: list[tuple[float, int, Stored]] = []
        self._held: dict[str | None, float] = {}
        self._members: dict[object, bool] = {}
        self._waiting: dict[object, asyncio.Future[None]] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._largest = 1

    def __len__(self) -> int:
        """The number of ready and delayed messages, without current deliveries."""
        return len(self._fresh) + len(self._returned) + len(self._delayed)

    @property
    def ready(self) -> bool:
        """Whether a source could take a message now."""
        return bool(self._fresh or self._returned or (self._delayed and self._delayed[0][0] <= self.clock()))

    def first_ready(self) -> list[Stored]:
        """Return the first of the new, of the returned, and of the delayed messages that are due."""
        due = [entry for entry in self._delayed[:1] if entry[0] <= self.clock()]
        fresh = [self._fresh[0]] if self._fresh else []
        return fresh + [entry[2] for entry in (*self._returned[:1], *due)]

    # Messages

    def put(self, stored: Stored, due: float | None = None) -> None:
        """Add a new message, for now or for `due`, by `clock`."""
        if stored.size > self._largest:
            self._largest = stored.size
        if due is not None:
            heappush(self._delayed, (due, stored.seq, stored))
            self._set_timer()
            return
        if stored.priority:
            heappush(self._returned, (stored.priority, stored.seq, stored))
        else:
            self._fresh.append(stored)
        if self._waiting:
            self.wake()

    def put_back(self, stored: Stored, due: float | None = None) -> None:
        """Put a delivered message back to its former position, at once or at `due`."""
        if due is not None:
            self.put(stored, due)
            return
        heappush(self._returned, (stored.priority, stored.seq, stored))
        if self._waiting:
            self.wake()

    def hold(self, key: str | None, due: float) -> None:
        """Delay the messages of a key until `due`, when they are taken. They become due together, and so keep their
        order."""
        self._held[key] = due

    def retries(self) -> list[tuple[Stored, float, bool]]:
        """Return the waiting retries, each with its time and whether it holds its key."""
        failed = [(stored, due) for due, _, stored in sorted(self._delayed) if stored.attempt or stored.last_error]
        return [(stored, due, self._held.get(stored.key) == due) for stored, due in failed]

    def retry_now(self, message_ids: Collection[str]) -> int:
        """Make these retries due, with the messages behind them. Return their number."""
        chosen = [(stored, holds) for stored, _, holds in self.retries() if stored.message_id in message_ids]
        freed = {(stored.key, self._held.pop(stored.key, None)) for stored, holds in chosen if holds}
        behind = {seq for due, seq, stored in self._delayed if (stored.key, due) in freed}
        for stored, _ in chosen:
            stored.due = self.clock()
        for stored in self.remove(behind | {stored.seq for stored, _ in chosen}):
            self.put_back(stored)
        return len(chosen)

    def take_out(self, seqs: set[int], due: float | None = None) -> list[Stored]:
        """Like `remove`, for messages that end or get another time. A key that one of them holds is then free, or is
        held until `due`."""
        holders: dict[str | None, int] = {}
        for until, seq, stored in sorted(self._delayed) if self._held else ():
            if self._held.get(stored.key) == until:
                holders.setdefault(stored.key, seq)
        freed = {key: self._held.pop(key) for key, seq in holders.items() if seq in seqs}
        gone = self.remove(seqs)
        behind = {seq for until, seq, stored in self._delayed if freed.get(stored.key) == until}
        if due is not None:
            self._held.update(dict.fromkeys(freed, due))
        for stored in self.remove(behind) if behind else ():
            self.put_back(stored, due)
        return gone

    def copy_from(self, other: Queue) -> int:
        """Add copies of the messages of another queue. Return their bytes."""
        dues = {seq: due for due, seq, _ in other._delayed}
        messages = other.waiting_messages()
        for stored in messages:
            self.put(copy(stored), dues.get(stored.seq))
        return sum(stored.size for stored in messages)

    def take(self, limit: int, max_bytes: int) -> list[Stored]:
        """Take up to `limit` messages with at most `max_bytes` together. A larger message comes alone."""
        if self._delayed:
            self._promote()
        fresh = self._fresh
        count = min(limit, len(fresh))
        if self._returned or self._held or count * self._largest > max_bytes:
            return self._take_merged(limit, max_bytes)
        popleft = fresh.popleft
        return [popleft() for _ in range(count)]

    def _take_merged(self, limit: int, max_bytes: int) -> list[Stored]:
        fresh = self._fresh
        returned = self._returned
        taken: list[Stored] = []
        room = max_bytes
        while len(taken) < limit and (fresh or returned):
            from_heap = bool(returned) and (not fresh or returned[0][:2] < (0, fresh[0].seq))
            first = returned[0][2] if from_heap else fresh[0]
            due = self._held.get(first.key)
            if due is None and (room := room - first.size) < 0 and taken:
                break
            if from_heap:
                heappop(returned)
            else:
                fresh.popleft()
            if due is None:
                taken.append(first)
            else:
                heappush(self._delayed, (due, first.seq, first))
        return taken

    @property
    def members(self) -> Sequence[object]:
        """The sources that share this queue."""
        return list(self._members)

    def waiting_messages(self) -> list[Stored]:
        """Return all waiting messages in delivery order, the delayed ones last."""
        ready = [(0, s.seq, s) for s in self._fresh] + self._returned
        return [entry[2] for entry in sorted(ready)] + [entry[2] for entry in sorted(self._delayed)]

    def not_due(self, now: float) -> set[int]:
        """Return the numbers of the messages whose time has not come. Those behind a held key are due."""
        later = [(stored, due) for due, _, stored in self._delayed if due > now]
        return {one.seq for one, due in later if one.attempt or one.last_error or self._held.get(one.key) != due}

    def remove(self, seqs: set[int]) -> list[Stored]:
        """Remove these messages, ready or delayed. Return those that were here."""
        gone = [stored for stored in self.waiting_messages() if stored.seq in seqs]
        if gone:
            self._fresh = deque(s for s in self._fresh if s.seq not in seqs)
            self._returned = sorted(e for e in self._returned if e[1] not in seqs)
            self._delayed = sorted(e for e in self._delayed if e[1] not in seqs)
        return gone

    # Members and waiting

    def join(self, member: object, alone: bool) -> None:
        """Add a source. The first one that must be `alone` owns the queue until it leaves."""
        self._members[member] = alone
        if alone and self.owner is None:
            self.owner = member

    def leave(self, member: object) -> None:
        """Remove a source. If it owned the queue, the longest waiting one that must be alone takes over."""
        self._members.pop(member, None)
        self.in_work.pop(member, None)
        self.interrupt(member)
        if self.owner is member:
            self.owner = next((m for m, alone in self._members.items() if alone), None)
        self.wake()

    def serves(self, member: object) -> bool:
        """Return whether a source may take messages. All may if there is no owner."""
        return self.owner is None or self.owner is member

    async def wait(self, member: object) -> None:
        """Wait until there may be a message for this source, or until it is interrupted."""
        waiter = asyncio.get_running_loop().create_future()
        self._waiting[member] = waiter
        self._set_timer()
        try:
            await waiter
        finally:
            if self._waiting.get(member) is waiter:
                del self._waiting[member]

    def interrupt(self, member: object) -> None:
        """End the wait of a source."""
        waiter = self._waiting.pop(member, None)
        if waiter is not None and not waiter.done():
            waiter.set_result(None)

    def wake(self) -> None:
        """Wake the longest waiting source if there is a message. A source that has taken some calls it for the next."""
        if not self._waiting or not (self._fresh or self._returned):
            return
        member = self.owner if self.owner is not None else next(iter(self._waiting))
        self.interrupt(member)

    def _set_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._delayed and self._waiting:
            pause = max(0.0, self._delayed[0][0] - self.clock())
            self._timer = asyncio.get_running_loop().call_later(pause, self._on_timer)

    def _on_timer(self) -> None:
        # A timer may be early by the resolution of the loop's clock. Then nothing is due, and it is set again.
        self._timer = None
        self._promote()
        self.wake()
        self._set_timer()

    def _promote(self) -> None:
        delayed = self._delayed
        now = self.clock()
        while delayed and delayed[0][0] <= now:
            stored = heappop(delayed)[2]
            if self._held and self._held.get(stored.key, now) <= now:
                self._held.pop(stored.key, None)
            heappush(self._returned, (stored.priority, stored.seq, stored))


class Store:
    """All topics of one memory broker, or of all brokers with one name."""

    __slots__ = (
        "__weakref__",
        "_connections",
        "_loop",
        "_made_room",
        "_seq",
        "bytes",
        "clock",
        "count",
        "jobs",
        "marks",
        "rates",
        "rules",
        "schedules",
        "tag",
        "topics",
        "tracked",
        "turn",
        "unique",
    )

    def __init__(self) -> None:
        self.unique: dict[tuple[str, str], _UniqueKey] = {}
        self.topics: dict[str, dict[str, Queue]] = {}
        self.clock = clock
        self.schedules: dict[str, float] = {}
        self.rules: dict[str, str] = {}
        self.rates = MemoryRates()
        self.marks: dict[tuple[str, str], Any] = {}
        self.jobs = JobTable()
        self.tracked: dict[str, Any] = {}
        self.count = 0
        self.bytes = 0
        self.turn = asyncio.Lock()
        self._made_room: asyncio.Future[None] | None = None
        self.tag = 0  # the number of the next delivery, over all sources
        self._seq = 0
        self._connections = 0
        self._loop: asyncio.AbstractEventLoop | None = None

    def enter(self) -> None:
        """Count a connection. Raises `BrokerRefused` if another event loop has one, because there are no locks here."""
        loop = asyncio.get_running_loop()
        if self._connections and self._loop is not loop:
            raise BrokerRefused("this memory broker is in use by another event loop; give each loop one of its own")
        if self._loop is not loop:
            self._loop = loop
            self.turn = asyncio.Lock()
            self._made_room = None
        self._connections += 1

    def leave(self) -> None:
        self._connections -= 1

    # Topics and their queues

    def queues(self, name: str) -> dict[str, Queue]:
        """Return the queues of a topic by group. Without subscribers, there is one under the empty name."""
        queues = self.topics.get(name)
        if queues is None:
            queues = {UNCLAIMED: Queue(name, UNCLAIMED, self.clock)}
            self.topics[name] = queues
        return queues

    def register(self, name: str, group: str) -> Queue:
        """Return the queue of `group`. It is created if needed. The topic's first group takes over earlier messages."""
        queues = self.queues(name)
        queue = queues.get(group)
        if queue is None:
            queue = queues.pop(UNCLAIMED, None) or Queue(name, group, self.clock)
            queue.group = group
            queues[group] = queue
        return queue

    def register_all(self, name: str, groups: Sequence[str]) -> None:
        """Register groups together. If they are the topic's first ones, each gets the earlier messages."""
        kept = self.queues(name).get(UNCLAIMED)
        for group in groups:
            queue = self.register(name, group)
            if kept is not None and queue is not kept:
                self.bytes += queue.copy_from(kept)
                self.count += len(kept)

    def has_groups(self, name: str) -> bool:
        """Return whether this topic has a group."""
        return any(group != UNCLAIMED for group in self.topics.get(name, ()))

    def withdraw(self, name: str, group: str, leave: bool) -> int:
        """Remove a group and its waiting messages. `leave`: the topic keeps new messages for the next group."""
        queue = self.topics.get(name, {}).pop(group, None)
        if queue is None:
            return 0
        gone = queue.remove({stored.seq for stored in queue.waiting_messages()})
        self.free(len(gone), sum(stored.size for stored in gone))
        if not self.topics[name]:
            if leave:
                self.topics[name] = {UNCLAIMED: Queue(name, UNCLAIMED, self.clock)}
            else:
                del self.topics[name]
        return len(gone)

    # Messages

    def add(self, message: Outgoing, size: int, stamp: float) -> None:
        """Store one message for every group of its topic."""
        due = self.clock() + message.delay if message.delay > 0 else None
        self._put(message, size, stamp, None, due)

    def add_unique(self, message: Outgoing, size: int, stamp: float, unique: Unique, dry: bool = False) -> Placed:
        """Store one message for each group for which none with its unique key waits, or replace those that do.
        With `dry`, only return the answer."""
        now = self.clock()
        replaces = unique.if_waiting == "replace"
        seqs, identity, until = self.unique.get((message.name, unique.key), _UniqueKey(set()))
        queues = list(self.topics.get(message.name, {}).values()) if seqs else []
        waiting = [(queue, one) for queue in queues for one in queue.waiting_messages() if one.seq in seqs]
        untried = [(queue, one) for queue, one in waiting if not one.attempt and not replaces]
        served = {queue for queue, one in untried if not has_expired(one.headers, wall_time())}
        expired = {queue for queue, one in untried if one.message_id == identity} - served
        if expired and len(expired) == len(queues):
            until = 0.0
        serves_all = bool(served) and len(served) == len(queues)
        placed = placement(unique, message.message_id, identity, bool(waiting), serves_all, until > now)
        unique.replaced = tuple({one.message_id for _, one in waiting}) if replaces else ()
        if dry or placed.how == "kept":
            return placed
        if replaces:
            self.remove(message.name, seqs)
        self.add(message, size, stamp)
        for queue in served:
            if queue.remove({self._seq}):
                self.free(1, size)
        may_wait = {self._seq, *(one.seq for _, one in waiting), *(seqs & _in_work(queues))}  # a retry waits again
        until = now + unique.window if unique.window else 0.0
        self.unique[message.name, unique.key] = _UniqueKey(may_wait, message.message_id, until)
        self._forget_unused_keys(now)
        return placed

    def _forget_unused_keys(self, now: float) -> None:
        """Once unique keys far outnumber messages, remove those without a window or a waiting message."""
        if len(self.unique) <= 2 * self.count + 1000:
            return
        for (name, key), known in list(self.unique.items()):
            if known.until <= now and not self.waiting(name, known.seqs):
                del self.unique[name, key]

    def chosen(self, name: str, message_id: str | None, unique_key: str | None) -> set[int]:
        """Return the numbers of the waiting messages with this id or unique key."""
        if unique_key is not None:
            return self.unique.get((name, unique_key), _UniqueKey(set())).seqs
        queues = self.topics.get(name, {}).values()
        return {one.seq for queue in queues for one in queue.waiting_messages() if one.message_id == message_id}

    def waiting(self, name: str, seqs: set[int]) -> bool:
        """Return whether one of these messages waits for any group."""
        queues = self.topics.get(name, {}).values()
        return any(stored.seq in seqs for queue in queues for stored in queue.waiting_messages())

    def cancel(self, name: str, message_id: str | None, unique_key: str | None) -> bool:
        """Remove a waiting message, and end the window of its unique key. Return whether there was one."""
        if not self.remove(name, self.chosen(name, message_id, unique_key)):
            return False
        if unique_key is not None:
            del self.unique[name, unique_key]
        else:
            self.unique = {
                key: one for key, one in self.unique.items() if (key[0], one.message_id) != (name, message_id)
            }
        return True

    def remove(self, name: str, seqs: set[int]) -> bool:
        """Remove these messages wherever they wait. Return whether there were any."""
        gone = [stored for queue in self.topics.get(name, {}).values() for stored in queue.take_out(seqs)]
        self.free(len(gone), sum(stored.size for stored in gone))
        return bool(gone)

    def reschedule(self, name: str, seqs: set[int], delay: float) -> bool:
        """Deliver these waiting messages in `delay` seconds. Return whether there were any."""
        moved = False
        due = self.clock() + delay if delay else None
        for queue in self.topics.get(name, {}).values():
            for stored in queue.take_out(seqs, due):
                stored.headers = with_due(stored.headers, delay)
                stored.due = due or self.clock()
                queue.put_back(stored, due)
                moved = True
        return moved

    def discard(self, queue: Queue, removal: Removal, dead_letter: str | None) -> list[str]:
        """Remove waiting messages of one queue, and end the windows of their unique keys. Return their ids."""
        gone = queue.take_out({one.seq for one in queue.waiting_messages() if removal.takes(one.message_id)})
        for stored in gone:
            if removal.letter is None or dead_letter is None:
                self.free(1, stored.size)
            else:
                self.bury(stored, stored.attempt, queue, dead_letter, removal.outcome(stored.last_error))
        self.end_windows(queue.name, {stored.message_id for stored in gone})
        return [stored.message_id for stored in gone]

    def end_windows(self, name: str, message_ids: set[str]) -> None:
        """End the windows that these messages have begun."""
        for key, (seqs, identity, _) in self.unique.items():
            if key[0] == name and identity in message_ids:
                self.unique[key] = _UniqueKey(seqs, identity)

    def bury(self, stored: Stored, attempt: int, queue: Queue, name: str, outcome: DeadLetter) -> None:
        """Move a message of `queue` that failed at `attempt` to the dead letters at `name`.

        The limits do not apply. Its room is already taken, and settling must not wait.
        """
        headers = dead_letter_headers(
            stored.headers,
            outcome.reason,
            outcome.error_type,
            stored.name,
            queue.group,
            attempt,
            details=outcome.details,
            target=name,
        )
        letter = Outgoing(
            name=name, body=stored.body, message_id=stored.message_id, key=stored.key, headers=headers,
            priority=stored.priority,
        )  # fmt: skip
        self._put(letter, stored.size, stored.timestamp, None, None)
        self.free(1, stored.size)

    def unbury(self, letter: Stored) -> bool:
        """Put a dead letter back to its origin, for the group that failed. Return False if the origin is unknown."""
        # Anyone can publish here, so the headers may not be text.
        name, group = (_text(letter.headers.raw(header)) for header in (ORIGIN, ORIGIN_GROUP))
        if not name or not group:
            return False
        again = Outgoing(
            name=name, body=letter.body, message_id=letter.message_id, key=letter.key,
            headers=original_headers(letter.headers), priority=letter.priority,
        )  # fmt: skip
        self._put(again, letter.size, wall_time(), [self.register(name, group)], None)
        return True

    def _put(
        self, message: Outgoing, size: int, stamp: float, queues: Iterable[Queue] | None, due: float | None
    ) -> None:
        """Store a message in these queues. None: in those of its name."""
        self._seq += 1
        may_ask = message.headers is not NO_HEADERS and REPLY_TO in message.headers
        may_expire = message.headers is not NO_HEADERS and EXPIRES in dict(message.headers.pairs)
        for queue in self.queues(message.name).values() if queues is None else queues:
            stored = Stored(
                self._seq, queue.name, message.body, message.message_id, message.key, message.headers,
                message.priority, stamp, size, may_ask, may_expire, due,
            )  # fmt: skip
            queue.put(stored, due)
            self.count += 1
            self.bytes += size

    # Room

    def free(self, count: int, size: int) -> None:
        """Note that `count` messages with `size` bytes together are gone."""
        self.count -= count
        self.bytes -= size
        self.nudge()

    def nudge(self) -> None:
        """Let the waiting publisher check for room again."""
        if self._made_room is not None and not self._made_room.done():
            self._made_room.set_result(None)

    async def until_freed(self) -> None:
        """Wait until a message is gone. Only the holder of `turn` waits here, so publishers are served in order."""
        self._made_room = asyncio.get_running_loop().create_future()
        try:
            await self._made_room
        finally:
            self._made_room = None


def _text(value: bytes | None) -> str:
    try:
        return (value or b"").decode()
    except UnicodeDecodeError:
        return ""


def as_messages(stored: Sequence[Stored]) -> list[Message]:
    """Return stored messages for display."""
    return [
        Message(
            name=s.name, body=s.body, message_id=s.message_id, key=s.key, attempt=s.attempt + 1,
            timestamp=s.timestamp, raw_headers=s.headers,
        )
        for s in stored
    ]  # fmt: skip


def _in_work(queues: list[Queue]) -> set[int]:
    """Return the numbers of the messages that the sources of these queues hold."""
    return {seq for queue in queues for numbers in queue.in_work.values() for seq in numbers()}
