"""One statement looks at all idle queues of a process.

The poller may report too many, because a source's own claim and tick decide; see `timing`.

In a burst of commits most are silent (``07_wakes.sql``), and polls take the place of notifications. They follow each
other closely for as long as they find rows that nobody was told of.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

from streamfw.brokerkit.leases.rows import SHORTEST
from streamfw.brokerkit.signal import Signal
from streamfw.contracts.supervisor import Supervisor
from streamfw.errors import BrokerError
from streamfw_postgres.schema.identifiers import placed
from streamfw_postgres.schema.members import ALL_SHARDS, SHARD_SQL
from streamfw_postgres.sessions.shared import SharedConnection

from .timing import BURST

_FIRST_PAUSE = 0.004  # seconds until the first poll after ``p=``, for commits that were under way
# Seconds between two polls for each process that divides the keys, at least: if they find much, and if they do not.
_LEAST_PAUSE = 0.003
_PAUSE_PER_MEMBER = 0.016
_FLOWS = 0.5  # mean news of a poll, from which an empty one is followed by another
STANDS_BY = -1  # leaves rows to the leader until they are a quarter of a poll old

# $1 consumers, $2 their shards, null or `STANDS_BY`, $3 whether they are known as paused, $4 seconds until the next
# poll, $5 tokens of open rows. The last column: whether there is more to do than a claim. That includes a queue whose
# dead rows take long, so that its source looks by itself.
# The delete fails on a standby server. The subqueries hide the number of queues, so that the server keeps its plan.
_POLL = f"""
with writable as (delete from {{schema}}.message where false),
looked as materialized (
  select u.n, u.paused as known, clock_timestamp() as began,
    (select c.paused_at from {{schema}}.consumer c where c.id = u.id) is not null as paused,
    (select true from {{schema}}.message q where q.consumer = u.id and q.run_at is null
      and case when u.shards is null then q.lease_until < now()
        when u.shards = {STANDS_BY} then q.lease_until < now()
          and q.created_at not between now() - $4::float8 * interval '0.2 s' and clock_timestamp()
        else (1::bigint << {SHARD_SQL.format(q="q")}) & u.shards <> 0 and q.token <> all($5::bigint[]) end
      order by q.priority, q.id limit 1) is true as ready,
    (select q.run_at from {{schema}}.message q where q.consumer = u.id and q.run_at is not null
      order by q.run_at limit 1) <= now() + $4::float8 * interval '1 s' as due,
    clock_timestamp() as ended
  from unnest((select $1::int[]), (select $2::bigint[]), (select $3::bool[]))
    with ordinality u (id, shards, paused, n))
select * from (
  select n - 1, ready and not paused as ready,
    (paused <> known or not paused and due or ended - began > interval '20 ms') is true as more
  from looked) x
