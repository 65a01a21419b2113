"""A subscription whose processes share something: the keys, the permits of a limit, or both.

Theory of operation
    The keys are divided into 60 shards by their hash, and each shard belongs to one *member*: a source in some process.
    So one process handles all messages of a key. A member has a row with its shards and an expiry, which it renews. The
    expiry is by the database's clock. By its own clock, a member counts from before its request, so it gives up before
    others can have its shards.

    Every member takes free shards up to its fair share. A member that has too many gives some up: it stops claiming
    from them, returns their messages that have not begun or wait for a retry, and waits for those that run. Then it
    gives up the shard, and nobody has overtaken anybody. That work waits for claims and uses their sessions, whose time
    limits may be longer than a lease. So it has a task of its own, and a renewal never waits for it.

    A new member needs no clean-up. Its claims take all rows of its shards that it does not have itself, whatever lease
    a former member has left. The settlements of a former member are refused, because they check its row. A claim locks
    this row until it commits, so a member cannot end during a claim.

    The permits of a `Limit` are divided in the same way. A member that has too many gives up those that it does not
    need any more. So the limit holds at every moment, also while members come and go. If the member is killed, its
    permits are free when its row expires.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress

from streamfw.brokerkit.leases.keeping import keep_leaving, keep_renewing
from streamfw.brokerkit.leases.rows import OpenRows, new_token
from streamfw.brokerkit.leases.term import RENEW_AFTER, VALID_FOR, retry_pause
from streamfw.brokerkit.trouble import Trouble
from streamfw.contracts.limits import Permits
from streamfw.contracts.supervisor import Pause, Supervisor, rest
from streamfw.errors import BrokerError
from streamfw_postgres.sessions.dedicated import DedicatedConnection

from .deliveries import PostgresDelivery
from .statements import Statements
from .upkeep import Upkeep

log = logging.getLogger("streamfw.postgres")
_SOON = 0.02  # seconds between two exchanges with the server, at least
_EMPTYING = 0.25  # the same at most, while a member that will stay away still has rows


class Shards:
    """The shards and permits of one source.

    - `keyed`: each key belongs to one process. Otherwise only permits are shared.
    - `address`: of the connection that notifications about its keys go to, or 0; see ``07_wakes.sql``.
    - `gained`: called when there are new shards.
    - `lost`: called when all shards are lost, with everything that is open.
    - `give_back`: gives back those of the rows with these ids that do not run.
    - `tell`: tells the other members to look at their shares.
    """

    def __init__(
        self,
        role: DedicatedConnection,
        upkeep: Upkeep,
        statements: Statements,
        out: OpenRows[PostgresDelivery],
        consumer: int,
        lease: float,
        poll: float,
        keyed: bool,
        address: int,
        permits: Permits | None,
        gained: Callable[[], None],
        lost: Callable[[], None],
        give_back: Callable[[set[int]], Awaitable[None]],
        tell: Callable[[], None],
    ) -> None:
        self._role = role
        self._upkeep = upkeep
        self._sql = statements
        self._out = out
        self._lease = lease
        self._poll = poll
        self.keyed = keyed
        self._permits = permits if permits is not None and permits.total is not None else None
        self._allowed = 0
        self._fairly_allowed = 0
        self._allow(0, 0)
        self._gained = gained
        self._lost = lost
        self._give_back = give_back
        self._tell = tell
        self.consumer = consumer
        self.token = 0
        self._address = address
        self._asked = self._new_token()  # the token of our row until an answer says that it exists
        self._given_up = 0  # the token of a former row, which a renewal without an answer may have kept alive
        self._has_left = False
        self._away_until = 0.0  # 0: it takes part
        self.claiming = asyncio.Lock()
        """Held by a claim, from reading `claimable` until the pump gets its rows, and while rows are given back."""
        self.trouble = Trouble(log, "renewing this process's share of a subscription")
        self._mine = 0
        self._fair = 0
        self._leaving: dict[int, set[int]] = {}  # the open rows of the shards that we are giving up
        self._until = 0.0
        self._renew_at = 0.0
        self._look = asyncio.Event()
        self._renewed = asyncio.Event()
        self._handover_pause = 0.0
        self._rested_at = 0.0
        self._tasks = Supervisor()

    def _new_token(self) -> int:
        return -(self._address << 32 | new_token() >> 30) if self._address else new_token()

    @property
    def claimable(self) -> int:
        """The shards to claim from, one bit each. 0: none."""
        if not self.token or time.monotonic() >= self._until:  # health asks from a thread without a loop
            return 0
        return self._mine & ~_bits(self._leaving)

    @property
    def ready(self) -> bool:
        """Whether this source may claim."""
        if self._away_until:
            return False
        return bool(self.claimable or not self.keyed) and (self._permits is None or self._allowed > 0)

    def _allow(self, allowed: int, fairly: int) -> None:
        """Use at most `allowed` permits, and not more than is fair. The rest is given up soon."""
        self._allowed = min(allowed, fairly)
        self._fairly_allowed = fairly
        if self._permits is not None:
            self._permits.allow(self._allowed)

    @property
    def until(self) -> float:
        """When the shards are lost by our clock. Infinite while there are none."""
        return self._until if self.token else math.inf

    @property
    def member(self) -> tuple[int, int]:
        """The consumer's id and the token, which statements check."""
        return self.consumer, self.token

    def start(self, owner: Supervisor) -> None:
        """Start sharing."""
        tasks = owner.child()
        self._tasks = tasks
        keep_renewing(tasks, "shards", self._sharing, self._lease, self.trouble, self._look)
        handover = Trouble(log, "handing a part of a subscription over to another process")
        retry = retry_pause(self._lease)
        tasks.repeat(
            "handing shards over", self._giving_up, first=math.inf, retry=retry, wake=self._renewed, trouble=handover
        )

    def look(self) -> None:
        """Look soon, because there may be more or fewer members."""
        self._renew_at = 0.0
        self._look.set()

    def stay_away(self, seconds: float) -> None:
        """Give back the rows that do not run, and end the membership when none is left. Join again after `seconds`."""
        self._away_until = asyncio.get_running_loop().time() + seconds
        self.look()

    def lose(self) -> None:
        """Note that all shards are lost."""
        self.token = 0
        self._mine = 0
        self._given_up = self._asked
        self._asked = self._new_token()
        self._leaving.clear()
        self._allow(0, 0)
        self.look()

    async def close(self) -> None:
        """Stop sharing. The shards stay until `leave`."""
        await self._tasks.close()

    async def leave(self, timeout: float) -> None:
        """Give up all shards. Raises `BrokerError`."""
        token = self.token or self._asked
        self.token = 0
        tokens = [token, self._given_up] if self._given_up else [token]
        await asyncio.gather(*(self._upkeep.leave(self.consumer, one, timeout) for one in tokens))
        self._has_left = True

    def leave_later(self, tasks: Supervisor) -> None:
        """Keep trying to `leave`, unless that has succeeded. Others would have to wait until our row expires."""
        if not self._has_left:
            keep_leaving(tasks, self._leave_and_tell, self._lease)

    async def _leave_and_tell(self) -> None:
        await self.leave(self._lease / 4)
        self._tell()

    # -- renewing

    async def _sharing(self) -> Pause:
        loop = asyncio.get_running_loop()
        await rest(self._rested_at - loop.time())
        self._look.clear()
        if 0 < self._away_until <= loop.time():
            self._away_until = 0.0
            if self.token:
                self._gained()
        if self._away_until and not self._out.rows and not self.claiming.locked():
            await self._end_membership()
            return self._away_until - loop.time()
        await self._share()
        if self._away_until:
            self._renew_at = min(self._renew_at, loop.time() + _EMPTYING)
        self._handover_pause = _SOON
        self._renewed.set()
        await self._remove_former_row()
        self._rested_at = loop.time() + _SOON
        return self._renew_at - loop.time()

    async def _end_membership(self) -> None:
        if self.token:
            self.lose()
            await self._remove_former_row()
            self._tell()

    async def _share(self) -> None:
        """Renew our row, give up what is free to go, and take what is free to take."""
        loop = asyncio.get_running_loop()
        gone = self._emptied()
        kept = self._mine & ~_bits(gone)
        known = self.token
        sent = loop.time()
        token = known or self._asked
        self._renew_at = self._upkeep.next(sent, RENEW_AFTER * self._lease)
        total = None
        used = 0
        if self._permits is not None:
            total = self._permits.total
            used = max(self._permits.in_use, self._fairly_allowed)
        answer = await self._upkeep.share(self._lease, self.consumer, token, self._lease, kept, total, used)
        if self.token != known:  # it was lost by our clock meanwhile
            return
        if answer is None:  # the group was removed; a group of this name exists again when somebody opens it
            self._renew_at = sent + self._poll
            return
        mine, fair, allowed, fairly, again = answer[:5]
        if fair is None:  # others have our shards, or a process with an older release has all of them
            self._renew_at = sent + self._poll
            if known:
                self.lose()
                self._lost()
            return
        gained = mine & ~kept or allowed > self._allowed or (mine and time.monotonic() >= self._until)
        returned = allowed < used and known
        self._allow(allowed, fairly)
        for shard in gone:
            del self._leaving[shard]
        self._mine = mine
        self._until = sent + VALID_FOR * self._lease
        self.token = token
        if gained:
            self._gained()
        if gone or returned or not known:
            self._tell()
        self._fair = fair
        self._next(sent, mine.bit_count() != fair or allowed != fairly, again)
        self._keep_what_is_fair()

    async def _remove_former_row(self) -> None:
        """Free the shards of a row that we have given up. After a failure, the next renewal tries again."""
        if token := self._given_up:
            with suppress(BrokerError):
                await self._upkeep.leave(self.consumer, token, self._lease / 4)
                if token == self._given_up:
                    self._given_up = 0
                self.look()

    def _next(self, sent: float, unfair: bool, again: float | None) -> None:
        """Set the time of the next exchange: when another member may have ended, or soon if the shares are not fair
        yet."""
        if again is not None:
            self._renew_at = min(self._renew_at, sent + max(again, 0.0) + self._poll / 2)
        if unfair:
            self._renew_at = min(self._renew_at, sent + self._poll)

    # -- giving up

    async def _giving_up(self) -> Pause:
        if self._surplus() > 0:
            async with self.claiming:
                await self._begin_leaving()
        await self._hand_back()
        if self._emptied():
            self.look()
        self._handover_pause = min(2 * self._handover_pause, self._poll)
        return self._handover_pause if self._leaving else math.inf

    def _surplus(self) -> int:
        """Return how many more shards we have to give up. A negative number: so many are missing."""
        return self._mine.bit_count() - len(self._leaving) - self._fair

    def _emptied(self) -> list[int]:
        """Return the shards that we are giving up and that have no open rows."""
        rows = {row.id for row in self._out.rows.values()}
        return [shard for shard, ids in self._leaving.items() if rows.isdisjoint(ids)]

    def _keep_what_is_fair(self) -> None:
        """Keep some leaving shards after all, if there are fewer members again."""
        surplus = self._surplus()
        if surplus < 0 and self._leaving:
            for shard in list(self._leaving)[:-surplus]:
                del self._leaving[shard]
            self._gained()

    async def _hand_back(self) -> None:
        """Give back the rows that others can begin. This is repeated, because a running one may become a retry."""
        if self._unwanted():
            async with self.claiming:
                await self._give_back(self._unwanted())

    def _unwanted(self) -> set[int]:
        """Return the ids of the open rows that other members should have."""
        rows = {row.id for row in self._out.rows.values()}
        if not self.ready:
            return rows
        return rows & set().union(*self._leaving.values())

    async def _begin_leaving(self) -> None:
        """Choose the surplus shards, with a proportional part of the open rows."""
        open_rows: dict[int, set[int]] = {}
        rows = list(self._out.rows) if self.keyed else []
        for row_id, shard in await self._role.fetch(self._sql.shards_of, rows) if rows else ():
            open_rows.setdefault(shard, set()).add(row_id)
        claimable = self._mine & ~_bits(self._leaving)
        ours = [shard for shard in range(claimable.bit_length()) if claimable >> shard & 1]
        ours.sort(key=lambda shard: len(open_rows.get(shard, ())))
        count = self._surplus()  # a renewal may have changed the share meanwhile
        for n in range(min(count, len(ours))):
            shard = ours[n * len(ours) // count]
            self._leaving[shard] = open_rows.get(shard, set())


def _bits(shards: dict[int, set[int]] | list[int]) -> int:
    return sum(1 << shard for shard in shards)
