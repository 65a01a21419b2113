"""`ShardMembership`: divides the keys of a subscription, the permits of its limit, or both, among its processes.

Order by key needs one process to handle all messages of a key. So the keys are divided into 60 *shards* by their hash,
and each shard belongs to one *member*: a source in some process. A member has a row in the table ``member``, with a
token, its shards and an expiry, which it renews. The expiry is by the database's clock. By its own clock, a member
counts from before its request, so it gives up before others can have its shards.

Every member takes free shards up to its fair share. A member that has too many *hands* some *over*:

1. It marks them as *leaving*, and stops claiming from them.
2. It releases their messages that have not started or wait for a retry, and waits for those that run.
3. The next renewal gives up each shard that has no message in flight. So no message overtakes another.

The first two steps wait for claims and use their sessions, whose time limits may be longer than a lease. So they have a
task of their own, and a renewal never waits for them.

A new member needs no clean-up. Its claims take all rows of its shards that it does not have itself, whatever lease a
former member has left. The settlements of a former member are refused, because they check its row. A claim locks this
row until it commits, so a member cannot end during a claim.

A *permit* is the right to run one handler under a `Limit`. Permits are divided in the same way. A member that has too
many gives up those that it does not need any more. So the limit holds at every moment, also while members come and go.
If the member is killed, its permits are free when its row expires.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress

from streamfw.brokerkit.leases.heartbeat import keep_leaving, keep_renewing
from streamfw.brokerkit.leases.rows import OpenRows, new_token
from streamfw.brokerkit.leases.term import RENEW_AFTER, VALID_FOR, renewal_retry_delay
from streamfw.brokerkit.trouble import Trouble
from streamfw.contracts.limits import Permits
from streamfw.contracts.supervisor import StepResult, Supervisor, sleep_or_wake
from streamfw.errors import BrokerError
from streamfw_postgres.sessions.dedicated import DedicatedConnection

from .deliveries import PostgresDelivery
from .maintenance import SourceMaintenance
from .statements import Statements

log = logging.getLogger("streamfw.postgres")
_MIN_RENEWAL_GAP_SECONDS = 0.02  # between two exchanges with the server
_DRAINING_RENEWAL_GAP_SECONDS = 0.25  # the longest gap while a member that will stay away still has rows


class ShardMembership:
    """The shards and permits of one source. Sets of shards are integers with one bit for each.

    - `lease`, `poll`: in seconds.
    - `owns_keys`: each key belongs to one process. Otherwise only permits are shared.
    - `address`: the number of the connection that notifications about its keys go to, or 0; see ``07_wakes.sql``.
    - `on_gained`: called when there are new shards.
    - `on_lost`: called when all shards are lost, with all rows that are in flight.
    - `release_rows`: releases those of the rows with these ids whose handlers do not run.
    - `notify_members`: notifies the other members, so that they check their shares.
    """

    def __init__(
        self,
        connection: DedicatedConnection,
        maintenance: SourceMaintenance,
        statements: Statements,
        in_flight: OpenRows[PostgresDelivery],
        consumer: int,
        lease: float,
        poll: float,
        owns_keys: bool,
        address: int,
        permits: Permits | None,
        on_gained: Callable[[], None],
        on_lost: Callable[[], None],
        release_rows: Callable[[set[int]], Awaitable[None]],
        notify_members: Callable[[], None],
    ) -> None:
        self._connection = connection
        self._maintenance = maintenance
        self._sql = statements
        self._in_flight = in_flight
        self._lease = lease
        self._poll = poll
        self.owns_keys = owns_keys
        self._permits = permits if permits is not None and permits.total is not None else None
        self._allowed_permits = 0  # how many this member may use now
        self._fair_permits = 0  # its fair share of the permits
        self._set_permits(0, 0)
        self._on_gained = on_gained
        self._on_lost = on_lost
        self._release_rows = release_rows
        self._notify_members = notify_members
        self.consumer = consumer  # the id of the group
        self.token = 0  # of our row in the table ``member``; 0 while we are no member
        self._address = address
        self._requested_token = self._new_token()  # the token of our row until a reply says that it exists
        self._former_token = 0  # of a former row, which a renewal without a reply may have kept alive; or 0
        self._has_left = False  # `leave` has succeeded
        self._rejoin_at = 0.0  # by the loop's clock, after `leave_temporarily`; 0 while it takes part
        self.claim_lock = asyncio.Lock()
        """Held by a claim, from reading `claimable` until the subscriber gets its rows, and while rows are released."""
        self.trouble = Trouble(log, "renewing this process's share of a subscription")
        self._owned = 0  # the shards that the server has given us, also the leaving ones
        self._fair_shard_count = 0  # how many shards we should have
        self._leaving: dict[int, set[int]] = {}  # by each shard that we are giving up: the ids of its in-flight rows
        self._valid_until = 0.0  # when the shards expire by our clock
        self._renew_at = 0.0  # by the loop's clock
        self._renew_now = asyncio.Event()
        self._renewed = asyncio.Event()  # wakes the task that hands shards over
        self._handover_delay = 0.0  # seconds between two rounds of that task; doubles up to the poll
        self._earliest_renewal_at = 0.0  # by the loop's clock
        self._tasks = Supervisor()  # replaced in `start`

    def _new_token(self) -> int:
        """Return a token for a new row in the table ``member``.

        With an `address`, the token is negative and has the address in its upper half. The server can then notify just
        the connection that owns a key.
        """
        return -(self._address << 32 | new_token() >> 30) if self._address else new_token()

    @property
    def claimable(self) -> int:
        """The shards to claim from, one bit each. 0: none."""
        if not self.token or time.monotonic() >= self._valid_until:  # health calls this from a thread without a loop
            return 0
        return self._owned & ~_bit_mask(self._leaving)

    @property
    def may_claim(self) -> bool:
        """Whether this source may claim."""
        if self._rejoin_at:
            return False
        return bool(self.claimable or not self.owns_keys) and (self._permits is None or self._allowed_permits > 0)

    def _set_permits(self, allowed: int, fair_share: int) -> None:
        """Use at most `allowed` permits, and not more than is fair. The remainder is given up soon."""
        self._allowed_permits = min(allowed, fair_share)
        self._fair_permits = fair_share
        if self._permits is not None:
            self._permits.allow(self._allowed_permits)

    @property
    def valid_until(self) -> float:
        """When the shards are lost by our clock. Infinite while there are none."""
        return self._valid_until if self.token else math.inf

    @property
    def member(self) -> tuple[int, int]:
        """The consumer's id and the token, which statements check."""
        return self.consumer, self.token

    def start(self, owner: Supervisor) -> None:
        """Start the two tasks: one renews the membership, and one hands shards over."""
        tasks = owner.child()
        self._tasks = tasks
        keep_renewing(tasks, "shards", self._renewal_round, self._lease, self.trouble, self._renew_now)
        handover = Trouble(log, "handing a part of a subscription over to another process")
        retry_delay = renewal_retry_delay(self._lease)
        tasks.repeat(
            "handing shards over",
            self._handover_round,
            first=math.inf,
            retry=retry_delay,
            wake=self._renewed,
            trouble=handover,
        )

    def renew_soon(self) -> None:
        """Renew soon, because there may be more or fewer members."""
        self._renew_at = 0.0
        self._renew_now.set()

    def leave_temporarily(self, seconds: float) -> None:
        """Release the rows that do not run, and end the membership when none is left. Join again after `seconds`."""
        self._rejoin_at = asyncio.get_running_loop().time() + seconds
        self.renew_soon()

    def lose_all(self) -> None:
        """Record that all shards and permits are lost. The next renewal joins with a new token."""
        self.token = 0
        self._owned = 0
        self._former_token = self._requested_token
        self._requested_token = self._new_token()
        self._leaving.clear()
        self._set_permits(0, 0)
        self.renew_soon()

    async def close(self) -> None:
        """Stop sharing. The shards stay until `leave`."""
        await self._tasks.close()

    async def leave(self, timeout: float) -> None:
        """Give up all shards. Raises `BrokerError`."""
        token = self.token or self._requested_token
        self.token = 0
        tokens = [token, self._former_token] if self._former_token else [token]
        await asyncio.gather(
            *(self._maintenance.remove_member(self.consumer, member_token, timeout) for member_token in tokens)
        )
        self._has_left = True

    def leave_later(self, tasks: Supervisor) -> None:
        """Keep trying to `leave`, unless that has succeeded. Others would have to wait until our row expires."""
        if not self._has_left:
            keep_leaving(tasks, self._leave_and_notify, self._lease)

    async def _leave_and_notify(self) -> None:
        await self.leave(self._lease / 4)
        self._notify_members()

    # -- renewing

    async def _renewal_round(self) -> StepResult:
        """Renew once, or end the membership after `leave_temporarily`. Return the seconds until the next round."""
        loop = asyncio.get_running_loop()
        await sleep_or_wake(self._earliest_renewal_at - loop.time())
        self._renew_now.clear()
        if 0 < self._rejoin_at <= loop.time():  # the time of `leave_temporarily` is over
            self._rejoin_at = 0.0
            if self.token:
                self._on_gained()
        # We are leaving, and the last row is finished.
        if self._rejoin_at and not self._in_flight.rows and not self.claim_lock.locked():
            await self._end_membership()
            return self._rejoin_at - loop.time()
        await self._renew_and_rebalance()
        if self._rejoin_at:
            self._renew_at = min(self._renew_at, loop.time() + _DRAINING_RENEWAL_GAP_SECONDS)
        self._handover_delay = _MIN_RENEWAL_GAP_SECONDS
        self._renewed.set()
        await self._remove_former_row()
        self._earliest_renewal_at = loop.time() + _MIN_RENEWAL_GAP_SECONDS
        return self._renew_at - loop.time()

    async def _end_membership(self) -> None:
        if self.token:
            self.lose_all()
            await self._remove_former_row()
            self._notify_members()

    async def _renew_and_rebalance(self) -> None:
        """Renew our row, give up the leaving shards that have no rows in flight, and take free shards and permits."""
        loop = asyncio.get_running_loop()
        emptied = self._emptied_shards()
        kept_shards = self._owned & ~_bit_mask(emptied)
        old_token = self.token
        sent_at = loop.time()
        token = old_token or self._requested_token
        self._renew_at = self._maintenance.next_aligned_time(sent_at, RENEW_AFTER * self._lease)
        total_permits = None
        kept_permits = 0
        if self._permits is not None:
            total_permits = self._permits.total
            kept_permits = max(self._permits.in_use, self._fair_permits)
        reply = await self._maintenance.renew_member(
            self._lease, self.consumer, token, self._lease, kept_shards, total_permits, kept_permits
        )
        if self.token != old_token:  # it was lost by our clock meanwhile
            return
        if reply is None:  # the group was removed; a group of this name exists again when a subscriber opens it
            self._renew_at = sent_at + self._poll
            return
        # `owned` is a set of shards, `allowed` a number of permits, and `next_expiry_in` the seconds until another
        # member expires.
        owned, fair_shard_count, allowed, fair_permits, next_expiry_in = reply[:5]
        if fair_shard_count is None:  # others have our shards, or a process with an older release has all of them
            self._renew_at = sent_at + self._poll
            if old_token:
                self.lose_all()
                self._on_lost()
            return
        # New shards, more permits, or shards that had expired by our clock and are valid again.
        has_gained = (
            owned & ~kept_shards or allowed > self._allowed_permits or (owned and time.monotonic() >= self._valid_until)
        )
        has_returned_permits = allowed < kept_permits and old_token
        self._set_permits(allowed, fair_permits)
        for shard in emptied:
            del self._leaving[shard]
        self._owned = owned
        self._valid_until = sent_at + VALID_FOR * self._lease
        self.token = token
        if has_gained:
            self._on_gained()
        if emptied or has_returned_permits or not old_token:  # we have freed something, or have just joined
            self._notify_members()
        self._fair_shard_count = fair_shard_count
        self._plan_next_renewal(
            sent_at, owned.bit_count() != fair_shard_count or allowed != fair_permits, next_expiry_in
        )
        self._cancel_needless_leaving()

    async def _remove_former_row(self) -> None:
        """Free the shards of a row that we have given up. After a failure, the next renewal tries again."""
        if token := self._former_token:
            with suppress(BrokerError):
                await self._maintenance.remove_member(self.consumer, token, self._lease / 4)
                if token == self._former_token:
                    self._former_token = 0
                self.renew_soon()

    def _plan_next_renewal(self, sent_at: float, is_unfair: bool, next_expiry_in: float | None) -> None:
        """Renew earlier than usual: when another member may have expired, or soon if the shares are not fair yet."""
        if next_expiry_in is not None:
            self._renew_at = min(self._renew_at, sent_at + max(next_expiry_in, 0.0) + self._poll / 2)
        if is_unfair:
            self._renew_at = min(self._renew_at, sent_at + self._poll)

    # -- giving up

    async def _handover_round(self) -> StepResult:
        """Choose the shards to give up, and release their rows. Return the seconds until the next round."""
        if self._surplus_shard_count() > 0:
            async with self.claim_lock:
                await self._choose_leaving_shards()
        await self._release_unwanted_rows()
        if self._emptied_shards():
            self.renew_soon()
        self._handover_delay = min(2 * self._handover_delay, self._poll)
        return self._handover_delay if self._leaving else math.inf

    def _surplus_shard_count(self) -> int:
        """Return how many more shards we have to give up. A negative number: so many are missing."""
        return self._owned.bit_count() - len(self._leaving) - self._fair_shard_count

    def _emptied_shards(self) -> list[int]:
        """Return the shards that we are giving up and that have no rows in flight."""
        in_flight_ids = {row.id for row in self._in_flight.rows.values()}
        return [shard for shard, ids in self._leaving.items() if in_flight_ids.isdisjoint(ids)]

    def _cancel_needless_leaving(self) -> None:
        """Keep some leaving shards after all, if there are fewer members again."""
        surplus = self._surplus_shard_count()
        if surplus < 0 and self._leaving:
            for shard in list(self._leaving)[:-surplus]:
                del self._leaving[shard]
            self._on_gained()

    async def _release_unwanted_rows(self) -> None:
        """Release the rows that others can start. This is repeated, because a running one may become a retry."""
        if self._unwanted_row_ids():
            async with self.claim_lock:
                await self._release_rows(self._unwanted_row_ids())

    def _unwanted_row_ids(self) -> set[int]:
        """Return the ids of the in-flight rows that other members should have."""
        in_flight_ids = {row.id for row in self._in_flight.rows.values()}
        if not self.may_claim:
            return in_flight_ids
        return in_flight_ids & set().union(*self._leaving.values())

    async def _choose_leaving_shards(self) -> None:
        """Choose the surplus shards, with a proportional part of the in-flight rows."""
        ids_by_shard: dict[int, set[int]] = {}
        row_ids = list(self._in_flight.rows) if self.owns_keys else []
        if row_ids:
            for row_id, shard in await self._connection.fetch(self._sql.shards_of, row_ids):
                ids_by_shard.setdefault(shard, set()).add(row_id)
        claimable = self._owned & ~_bit_mask(self._leaving)
        candidates = [shard for shard in range(claimable.bit_length()) if claimable >> shard & 1]
        candidates.sort(key=lambda shard: len(ids_by_shard.get(shard, ())))
        count = self._surplus_shard_count()  # a renewal may have changed the share meanwhile
        for n in range(min(count, len(candidates))):
            shard = candidates[n * len(candidates) // count]  # evenly spaced, from the emptiest shard to the fullest
            self._leaving[shard] = ids_by_shard.get(shard, set())


def _bit_mask(shards: dict[int, set[int]] | list[int]) -> int:
    return sum(1 << shard for shard in shards)