where ready or more"""


class Poll(NamedTuple):
    """A queue to look at. `paused`: as far as its source knows. With `shards`, rows of `open_tokens` do not count."""

    consumer: int
    shards: int | None
    paused: bool
    open_tokens: Sequence[int] = ()


class Polled(Protocol):
    """A source, as the poller sees it."""

    def to_poll(self, is_extra: bool) -> Poll | None:
        """Return its queue, or None if it looks by itself. `is_extra`: by `soon`."""

    def waited(self, sent: float, answered: bool) -> None:
        """Note a poll that has failed or was slow, before `polled`."""

    def polled(self, ready: bool, needs_tick: bool, sent: float) -> bool:
        """Note a finding of the poll that was `sent` at this monotonic time. `ready`: there are rows to claim. Return
        whether the rows are news, and one claim is all that they cost."""


class BurstTimer:
    """Calls `look` after ``p=``, and again after pauses that grow to `poll`, because silent commits may end later."""

    def __init__(self, look: Callable[[], None], poll: float) -> None:
        self._look = look
        self._poll = poll
        self._members = 1.0
        self._timer: asyncio.TimerHandle | None = None
        self._is_due = False

    def begin(self, members: float = 1.0) -> None:
        """Restart with the shortest pause, unless that one is running. Pauses grow with the number of `members`."""
        if not self._is_due:
            self._members = members
            self._look_in(members * _FIRST_PAUSE)
            self._is_due = True

    def soon(self, members: float) -> None:
        """Restart with the second shortest pause, unless a look is due sooner."""
        pause = 4 * members * _FIRST_PAUSE
        if self._timer is None or self._timer.when() > asyncio.get_running_loop().time() + pause:
            self._look_in(pause)

    def _look_in(self, pause: float) -> None:
        self.stop()
        self._timer = asyncio.get_running_loop().call_later(pause, self._again, pause)

    def _again(self, pause: float) -> None:
        self.stop()
        self._look()
        if pause < self._poll:
            self._look_in(pause * (4 if pause < BURST * self._members else 2))

    def stop(self) -> None:
        """Look no more."""
        self._is_due = False
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


class Poller:
    """Polls about every `poll` seconds. `next_at`: when the next time is, by the loop's clock."""

    def __init__(self, connection: SharedConnection, schema: str, poll: float, owner: Supervisor) -> None:
        self._connection = connection
        self._sql = placed(_POLL, schema)
        self.poll = poll
        self._sources: set[Polled] = set()
        self._signal = Signal()
        self._wants_extra = False
        self._burst_timer = BurstTimer(self._look_for_silent, poll)
        self._took_before = 0.0
        self._news = 0.0  # the mean number of queues in which a poll has found news
        self.members = 1.0
        """How many processes divide the keys."""
        self._tasks = owner.child()
        self.next_at = 0.0
        self.burst_at = 0.0

    def add(self, source: Polled) -> None:
        """Poll for a source whenever it is idle."""
        self._sources.add(source)
        self._tasks.repeat("polling", self._polling)

    def discard(self, source: Polled) -> None:
        """Forget a source."""
        self._sources.discard(source)

    def soon(self) -> None:
        """Poll for all sources that wait for messages, as soon as that takes at most a fifth of the time, or half
        while polls find much. Processes that divide the keys also divide that time."""
        # A source that becomes busy before that poll is left out of it, and ticks by `next_at` instead.
        self._wants_extra = True
        self.next_at = 0.0
        self._signal.set()

    def burst_began(self) -> None:
        """Poll for a burst of commits. For a while, sources let their rows gather between two claims."""
        self._burst_timer.begin(self.members)

    def again(self) -> None:
        """Poll once more after a short while."""
        self._burst_timer.soon(self.members)

    def _look_for_silent(self) -> None:
        self.burst_at = time.monotonic()
        self.soon()

    @property
    def finds_much(self) -> bool:
        """True while polls bring the messages instead of notifications."""
        return self._news >= 1 and self.in_burst

    @property
    def in_burst(self) -> bool:
        """True for `BURST` seconds after `burst_at`."""
        return time.monotonic() < self.burst_at + BURST

    async def close(self) -> None:
        """Stop."""
        self._burst_timer.stop()
        await self._tasks.close()

    async def _polling(self) -> None:
        loop = asyncio.get_running_loop()
        if not self._wants_extra:
            self.next_at = loop.time() + self.poll * random.uniform(1.0, 1.3)
        await asyncio.sleep(min(self.poll, self._pause()))
        if not self._wants_extra:
            await self._signal.wait_for(self.next_at - loop.time())
        await self._poll()

    def _pause(self) -> float:
        took = min(self._connection.took, self._took_before)  # a single slow poll says little
        self._took_before = self._connection.took
        if self._news >= 1:
            return max(_LEAST_PAUSE * self.members - 0.001, took * self.members)  # a timer may be 1 ms late
        return max(_PAUSE_PER_MEMBER * (self.members - 1), 4 * took * self.members)

    async def _poll(self) -> None:
        is_extra = self._wants_extra
        self._wants_extra = False
        queues = {source: queue for source in self._sources if (queue := source.to_poll(is_extra))}
        if not (sources := list(queues)):
            return
        *columns, open_tokens = zip(*queues.values(), strict=True)
        owned = [(shards or ALL_SHARDS).bit_count() for shards in columns[1] if shards != STANDS_BY]
        self.members = ALL_SHARDS.bit_count() / max(owned) if owned else 1.0
        sent = time.monotonic()
        tokens = [token for some in open_tokens for token in some]
        try:
            rows = await self._connection.fetch(self._sql, *columns, 1.3 * self.poll, tokens)
        except BrokerError:  # their own ticks report it
            for source in sources:
                source.waited(sent, answered=False)
                source.polled(ready=False, needs_tick=True, sent=sent)
            return
        if time.monotonic() - sent > SHORTEST / 2:
            for source in sources:
                source.waited(sent, answered=True)
        news = sum([sources[place].polled(ready, needs_tick, sent) for place, ready, needs_tick in rows])
        self._news = 0.75 * self._news + 0.25 * news
        if self.in_burst and (news or self._news >= _FLOWS):
            self._look_for_silent()
