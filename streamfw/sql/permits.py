"""Limits over all processes of a group.

Theory of operation
    Each source with a limit for its group is a *member*, and has a row with its permits and an expiry. Members change
    their rows one after another. Each takes free permits up to its fair share, and gives up the others when it no
    longer uses them. So the limit holds while members come and go. By its own clock, a member counts from before its
    request, so it stops before others can have its permits.

    For a limit by key, claims leave out the keys of which another process has rows, as ordered claims do.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Collection, Sequence
from functools import partial
from typing import Final, cast

from streamfw.broker import Health, Subscription, Waiting
from streamfw.brokerkit.cancellation import ended
from streamfw.brokerkit.leases.rows import Claim, RowId, new_token
from streamfw.brokerkit.leases.term import RENEW_AFTER
from streamfw.brokerkit.trouble import Trouble
from streamfw.errors import BrokerClosed, BrokerError
from streamfw.limit import Permits
from streamfw.tables.rows import Spared, TableRow
from streamfw.tables.source import RowSource

from .database import SECOND, Database, Record, Session, chunks
from .layout import Layout
from .queues import Queues
from .schema import as_key
from .standard_rows import StandardRows
from .units import LeaseSource

__all__ = ["KeyedRows", "Limited", "LimitedLeaseSource", "has_permits"]

_LEAVE: Final = "delete from streamfw_member where grp = ? and token = ?"


def has_permits(subscription: Subscription) -> bool:
    """Return whether a subscription has a limit for its whole group."""
    return subscription.permits is not None and subscription.permits.total is not None


class _Member:
    """The permits of one source. `lease`: seconds. `allowed`: how many it may use, `until` that monotonic time."""

    def __init__(self, database: Database, subscription: Subscription, permits: Permits, lease: float) -> None:
        self._database, self._permits, self._lease = database, permits, lease
        self._group = f"{subscription.name}\0{subscription.group}"
        self._keys = [as_key(self._group), new_token()]
        self.allowed, self.until = 0, -math.inf
        permits.allow(0)

    async def _shares(self, session: Session, used: int) -> tuple[int | None, int, int]:
        """Return the permits in our row (None without one), those that it should have, and our fair share."""
        sql = "select token, permits from streamfw_member where grp = ? and (token = ? or expires > ?)"
        rows = await session.rows(f"{sql} order by since, token", [*self._keys, await session.now()])
        members, total = {row[0]: row[1] for row in rows}, self._permits.total or 0
        stored = members.get(self._keys[1])
        mine = members.setdefault(self._keys[1], 0)
        # Earlier members have what cannot be divided. With fewer permits than members, the last ones stand by.
        fair = total // len(members) + (list(members).index(self._keys[1]) < total % len(members))
        free = total - sum(members.values()) + mine
        return stored, max(min(mine, used), min(fair, free)), fair

    async def _renew(self, session: Session, used: int) -> tuple[int | None, int, int]:
        dialect = self._database.dialect
        await dialect.take_turn(session, self._group)
        now = await session.now()
        sql = "select grp, token from streamfw_member where grp = ? and token <> ? and expires <= ?"
        await session.many(_LEAVE, await session.rows(sql, [*self._keys, now]))
        _, permits, fair = await self._shares(session, used)
        sql = "insert into streamfw_member values (?, ?, ?, ?, ?) "
        sql += dialect.on_conflict(["grp", "token"], ["permits", "expires"])
        await session.many(sql, [(*self._keys, permits, now, await session.now() + int(self._lease * SECOND))])
        return permits, permits, fair

    async def exchange(self) -> None:
        """Look at the other members. Write only to renew our row, or to change it. Raises `BrokerError`."""
        used, sent = max(self._permits.in_use, self.allowed), time.monotonic()
        look = partial(self._shares, used=used)
        stored, permits, fair = await self._database.read(look)
        if stored != permits or self.until - sent < (1 - RENEW_AFTER / 2) * self._lease:
            stored, permits, fair = await self._database.renew(partial(self._renew, used=used), look)
            self.until = sent + self._lease
        self.allow(min(stored or 0, permits, fair))

    def allow(self, count: int) -> None:
        """Use this many permits, unless our time is over."""
        self.allowed = count if time.monotonic() < self.until else 0
        self._permits.allow(self.allowed)

    async def leave(self) -> None:
        """Give up all permits. Raises `BrokerError`."""
        self.allow(0)
        await self._database.join(lambda session: session.many(_LEAVE, [self._keys]))


class Limited(RowSource):
    """A base for a source of any form whose group has permits. It claims only while it has some."""

    _member: _Member
    _sharing: Sequence[asyncio.Task[None]] = ()

    async def begin(self) -> None:
        """Join the group. Raises `BrokerError`."""
        assert self.subscription.permits is not None
        _, database, _ = cast(LeaseSource, self).store  # every form has it
        self._member = _Member(database, self.subscription, self.subscription.permits, self._lease)
        self._trouble = Trouble(self._table.log, "renewing this process's share of a limit")
        try:
            await self._member.exchange()
        except BaseException:
            self._home.forget(self)
            raise
        await super().begin()
        self._sharing = [asyncio.create_task(work, name="streamfw permits") for work in (self._share(), self._watch())]

    async def _share(self) -> None:
        while True:
            await asyncio.sleep(min(self._poll, RENEW_AFTER / 2 * self._lease))
            before = self._member.allowed
            try:
                await self._member.exchange()
                self._trouble.worked()
            except BrokerClosed:
                return
            except BrokerError as error:
                self._trouble.failed(error)
            if self._member.allowed > before:
                self.wake()
            elif self.out.rows and not self._member.allowed and not self._stopped:
                await self._hand_back()

    async def _hand_back(self) -> None:
        """Put back what has not begun, so that the processes with permits get it."""
        self.put_back([*self.pump.take_waiting(_any), *map(Waiting, self.pump.take_back(_any))])
        self.pump.hold()  # workers that wait for a permit let go of their messages
        self.pump.release()
        await asyncio.sleep(0.01)
        self.put_back(self.pump.take_waiting(_any))

    async def _watch(self) -> None:
        """Stop in time also if an exchange hangs."""
        while True:
            await asyncio.sleep(max(self._member.until - time.monotonic(), self._lease / 100))
            self._member.allow(self._member.allowed)

    def _lose_what_lapsed(self) -> None:
        self._member.allow(self._member.allowed)
        super()._lose_what_lapsed()

    async def _may_claim(self) -> bool:
        if self._member.allowed:
            return await super()._may_claim()
        await self._end_what_was_lost()
        await self._idle(asyncio.get_running_loop().time() + self._poll)
        return False

    async def _stop_tasks(self) -> None:
        await ended(self._sharing)
        await super()._stop_tasks()

    async def _give_back(self) -> None:
        await super()._give_back()
        await self._member.leave()

    def health(self) -> Health:
        """See `Source.health`."""
        return Health(False, self._trouble.text) if self._trouble.text else super().health()


class LimitedLeaseSource(Limited, LeaseSource):
    """The lease form with permits."""


def _any(delivery: object) -> bool:
    return True


class KeyedRows(StandardRows):
    """The rows of a subscription with a limit by key. One process at a time has rows of a key, in any order."""

    def __init__(self, database: Database, queues: Queues, layout: Layout, subscription: Subscription, lease: float):
        super().__init__(database, queues, layout, subscription, lease)
        self._ordered = True

    async def _rows_of(self, session: Session, records: Sequence[Record], claim: Claim) -> list[TableRow]:
        rows = await super()._rows_of(session, records, claim)
        for row in rows:
            row.lane = None
        return rows

    async def _held_keys(self, session: Session, now: int, spared: Spared, ours: Collection[RowId]) -> list[object]:
        """The lock of a handler's transaction replaces its lease, and holds the key too."""
        keys = await super()._held_keys(session, now, spared, ours)
        if self._dialect.lock and self._subscription.transactional:
            sql = "select id, message_key from streamfw_message where consumer = ? and leased_until <= ? "
            lapsed = await session.rows(sql + "and message_key is not null", [self.consumer, now])
            for some in chunks([row for row in lapsed if row[0] not in ours]):
                ids = self.layout.among([row[0] for row in some])
                free = await self._ids(session, [ids], self._dialect.skip_locked)
                keys += [key for row_id, key in some if row_id not in free]
        return keys
