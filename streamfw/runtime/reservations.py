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

    Subscribers that share a limit treat each other like such processes, under a common scope.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import math
import os
from collections.abc import Callable, Iterable, Mapping, Sequence

import msgspec

from streamfw.broker import Connection, Subscription
from streamfw.brokerkit.cancellation import ended
from streamfw.brokerkit.leases.term import RENEW_AFTER, term_of
from streamfw.brokerkit.trouble import Trouble
from streamfw.errors import BrokerRefused, Unsupported
from streamfw.limit import Limit, RateClaim, RateGrant, Rates, RateStore

from .gate import Gate, Lease

__all__ = ["MOST", "Reservations", "SharedLimit"]

logger = logging.getLogger("streamfw")
MOST = 500  # gates in one request
_VALID = 1.0  # seconds in which a reservation can be used, unless the store is slow
_ASK_AGAIN = 5.0  # seconds after a refusal at most, because others may give reservations back
_AFTER_ERROR = 0.5  # seconds
LEASE = 15.0  # seconds of an outage that permits survive; those of a killed process are free after its term
_TICK = 0.05  # seconds between two looks for permits to give back or to renew
_POLL = 0.2  # seconds until a process without a permit asks again
_STEPS = 16  # entries that describe the begins of one period


class SharedLimit(msgspec.Struct):
    """A limit of several subscribers, which `name` identifies in all processes. `rates` are those of this process,
    until the `store` was opened."""

    name: str
    store: Callable[[], Connection] | None
    rates: Rates


