"""The source of a stream; see `scripts` for what happens on the server.

An idle source waits for the `Watcher`, whose ``XREAD`` claims nothing. So no lease runs while it waits.
If other processes keep taking the entries first, it waits for the `Standby` instead.
Everything else is found by the poll: entries that other processes have delayed or left behind.

An entry that passes through Lua costs the server three times as much. So a backlog of small entries is read with plain
``XREADGROUP``, and the script only looks for other entries ten times per second, or after a wake.
Entries with bodies above 64 KiB pass through the script. Other clients do not mark their large entries, so for those
the subscriber's ``max_bytes`` is only an estimate.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Hashable, Sequence
from typing import TypeAlias, cast

from streamfw.broker import Health, Subscription
from streamfw.brokerkit.leases.candidate import CALM
from streamfw.brokerkit.leases.claims import Claimed, Claims
from streamfw.brokerkit.leases.outcomes import Outcomes
from streamfw.brokerkit.leases.rows import Claim
from streamfw.brokerkit.leases.source import Home, TableSource
from streamfw.brokerkit.leases.term import term_of
from streamfw_redis.client import Client
from streamfw_redis.layout import content_of, text
from streamfw_redis.settings import Settings

from . import scripts
from .standby import LOSSES, POLLS, Standby
from .table import Entry, Pending
from .watcher import Watcher, positions_of

# Seconds of plain reads after a script, and entries for the script between them.
_PLAIN = 0.1
_FEW = 16
_DUE = 20  # entries of each kind that a look for a stall reads
_New: TypeAlias = tuple[bytes, list[bytes]]
_Again: TypeAlias = tuple[bytes, list[bytes], int, int, int, bytes, int]


class StreamClaims(Claims[Entry]):
    """`rest`: what `scripts.CLAIM` has added to its last answer, if it has found less than it could take. `gap`: an
    ordered source has lost entries, and no later one may be delivered before they are back."""

    def __init__(self, table: Pending, outcomes: Outcomes[Entry], subscription: Subscription, s: Settings) -> None:
        super().__init__(table, table.out, outcomes, subscription, term_of(s.lease), s.max_body)
        self._pending = table
        self._poll = s.poll
        self._sweep_at = 0.0
        self._ordered = subscription.ordered_by is not None
        self.rest: tuple[int, Sequence[bytes]] | None = None
        self.gap = False
        self._flows = False
        self.plain_until = 0.0

    async def _take(self, want: int, inline: int, claim: Claim) -> tuple[list[Entry], bool]:
        pending = self._pending
        spared = cast("list[bytes]", list(self.spared()))
        if self.gap:
            self.rest = -1, ()
            if spared:
                return [], False
            await pending.join((), expired=True)
            self.gap = False
        again: Sequence[_Again] = ()
        if time.monotonic() < self.plain_until:
            new: Sequence[_New] = await pending.read(want)
            self.rest = None
            self._flows = len(new) == want
            self.plain_until *= self._flows
        else:
            again, new = await self._by_script(min(want, _FEW) if self._flows else want, want * inline, spared)
        return [self._entry(claim, *entry) for entry in again] + self._entries(claim, new), self.rest is None

    async def _by_script(self, want: int, budget: int, spared: list[bytes]) -> tuple[Sequence[_Again], Sequence[_New]]:
        pending = self._pending
        now = time.monotonic()
        if now >= self._sweep_at:
            await pending.sweep()
            self._sweep_at = now + min(0.9 * self._poll, 1.0)
        self.plain_until = now + _PLAIN  # before the answer, because a wake may end it meanwhile
        async with pending.claiming:
            answer = await pending.run(scripts.CLAIM, pending.epoch, want, budget, int(self._ordered), *spared)
        again, new, small, *rest = answer
        self.rest = (rest[0], rest[1:]) if rest else None
        self._flows = bool(small) and len(new) == want and not self._ordered
        self.plain_until *= self._flows
        return again, new

    def _entries(self, claim: Claim, new: Sequence[_New]) -> list[Entry]:
        """Read new entries. Those that have only a body, an id and a key need no call."""
        name = self._name
        ordered = self._ordered
        rows = []
        for entry_id, f in new:
            if (len(f) == 4 or (len(f) == 6 and f[4] == b"key")) and f[0] == b"body" and f[2] == b"id":
                key = f[5].decode("utf-8", "surrogateescape") if len(f) == 6 else None
                rows.append(Entry(
                    name=name, body=f[1], message_id=f[3].decode("utf-8", "surrogateescape"), key=key,
                    timestamp=int(entry_id.partition(b"-")[0]) / 1000, lane=key if ordered else None,
                    may_ask=False, id=entry_id, claim=claim, stored=f[1],
                ))  # fmt: skip
            else:
                rows.append(self._entry(claim, entry_id, f))
        return rows

    def _entry(
        self,
        claim: Claim,
        entry_id: bytes,
        fields: list[bytes],
        count: int = 1,
        recovered: int = 0,
        pause: int = 0,
        error: bytes = b"",
        returned: int = 0,
    ) -> Entry:
        body, message_id, key, headers, timestamp, before, stored_error = content_of(
            self._name, entry_id.lstrip(b"+"), fields
        )
        return Entry(
            name=self._name, body=body, message_id=message_id, key=key, attempt=before + count, timestamp=timestamp,
            raw_headers=headers, lane=key if self._ordered else None, id=entry_id, claim=claim, recovered=recovered,
            before=before, stored=body, pause=pause / 1000, last_error=text(error) or stored_error, returned=returned,
        )  # fmt: skip

    async def _give_back_unseen(self, claim: Claim) -> int:
        """Entries have no token, so the consumer gives back all that are not open here. That wakes the group."""
        await self._pending.join([*self._out.rows, *self.spared()])
        return 0

    async def _usable(self, batch: list[Entry]) -> list[Entry]:
        if self.gap:  # since the claim was sent
            await self.give_back(batch)
            return []
        return batch


class StreamSource(TableSource[Entry]):
    """One subscription to a stream."""

    _claimer: StreamClaims

    def __init__(
        self,
        home: Home,
        client: Client,
        watcher: Watcher,
        standby: Standby,
        subscription: Subscription,
        settings: Settings,
    ) -> None:
        self._watcher = watcher
        self._standby = standby
        self._pending = Pending(client, subscription, settings)
        self._last_ids: Sequence[bytes] = ()  # the group's, at the last claim
        self._losses = 0  # claims in a row which have found that another process was first
        self._fit_at = 0.0  # until then it stands by, because its handlers fail
        super().__init__(home, subscription, self._pending, term_of(settings.lease), settings.poll)
        self._pending.out = self.out
        self._claimer = StreamClaims(self._pending, self._outcomes, subscription, settings)

    async def begin(self) -> None:
        """See `TableSource.begin`."""
        await self._register()
        await super().begin()

    async def _register(self) -> None:
        """Also gives back the entries of a claim whose answer was lost."""
        self._claimer.plain_until = 0.0
        await self._pending.join([*self.out.rows, *self._spared()])

    @property
    def _has_others(self) -> bool:
        """Those that stand by would never get an entry that a busy process fetches ahead."""
        return self._pending.others > 0 and self.subscription.ordered_by is None

    async def _after_claim(self, claimed: Claimed[Entry]) -> None:
        for entry in [one for one in (*claimed.deliveries, *claimed.suspects) if one.pause]:
            self.pump.postpone(entry, entry.pause)
        rest = self._claimer.rest
        self._count_loss(rest[1] if rest else (), claimed.some)
        if rest is None or self._claimer.cautious or (claimed.some and not claimed.deliveries):
            self._timing.want_claim()
            return
        self._timing.found_no_backlog()  # the script has left nothing behind, so no empty claim follows
        due, last_ids = rest
        if due >= 0:
            self.wake(due / 1000)
        if last_ids and not self._stopped:
            stream, own, *_, returned = self._pending.keys
            positions = positions_of((stream, own, returned), last_ids)
            races = self._losses < LOSSES and time.monotonic() >= self._fit_at
            if races and self._watcher.has_room_for(self.wake):
                self._watcher.watch(self.wake, positions)
            else:
                self._watcher.forget(self.wake)
                self._standby.add(self._race_again, positions)

    def _count_loss(self, last_ids: Sequence[bytes], has_claimed: bool) -> None:
        """Ordered sources do not race: one has the turn."""
        has_moved = bool(self._last_ids) and last_ids != self._last_ids
        if has_moved and not has_claimed and self.subscription.ordered_by is None:
            self._losses = (self._losses + 1) % (LOSSES + POLLS)
        else:
            self._losses = 0
        if self._has_others and self.keeps_failing():
            self._fit_at = time.monotonic() + CALM
        self._last_ids = last_ids
        self._standby.forget(self._race_again)

    def _race_again(self) -> None:
        self._losses = 0
        self.wake()

    def wake(self, after: float = 0.0, rescan: bool = False) -> None:
        """See `TableSource.wake`."""
        self._claimer.plain_until = 0.0
        super().wake(after, rescan)

    def lost(self, deliveries: Sequence[Entry]) -> None:
        """An ordered source loses all entries with one, because the others would overtake it."""
        if deliveries and self.subscription.ordered_by is not None:
            deliveries = [*deliveries, *self.out.lose(list(self.out.rows.values()))]
            self._claimer.gap = True
        super().lost(deliveries)

    async def _stop_tasks(self) -> None:
        self._watcher.forget(self.wake)
        self._standby.forget(self._race_again)
        await super()._stop_tasks()

    async def _give_back(self) -> None:
        await self._pending.leave()
        self._home.available(self.name)

    def health(self) -> Health:
        """See `Source.health`."""
        health = super().health()
        if health.ok and self._claimer.rest is not None and not (self._claimer.rest[1] or self._claimer.gap):
            return Health(True, "standing by: another process handles this ordered subscription", "standby")
        return health

    async def due_messages(self) -> Collection[Hashable]:
        """See `Source.due_messages`."""
        spared = self._spared()
        if self._must_wait or (self._claimer.gap and spared):
            return ()
        found = await self._pending.run(scripts.DUE, int(self.subscription.ordered_by is not None), _DUE)
        return [(entry_id, count) for entry_id, count in found if entry_id not in spared]
