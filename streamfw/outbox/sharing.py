"""Sorts the rows of an outbox that several apps share.

Theory of operation
    All apps store into ``outbox.<broker>``, so a publish needs no look-up, and any relay may get any row. Each target
    also has a queue of its own, ``outbox.<broker>.to-<digest>``, which only its relays read.

    A relay sends its own rows directly, and hands the others over to their target's queue. While that queue has rows,
    the target's own relay appends to it too. A row is handed over before it is acknowledged, and the next row of its
    key is sorted after that, so the key keeps its order. Relays that know one broker by different addresses have a
    queue each. If several of those have rows, a row goes to the one that has its key.

    Rows without a known relay wait in the queue of the address that they name. A relay adopts such a queue when it
    turns out to be its own. No group could leave these rows to another, so they note their group and are judged later.

    Rows that the broker refuses wait in queues whose names begin with that of their target's queue; see `held`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Sequence
from itertools import chain
from typing import Final, NamedTuple

import msgspec

from streamfw.broker import Connection, Subscription
from streamfw.brokerkit.trouble import Trouble
from streamfw.contracts.administration import Administration
from streamfw.contracts.store.few_connections import own_transaction
from streamfw.contracts.store.relays import KnownRelay, RelayStore
from streamfw.errors import BrokerUnavailable
from streamfw.message import Headers, Message, Outgoing, dead_letter_headers
from streamfw.outcome import ACK, DeadLetter
from streamfw.util.clock import wall_time

from .fates import HERE, Fate, Move
from .outbox import SORTED, aged, name_of, origin_of
from .ownership import Origin, digest, left_from, owners_of, serves

GROUP: Final = "relay"  # of the queues of targets
LEFT: Final = ".left"
_ALIVE: Final = 15.0  # seconds


class Look(NamedTuple):
    """The relays, this one first. `filled`: the queues with rows. `held`: the held ones that this relay may send."""

    relays: Sequence[KnownRelay]
    filled: Sequence[str]
    held: Sequence[str]

    @property
    def alone(self) -> bool:
        """Whether all relays have one target."""
        return len({one.target for one in self.relays}) == 1


def queue_to(common: str, one: Origin | KnownRelay) -> str:
    """Return the name of the queue of a target."""
    return f"{common}.to-{digest(one.target or one.app)}"


class Sharing:
    """One relay among the others. Methods raise `BrokerError`.

    `strays`: the origins of rows that no running relay takes. `stranded`: the report of those that may be meant for
    this one. `stand_in`: while this relay stands back, the queue of the target whose relay sends its rows.
    """

    def __init__(self, store: Connection, common: str, me: KnownRelay) -> None:
        self._store = store
        self.registry = RelayStore.of(store).relays()
        self._common = common
        self._me = me
        self._trouble = Trouble(logging.getLogger("streamfw"), f"finding a relay for all messages of {common!r}")
        self.queue = queue_to(common, me)
        self._adopted = False
        self._relays: Sequence[KnownRelay] = [me]
        self.strays: list[Origin] = []
        self.stranded: str | None = None
        self.stand_in: str | None = None
        self._announcing = asyncio.Lock()  # a regular announcement must not undo that of `leave_to`

    async def announce(self, seconds: float = _ALIVE) -> None:
        """Tell the other relays that this one runs for so long."""
        async with self._announcing:
            if self.stand_in is None:
                await self.registry.announce(self._common, self._me, seconds)

    def stand_ins(self) -> list[str]:
        """Return the queues of the targets whose relays may send the rows of this one, its own first."""
        own = Origin(self._me.app, self._me.target)
        others = {queue_to(self._common, one) for one in self._relays if one.alive and serves(one, own)}
        return [self.queue, *sorted(others - {self.queue})]

    async def leave_to(self, queue: str) -> None:
        """Set `stand_in`. A relay with another address adopts the queue of this one only if none seems to run."""
        async with self._announcing:
            if queue not in (self.queue, self.stand_in):
                await self.registry.announce(self._common, self._me, 0.0)
            self.stand_in = queue

    async def look(self) -> Look:
        """Return the present state. The first call adopts queues, because their rows are the oldest."""
        if not self._adopted:
            await self.adopt()
        return await self._look()

    async def _look(self) -> Look:
        others, filled = await self.registry.look(self._common)
        relays = [self._me, *others]
        self._relays = relays
        held = [queue for queue in filled if self.is_held(queue)]
        if held:
            served = [one for one in relays if self._me.target and serves(self._me, Origin(one.app, one.target))]
            ours = {queue_to(self._common, one) for one in served}
            held = [queue for queue in held if self.target_queue(queue) in ours]
        return Look(relays, filled, held)

    def target_queue(self, queue: str) -> str:
        """Return the queue of the target that a held queue belongs to. Any other queue is its own."""
        return queue[: len(self.queue)]

    def is_held(self, queue: str) -> bool:
        """Return whether a queue is for rows that the broker has refused."""
        return queue != self.target_queue(queue)

    def held_queue(self, row: Message, left: bool) -> str:
        """Return the queue for a row that the broker has refused."""
        return f"{self.queue}.{digest(name_of(row))}{LEFT if left else ''}"

    async def behind_held(
        self, rows: Sequence[Message], held: Sequence[str], accepted: Collection[str]
    ) -> dict[int, str]:
        """Return the held queues for those rows that have to follow a held one, by place.

        All names of a key follow a left row, or a row in one of the queues `accepted`.
        """
        store = self.registry.held()
        assert store is not None
        for_all = [one for one in held if one.endswith(LEFT) or one in accepted]
        for_name = [one for one in held if one not in for_all]
        ways: dict[int, str] = {}
        names: dict[str, list[int]] = {}
        for place, row in enumerate(rows):
            if row.key is not None:
                names.setdefault(name_of(row), []).append(place)
        searches = [([one for one in for_name if one.endswith(digest(name))], names[name], False) for name in names]
        searches.append((for_all, list(chain(*names.values())), True))
        for queues, places, left in searches:
            if queues and places:
                keys = {key for place in places if (key := rows[place].key) is not None}
                found = set(await store.held_keys(queues, list(keys)))
                ways |= {place: self.held_queue(rows[place], left) for place in places if rows[place].key in found}
        return ways

    async def sort(self, rows: Sequence[Message], look: Look | None = None) -> list[Fate]:
        """Return the fate of each row: `HERE`, a `Move`, or None if its relay has a copy in another group."""
        look = look or await self.look()
        fates: list[Fate] = [None] * len(rows)
        for origin, all_places in self._by_origin(rows).items():
            owners = owners_of(origin, look.relays)
            left = left_from(self._me, origin, owners)
            places = [place for place in all_places if rows[place].timestamp < left]

            queues = self._queues_for(origin, owners)
            filled = [queue for queue in queues if queue in look.filled]
            usual: Fate
            if filled:  # a new row must not overtake those that wait
                usual = Move(filled[0])
            elif self._sends_for(owners):
                usual = HERE
            else:
                usual = Move(queues[-1])

            by_key = await self._follow_keys([rows[place] for place in places], queues) if len(filled) > 1 else {}
            for place in places:
                fates[place] = by_key.get(rows[place].key, usual)
        return fates

    def _by_origin(self, rows: Sequence[Message]) -> dict[Origin, list[int]]:
        """Return the places of the rows of each origin."""
        own = Origin(self._me.app, self._me.target, self._me.group)  # for the rows of early releases, which name none
        origins: dict[Origin, list[int]] = {}
        headers = None
        places: list[int] = []
        for place, row in enumerate(rows):
            if row.headers is not headers:
                headers = row.headers
                places = origins.setdefault(origin_of(row) or own, [])
            places.append(place)
        return origins

    def _sends_for(self, owners: Sequence[KnownRelay]) -> bool:
        """Return whether this relay is among the owners of some rows, and does not stand back."""
        return self._me in owners and self.stand_in is None

    def _queues_for(self, origin: Origin, owners: Sequence[KnownRelay]) -> list[str]:
        """Return the queues in which rows of an origin may wait. That of the relay which sends them comes last,
        because the rows of the others will be adopted behind its own, and new rows go behind them all."""
        if self._me in owners and self.stand_in is not None:
            of_sender = self.stand_in
        else:
            of_sender = queue_to(self._common, owners[0] if owners else origin)
        possible = {queue_to(self._common, origin), *(queue_to(self._common, owner) for owner in owners)}
        return [*sorted(possible - {of_sender}), of_sender]

    async def _follow_keys(self, rows: Sequence[Message], queues: Sequence[str]) -> dict[str | None, Fate]:
        """Return a move for each key of these rows that waits in one of the queues already."""
        keys = {row.key for row in rows if row.key is not None}
        if not keys:
            return {}
        waiting = dict(await self.registry.find(queues, list(keys)))
        return {key: Move(queue) for key, queue in waiting.items()}

    async def hand_over(self, rows: Sequence[tuple[Message, str]]) -> None:
        """Append rows to queues, all or none."""
        now = wall_time()
        await self._store_all([_copy(row, queue, aged(self._noted(row), row, now)) for row, queue in rows])

    async def bury(self, rows: Sequence[tuple[Message, DeadLetter]]) -> None:
        """Store the dead letters of held rows. They are requeued to the queue of the target."""
        letters = []
        for row, why in rows:
            headers = dead_letter_headers(row.headers, why.reason, why.error_type, self.queue, GROUP, 1)
            letters.append(_copy(row, f"{self._common}.dead", headers))
        await self._store_all(letters)

    async def _store_all(self, copies: Sequence[Outgoing]) -> None:
        async with own_transaction(self._store) as unit:
            for some in _rounds(copies):
                for error in filter(None, await unit.publish(some)):
                    raise BrokerUnavailable(str(error)) from error
            await unit.finish(ACK)

    def _noted(self, row: Message) -> Headers:
        if self._me.emit or (origin := origin_of(row)) is None or owners_of(origin, self._relays):
            return row.headers
        return row.headers.merged({SORTED: msgspec.json.encode((self._me.group, row.timestamp))})

    def is_reported_by_another(self, origin: Origin | None) -> bool:
        """Return whether the app of a held row runs beside this one. Otherwise it may be this one by a former name."""
        if origin is None or origin.app == self._me.app:
            return False
        return any(one.alive and one.app == origin.app for one in owners_of(origin, self._relays))

    async def adopt(self) -> Look:
        """Take over the queues that are meant for this relay and have no running one, and report the others."""
        look = await self._look()
        strays: list[Origin] = []
        stranded = None
        for queue in self._unread_queues(look):
            origin = await self._origin(queue, look.relays)
            if origin is None:
                continue
            owners = owners_of(origin, look.relays)
            if self._sends_for(owners):
                await self.registry.move(queue, self.queue)
            elif not any(owner.alive for owner in owners) and origin not in strays:
                strays.append(origin)
                if self._may_be_meant(origin, owners):
                    stranded = origin.advice("Outbox")
        self.strays = strays
        self.stranded = stranded
        self._adopted = True
        if strays:
            self._trouble.failed("; ".join(one.advice("Outbox") for one in strays[:3]))
        else:
            self._trouble.worked()
        return look

    def _unread_queues(self, look: Look) -> list[str]:
        """Return the queues that may have rows, and that no running relay reads."""
        running = [relay for relay in look.relays if relay.alive]
        read = {queue_to(self._common, relay) for relay in running if relay.target}
        queues = look.filled if running else [self._common, *look.filled]
        return [queue for queue in queues if self.target_queue(queue) not in read and queue not in look.held]

    def _may_be_meant(self, stray: Origin, owners: Sequence[KnownRelay]) -> bool:
        """Return whether rows that no running relay takes may be meant for this one."""
        if not self._me.alive and not owners:
            return False  # without a relay of our own, an address that never had one is the next broker of a move
        has_relay = bool(owners) or (stray.relays and bool(stray.target))
        return stray.may_be(self._me.app) or not has_relay

    async def _origin(self, queue: str, relays: Sequence[KnownRelay]) -> Origin | None:
        for one in relays:
            if queue_to(self._common, one) == self.target_queue(queue):
                return Origin(one.app, one.target, one.group)
        for group in sorted({"", GROUP, *(one.group for one in relays if queue == self._common)}):
            for row in await Administration.of(self._store).peek(Subscription(queue, group), 1):
                return origin_of(row)
        return None


def is_double(row: Message, relays: Sequence[KnownRelay]) -> bool:
    """Return whether a handed-over row would have been left to another group, had its relay been known then."""
    if not (note := row.headers.raw(SORTED)) or (origin := origin_of(row)) is None:
        return False
    try:
        group, stored = msgspec.json.decode(note, type=tuple[str, float])
    except msgspec.DecodeError:
        return False
    return stored >= left_from(KnownRelay("", "", group=group), origin, owners_of(origin, relays))


def _copy(row: Message, queue: str, headers: Headers) -> Outgoing:
    return Outgoing(name=queue, body=row.body, message_id=row.message_id, key=row.key, headers=headers, stored=True)


def _rounds(copies: Sequence[Outgoing]) -> list[list[Outgoing]]:
    """Split copies so that a key has one queue in each round. A store keeps the order of a call only within a queue."""
    rounds: list[list[Outgoing]] = [[]]
    last: dict[str | None, tuple[int, str]] = {}
    for one in copies:
        place, queue = last.get(one.key, (0, one.name))
        if queue != one.name and one.key is not None:
            place += 1
        if place == len(rounds):
            rounds.append([])
        rounds[place].append(one)
        last[one.key] = place, one.name
    return rounds