class Reservations:
    """The stored rates of one subscriber. One request runs at a time. `shared`: by the `id` of their limits. `store`:
    for its own limits, if any needs one."""

    def __init__(
        self, where: str, store: Callable[[], Connection] | None, shared: Mapping[int, SharedLimit] | None = None
    ) -> None:
        self._where, self._store, self.shared = where, store, shared or {}
        self._member, self._scope = os.urandom(8).hex(), ""
        self._rates: Rates | None = None
        self._request: asyncio.Task[None] | None = None
        self._valid = _VALID
        self._leased: dict[Gate, Lease] = {}
        self._timer: asyncio.TimerHandle | None = None
        self.trouble = Trouble(logger, f"{where}: storing its rate")

    async def open(self, subscription: Subscription, needed: bool = False) -> bool:
        """Connect to the store. Warn and return False if there is none, unless it is `needed`. Raises `BrokerError`."""
        self._scope = _digest(subscription.name, subscription.group)
        for shared in self.shared.values():
            try:
                shared.rates = shared.rates if shared.store is None else await RateStore.of(shared.store()).rates()
            except (Unsupported, BrokerRefused) as error:
                logger.warning("%s: it shares its limit with others only within this process: %s", self._where, error)
        try:
            self._rates = None if self._store is None else await RateStore.of(self._store()).rates()
        except (Unsupported, BrokerRefused) as error:
            if needed:
                raise
            text = "%s: its rate is not stored, and starts anew after a restart or when another process takes over: %s"
            logger.warning(text, self._where, error)
            self._rates = None
        if self._rates is None and self.shared:
            self._rates = next(iter(self.shared.values())).rates
        return self._rates is not None

    def _scope_of(self, limit: Limit) -> str:
        return _digest(self.shared[id(limit)].name) if id(limit) in self.shared else self._scope

    def request(self, gates: Callable[[], Sequence[Gate]], answered: Callable[[], None]) -> None:
        """Reserve for `gates` in the background, unless a request runs. Then call `answered`."""
        if self._request is None or self._request.done():
            self._request = asyncio.create_task(self._try(gates), name="streamfw rates")
            self._request.add_done_callback(lambda _: self._ended(answered))

    def _ended(self, answered: Callable[[], None]) -> None:
        if self._leased and self._timer is None and self._request is not None:
            self._timer = asyncio.get_running_loop().call_later(_TICK, self._tick, answered)
        answered()

    def _tick(self, answered: Callable[[], None]) -> None:
        now, self._timer = asyncio.get_running_loop().time(), None
        if self._due(now):
            self.request(tuple, answered)
        elif self._leased:
            self._timer = asyncio.get_running_loop().call_later(_TICK, self._tick, answered)
        for gate, lease in self._leased.items():
            lease.fresh = lease.fresh and gate.used(now) >= lease.permits

    def _due(self, now: float) -> list[Gate]:
        """Return the gates whose permits must be renewed, or are not in use."""
        return [
            gate
            for gate, lease in self._leased.items()
            if now > lease.renewed_at + RENEW_AFTER * term_of(LEASE)
            or (lease.permits > gate.used(now) and not (lease.fresh and now < gate.reserved_until))
        ]

    async def _try(self, gates: Callable[[], Sequence[Gate]]) -> None:
        try:
            wanted = gates()
            due = [gate for gate in self._due(asyncio.get_running_loop().time()) if gate not in wanted]
            await self._exchange(wanted, due[:MOST])
            self.trouble.worked()
        except Exception as error:  # no handler begins, and health tells why
            self.trouble.failed(error)
            await asyncio.sleep(_AFTER_ERROR)

    async def close(self, gates: Iterable[Gate]) -> None:
        """Give unused reservations back. Raises `BrokerError`."""
        request, self._request = self._request, None
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if request is not None:
            try:
                await asyncio.wait([request])
            finally:
                await ended([request])
        now = asyncio.get_running_loop().time()
        held = [gate for gate in gates if gate.reserved or gate.reserved_until > now or gate in self._leased]
        for first in range(0, len(held), MOST):
            await self._exchange((), held[first : first + MOST])

    async def _exchange(self, wanted: Sequence[Gate], others: Sequence[Gate]) -> None:
        """Store what these gates use, and reserve more for the `wanted` ones."""
        scopes: dict[str, list[tuple[Gate, bool]]] = {}
        for gate, more in [(gate, True) for gate in wanted] + [(gate, False) for gate in others]:
            scopes.setdefault(self._scope_of(gate.limit), []).append((gate, more))
        for scope, gates in scopes.items():
            shared = self.shared.get(id(gates[0][0].limit))
            if (rates := self._rates if shared is None else shared.rates) is not None:
                await self._exchange_in(rates, scope, gates)

    async def _exchange_in(self, rates: Rates, scope: str, gates: Sequence[tuple[Gate, bool]]) -> None:
        clock = asyncio.get_running_loop().time
        sent = clock()
        claims = [self._claims(gate, sent, more) for gate, more in gates]
        for gate, _ in gates:
            gate.reserved, gate.reserved_until = 0, -math.inf
        grants = iter(await rates.reserve(scope, self._member, [one for own in claims for one in own]))
        now = clock()
        for (gate, more), own in zip(gates, claims, strict=True):
            grant, *waiting = (next(grants) for _ in own)
            if gate.lease is not None:
                self._note_permits(gate, gate.lease, own[0], grant, sent, now, more)
                gate.lease.contended = any(one.pause > 0 for one in waiting)
            elif grant.count:
                gate.reserved, gate.reserved_until = grant.count, sent + self._valid
            elif more:
                freed = gate.begins[0] + (gate.limit.per or 0) if gate.begins else math.inf
                gate.refused_until = min(now + grant.pause, now + _ASK_AGAIN, freed)
        self._valid = max(_VALID, 3 * (now - sent))

    def _note_permits(
        self, gate: Gate, lease: Lease, claim: RateClaim, grant: RateGrant, sent: float, now: float, more: bool
    ) -> None:
        lease.permits, lease.renewed_at, lease.fresh = sum(claim.counts) + grant.count, sent, True
        usable = bool(claim.wanted and lease.permits)  # otherwise waiting processes get those that handlers free
        if usable:
            gate.reserved_until = sent + self._valid
        lease.waits = not usable if more else lease.waits
        if more and not grant.count:
            gate.refused_until = now + (_POLL if claim.wanted else 1.5 * _POLL)
        if lease.permits:
            self._leased[gate] = lease
        else:
            self._leased.pop(gate, None)

    def _claims(self, gate: Gate, now: float, more: bool) -> list[RateClaim]:
        """Return the claim of a gate. For permits that may be contended, a second one tells of waiting processes."""
        if (lease := gate.lease) is None:
            return [self._claim(gate, now, more)]
        name, used = _digest(self._scope_of(gate.limit), "running", gate.key), gate.used(now)
        wanted = lease.wanted if more and (lease.waits or not lease.contended) else 0
        term = term_of(LEASE)
        room, lasts = gate.limit.count - used, self._valid + term
        claims = [RateClaim(name=name, room=int(room), wanted=wanted, lasts=lasts, counts=[used], seconds=[term])]
        if lease.waits or (lease.permits and (more or used)):
            counts, seconds = [int(more and lease.waits)], [3 * _POLL]
            claims.append(RateClaim(name=f"{name}-", room=0, wanted=0, lasts=0.0, counts=counts, seconds=seconds))
        return claims

    def _claim(self, gate: Gate, now: float, more: bool) -> RateClaim:
        limit, used, per = gate.limit, gate.used(now), float(gate.limit.per or 0)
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


def _digest(*parts: str | float | None) -> str:
    return hashlib.blake2b(ascii(parts).encode(), digest_size=16).hexdigest()
