"""Reserves the begins of handlers in a store, so that a rate outlives its process.

Theory of operation
    A begin is stored before it happens, so a kill forgets none. A process counts its own begins exactly (`Gate`), and
    the store counts those of all other processes, living or not. Each request replaces the process's entry with its
    real begins and one new reservation. So a request can be repeated, and an unused reservation is given back by the
    next one, or when the subscriber stops.

    A reservation is valid for a short time from before its request, and counts for others until a period after that.
    Its size doubles while it is used up in time, up to a tenth of the rate, which is the most that a kill can waste.

    The permits of a limit without `per` are stored in the same way: a running handler has a lease of `LEASE` seconds,
    which is renewed. Unused permits go back within two ticks. A process that gets none notes in a second entry that
    it waits. One that has had permits and sees such an entry leaves out one request, so that the processes take turns.

    The limits of one subscriber may have several keepers. Each has its own renewal, which never waits for another.

    Subscribers that share a limit treat each other like such processes, under a common scope.

    A broker with a `PermitStore` has the permits of its subscribers itself, for as long as their leases. So that a
    message costs no request there, a process keeps its unused permits and renews them every second. It gives them back
    like any other once it has seen that permits are scarce. On such a broker, processes also take turns at a rate.
    Otherwise a busy process would keep the rate for ever, because it knows best when its own begins stop counting.

A busy process asks the store about once a second, for many keys in one statement. A waiting process asks five times a
second. On a `PermitStore`, a process keeps unused permits for 30 seconds, so another process may wait a second for one.
After permits were scarce, they go back at once for 30 seconds, which costs up to two requests per message. Except on
Postgres and Kafka, several processes may each leave an unused reservation for the same key.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import math
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial

import msgspec

from streamfw.broker import Connection, Subscription
from streamfw.brokerkit.leases.keeping import keep_renewing
from streamfw.brokerkit.leases.term import PERMITS_LEASE, RENEW_AFTER, VALID_FOR, term_of
from streamfw.brokerkit.trouble import Trouble
from streamfw.contracts.limits import (
    Limit,
    NamedLimit,
    PermitClaim,
    PermitStore,
    RateClaim,
    RateGrant,
    Rates,
    RateStore,
    StoredPermits,
)
from streamfw.contracts.supervisor import DONE, Pause, Supervisor
from streamfw.errors import BrokerError, BrokerRefused, Unsupported

from .gate import Gate, Lease, TimeSlice

__all__ = ["MOST", "Reservations", "SharedLimit"]

logger = logging.getLogger("streamfw")
MOST = 500  # gates in one request
_VALID = 1.0  # seconds in which a reservation can be used, unless the store is slow
_ASK_AGAIN = 5.0  # seconds after a refusal at most, because others may give reservations back
_AFTER_ERROR = 0.5  # seconds
LEASE = PERMITS_LEASE  # the permits of a killed process are free after its term
_TICK = 0.05  # seconds between two looks for permits to give back or to renew
_POLL = 0.2  # seconds until a process without a permit asks again
_LOOK = 1.0  # seconds between two renewals of the permits in a broker, at most
_SCARCE = 30.0  # seconds without unused permits after another process may have lacked one
_TURN = 2.0  # seconds for which a process may use a rate while others wait
_STEPS = 16  # entries that describe the begins of one period


class SharedLimit(msgspec.Struct):
    """A limit of several subscribers, which `name` identifies in all processes. `rates` are those of this process,
    until the `store` was opened."""

    name: str
    store: Callable[[], Connection] | None
    rates: Rates


class _Keeper:
    """The place of some gates: a scope in a store, or the broker (None). One exchange with it runs at a time."""

    def __init__(self, where: str, scope: str | None, owner: Supervisor) -> None:
        self.scope = scope
        self.turn = asyncio.Lock()
        self.tasks = owner.child()
        self.trouble = Trouble(logger, f"{where}: storing its rate")
        self.leased: dict[Gate, Lease] = {}


class Reservations:
    """The stored rates of one subscriber. One request runs at a time. `shared`: by the `id` of their limits. `store`:
    for its own limits, if any needs one. `broker`: its own, if that can take over the limits of its group."""

    def __init__(
        self,
        where: str,
        store: Callable[[], Connection] | None,
        shared: Mapping[int, SharedLimit] | None = None,
        broker: Callable[[], Connection] | None = None,
    ) -> None:
        self._where = where
        self._store = store
        self.shared = shared or {}
        self.broker = broker
        self._permits: StoredPermits | None = None
        self._parts = 0  # see `PermitClaim`
        self._all_stored = False
        self._member = os.urandom(8).hex()
        self._scope = ""
        self._rates: Rates | None = None
        self._valid = _VALID
        self.asked: list[Sequence[Gate]] = []
        """The gates of each request that is under way."""
        self.start(Supervisor(), lambda: None)

    def start(self, owner: Supervisor, answered: Callable[[], None]) -> None:
        """Begin a run of the subscriber. `answered` is called after each request and renewal."""
        self._answered = answered
        self._tasks = owner.child()
        self._requests = self._tasks.child()
        self._keepers: dict[str | None, _Keeper] = {}

    @property
    def trouble(self) -> str | None:
        """Why a keeper cannot be used, or None. Thread-safe."""
        return next(filter(None, [keeper.trouble.text for keeper in list(self._keepers.values())]), None)

    async def open(self, subscription: Subscription, needed: bool = False) -> bool:
        """Connect to the store. Warn and return False if there is none, unless it is `needed`. Raises `BrokerError`."""
        self._scope = _digest(subscription.name, subscription.group)
        self._all_stored = True
        for shared in self.shared.values():
            try:
                shared.rates = shared.rates if shared.store is None else await self._rates_in(shared.store)
            except (Unsupported, BrokerRefused) as error:
                self._all_stored = False
                logger.warning("%s: it shares its limit with others only within this process: %s", self._where, error)
        try:
            self._rates = None if self._store is None else await self._rates_in(self._store)
        except (Unsupported, BrokerRefused) as error:
            if needed:
                raise
            text = "%s: its rate is not stored, and starts anew after a restart or when another process takes over: %s"
            logger.warning(text, self._where, error)
            self._rates = None
            self._all_stored = False
        if self._rates is None and self.shared:
            self._rates = next(iter(self.shared.values())).rates
        return self._rates is not None

    async def _rates_in(self, store: Callable[[], Connection]) -> Rates:
        try:
            return await RateStore.of(store()).rates()
        except (Unsupported, BrokerRefused) as error:
            if self.broker is None or self.broker() is store():
                raise
            rates = await RateStore.of(self.broker()).rates()
            logger.warning("%s: its own broker keeps its limit, because the store cannot: %s", self._where, error)
            return rates

    async def take_over(self, subscription: Subscription, gates: Sequence[Gate]) -> bool:
        """After `open`, keep the `gates` of the whole group in place of the source. Return False if the source has to
        divide them. Raises `BrokerError`."""
        if self.broker is None or not self._all_stored:
            return False
        self._parts = _whole(min(gate.limit.count for gate in gates))
        parts = self._parts if any(gate.limit.per is None for gate in gates) else None
        store = PermitStore.of(self.broker())
        self._permits = await store.permits_of(subscription.name, subscription.group, subscription.source, parts)
        if self._permits is None:
            return False
        for gate in gates:
            gate.count = gate.limit.count
            if gate.limit.per is not None:
                gate.time_slice = TimeSlice()
            elif not gate.stored:
                gate.stored = True
                gate.lease = Lease(in_broker=True)
        return True

    def _scope_of(self, limit: Limit) -> str:
        return _digest(self.shared[id(limit)].name) if id(limit) in self.shared else self._scope

    def _keeper_of(self, gate: Gate) -> _Keeper:
        scope = None if gate.lease is not None and gate.lease.in_broker else self._scope_of(gate.limit)
        if scope not in self._keepers:
            self._keepers[scope] = _Keeper(self._where, scope, self._tasks)
        return self._keepers[scope]

    def request(self, gates: Callable[[], Sequence[Gate]]) -> None:
        """Reserve for `gates` in the background, unless a request runs."""
        self._requests.repeat("reserving a limit", partial(self._reserve, gates), retry=_AFTER_ERROR)

    async def _reserve(self, gates: Callable[[], Sequence[Gate]]) -> Pause:
        await self._await_renewals()  # they may bring what is needed
        try:
            await self._exchange(gates(), more=True)
        except BrokerError:  # no handler begins, and health tells why
            await asyncio.sleep(_AFTER_ERROR)
        self._answered()
        return DONE

    async def reserve_now(self, gates: Sequence[Gate]) -> None:
        """Ask for the permits of `gates`, and wait for the answer. An error of the store counts as a refusal."""
        try:
            await self._exchange(gates, more=True)
        except BrokerError:  # health tells why
            for gate in gates:
                gate.refused_until = asyncio.get_running_loop().time() + _AFTER_ERROR
        except asyncio.CancelledError:  # the store may have granted them, so `close` has to give them back
            for gate in gates:
                assert gate.lease is not None
                self._keeper_of(gate).leased[gate] = gate.lease
            raise
        self._answered()

    async def _await_renewals(self) -> None:
        for keeper in list(self._keepers.values()):
            async with keeper.turn:
                pass

    async def _renew(self, keeper: _Keeper) -> Pause:
        async with keeper.turn:
            now = asyncio.get_running_loop().time()
            # A request may have got unused permits here, and still wait for another keeper.
            due = self._due(keeper, now, with_unused=not self._requests.tasks)
            for gate, lease in keeper.leased.items():
                lease.fresh = lease.fresh and gate.used(now) >= lease.permits
            if due:
                await self._exchange_with(keeper, dict.fromkeys(due, False))
                self._answered()
        return _TICK if keeper.leased else DONE

    def _due(self, keeper: _Keeper, now: float, with_unused: bool = True) -> list[Gate]:
        """Return the gates whose permits must be renewed, or are not in use."""
        return [
            gate
            for gate, lease in keeper.leased.items()
            if now > lease.renewed_at + self._renewal_of(lease) or (with_unused and _has_surplus(gate, lease, now))
        ][:MOST]

    def _renewal_of(self, lease: Lease) -> float:
        """Return the seconds between two renewals."""
        if lease.in_broker and self._permits is not None:
            return min(_LOOK, RENEW_AFTER * self._permits.term)
        return RENEW_AFTER * term_of(LEASE)

    async def close(self, gates: Iterable[Gate]) -> None:
        """Give unused reservations back. Raises `BrokerError`."""
        try:
            await self._requests.wait()
            await self._await_renewals()
        finally:
            await self._tasks.close()
        now = asyncio.get_running_loop().time()
        leased = {gate: lease for keeper in self._keepers.values() for gate, lease in keeper.leased.items()}
        held = [gate for gate in gates if gate.reserved or gate.reserved_until > now or gate in leased]
        for lease in leased.values():
            lease.spares_until = -math.inf
        for first in range(0, len(held), MOST):
            await self._exchange(held[first : first + MOST], more=False)

    async def _exchange(self, gates: Sequence[Gate], more: bool) -> None:
        """Store what these gates use, and perhaps reserve `more`. Due gates of the same keepers go with them."""
        by_keeper: dict[_Keeper, dict[Gate, bool]] = {}
        for gate in gates:
            by_keeper.setdefault(self._keeper_of(gate), {})[gate] = more
        self.asked.append(gates)
        try:
            for keeper, own in by_keeper.items():
                async with keeper.turn:
                    for gate in self._due(keeper, asyncio.get_running_loop().time()):
                        own.setdefault(gate, False)
                    await self._exchange_with(keeper, own)
        finally:
            self.asked.remove(gates)

    async def _exchange_with(self, keeper: _Keeper, gates: Mapping[Gate, bool]) -> None:
        """The caller has the keeper's turn. `gates`: whether each one wants more."""
        try:
            if keeper.scope is None:
                for gate, more in gates.items():
                    assert gate.lease is not None
                    await self._exchange_in_broker(gate, gate.lease, more)
            else:
                shared = self.shared.get(id(next(iter(gates)).limit))
                if (rates := self._rates if shared is None else shared.rates) is not None:
                    await self._exchange_in(rates, keeper.scope, list(gates.items()))
        except Exception as error:
            keeper.trouble.failed(error)
            raise
        keeper.trouble.worked()

    async def _exchange_in_broker(self, gate: Gate, lease: Lease, more: bool) -> None:
        assert self._permits is not None
        clock = asyncio.get_running_loop().time
        sent = clock()
        used = gate.used(sent)
        term = self._permits.term
        valid = min(self._valid + self._renewal_of(lease), VALID_FOR * term)
        wanted = _wanted(lease, more)
        if lease.keeps_spares(sent):
            wanted = max(wanted, lease.permits - used)
        claim = PermitClaim(
            limit=_whole(gate.limit.count),
            parts=self._parts,
            used=used,
            wanted=wanted,
            lasts=term,
            waits=self._valid,
        )
        gate.reserved_until = -math.inf
        grant = await self._permits.reserve(claim)
        now = clock()
        self._note_permits(gate, lease, used, wanted, grant.count, sent, valid, more)
        lease.contended = grant.awaited
        if grant.awaited or grant.exhausted:
            lease.scarce_until = now + _SCARCE
        self._valid = max(_VALID, 3 * (now - sent))

    async def _exchange_in(self, rates: Rates, scope: str, gates: Sequence[tuple[Gate, bool]]) -> None:
        clock = asyncio.get_running_loop().time
        sent = clock()
        claims = [self._claims(gate, sent, more) for gate, more in gates]
        for gate, _ in gates:
            gate.reserved = 0
            gate.reserved_until = -math.inf
        grants = iter(await rates.reserve(scope, self._member, [one for own in claims for one in own]))
        now = clock()
        for (gate, more), own in zip(gates, claims, strict=True):
            grant, *waiting = (next(grants) for _ in own)
            if gate.lease is not None:
                used = sum(own[0].counts)
                wanted = own[0].wanted
                self._note_permits(gate, gate.lease, used, wanted, grant.count, sent, self._valid, more)
                gate.lease.contended = any(one.pause > 0 for one in waiting)
            elif grant.count:
                gate.reserved = grant.count
                gate.reserved_until = sent + self._valid
            elif more:
                freed = gate.begins[0] + (gate.limit.per or 0) if gate.begins else math.inf
                gate.refused_until = min(now + grant.pause, now + _ASK_AGAIN, freed)
            if gate.time_slice is not None and more:
                _note_time_slice(gate, gate.time_slice, grant, waiting, now)
        self._valid = max(_VALID, 3 * (now - sent))

    def _note_permits(
        self, gate: Gate, lease: Lease, used: int, wanted: int, granted: int, sent: float, valid: float, more: bool
    ) -> None:
        lease.permits = used + granted
        lease.renewed_at = sent
        lease.fresh = True
        usable = bool(wanted and lease.permits)  # otherwise waiting processes get those that handlers free
        if usable:
            gate.reserved_until = sent + valid
        lease.waits = not usable if more else lease.waits
        if more and not granted:
            gate.refused_until = asyncio.get_running_loop().time() + (_POLL if wanted else 1.5 * _POLL)
        keeper = self._keeper_of(gate)
        if not lease.permits:
            keeper.leased.pop(gate, None)
            return
        keeper.leased[gate] = lease
        term = self._permits.term if lease.in_broker and self._permits is not None else term_of(LEASE)
        keep_renewing(keeper.tasks, "permits", partial(self._renew, keeper), term, first=_TICK)

    def _claims(self, gate: Gate, now: float, more: bool) -> list[RateClaim]:
        """Return the claim of a gate. If processes take turns, a second one tells of those that wait."""
        if (time_slice := gate.time_slice) is not None:
            claim = self._claim(gate, now, more and not time_slice.over)
            if more and now >= time_slice.look_at:
                return [claim, _waiting(claim.name, time_slice.waits, 3 * _poll_of(gate.limit))]
            return [claim]
        if (lease := gate.lease) is None:
            return [self._claim(gate, now, more)]
        name = _digest(self._scope_of(gate.limit), "running", gate.key)
        used = gate.used(now)
        wanted = _wanted(lease, more)
        term = term_of(LEASE)
        room = gate.limit.count - used
        lasts = self._valid + term
        claims = [RateClaim(name=name, room=int(room), wanted=wanted, lasts=lasts, counts=[used], seconds=[term])]
        # The permit of a lock often goes back just before the next claim, which must know whose turn it is.
        if lease.waits or (lease.permits and (more or used or isinstance(gate.limit, NamedLimit))):
            claims.append(_waiting(name, more and lease.waits, 3 * _POLL))
        return claims

    def _claim(self, gate: Gate, now: float, more: bool) -> RateClaim:
        limit = gate.limit
        used = gate.used(now)
        per = float(gate.limit.per or 0)
        ahead = min(used, limit.count // 10, gate.count - used) if now < gate.reserved_until else 0
        step = math.ceil(used / _STEPS) or 1
        ends = range(used, 0, -step)  # each group of begins counts as long as its last one
        return RateClaim(
            name=_digest(self._scope_of(limit), per, gate.key),
            room=limit.count - used,
            wanted=max(1, ahead) if more else 0,
            lasts=self._valid + per,
            counts=[min(step, end) for end in ends],
            seconds=[gate.begins[end - 1] + per - now for end in ends],
        )


def _wanted(lease: Lease, more: bool) -> int:
    """Return how many more permits to ask for. None, if it is the turn of a waiting process."""
    return lease.wanted if more and (lease.waits or not lease.contended) else 0


def _has_surplus(gate: Gate, lease: Lease, now: float) -> bool:
    if lease.permits <= gate.used(now) or lease.keeps_spares(now):
        return False
    return not (lease.fresh and now < gate.reserved_until)


def _waiting(name: str, waits: bool, seconds: float) -> RateClaim:
    """Return the claim that notes whether this process waits. Its grant has a pause if another one does."""
    return RateClaim(name=f"{name}-", room=0, wanted=0, lasts=0.0, counts=[int(waits)], seconds=[seconds])


def _note_time_slice(
    gate: Gate, time_slice: TimeSlice, grant: RateGrant, waiting: Sequence[RateGrant], now: float
) -> None:
    poll = _poll_of(gate.limit)
    if time_slice.over:
        time_slice.over = False
        time_slice.look_at = now + _TURN
        gate.refused_until = now + 1.5 * poll
        return
    if not grant.count:
        soonest = now + (gate.limit.per or 0) / 20  # so that one request serves several begins
        gate.refused_until = min(max(gate.refused_until, soonest), now + poll)
        if waiting or not time_slice.waits:
            time_slice.look_at = now + poll / 2
    elif waiting or time_slice.waits:
        time_slice.over = not time_slice.waits and waiting[0].pause > 0
        time_slice.look_at = now + _TURN
    time_slice.waits = not grant.count


def _poll_of(limit: Limit) -> float:
    """Return the seconds until a process that waits for its turn at a rate asks again. A change of turns may leave
    the rate unused for so long."""
    return min(max((limit.per or 0) / 20, _POLL), _ASK_AGAIN)


def _whole(count: float) -> int:
    return int(min(count, 2**31 - 1))


def _digest(*parts: str | float | None) -> str:
    return hashlib.blake2b(ascii(parts).encode(), digest_size=16).hexdigest()
