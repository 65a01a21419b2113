"""Reads the queues of a broker from outside its app, for the command line and the dashboard."""

from __future__ import annotations

import asyncio
import difflib
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from contextlib import suppress
from typing import Final, Protocol, TypeAlias, runtime_checkable

import msgspec

from streamfw.broker import Broker, Connection, Subscription
from streamfw.brokerkit.pauses import pause_of
from streamfw.contracts.administration import Administration, QueueStatus
from streamfw.contracts.broadcasts import is_broadcast
from streamfw.contracts.store.pauses import GroupPause, PauseStore
from streamfw.contracts.store.sql import SqlStore
from streamfw.errors import BrokerError, BrokerRefused, CommandError
from streamfw.util.addresses import same_broker

from .left_behind import (
    at_former_names,
    has_lost_its_subscriber,
    is_left_behind,
    names_at_risk,
    of_other_groups,
    unnamed_subscriptions,
)
from .outbox_queues import name_of, outbox_wait

_STORE_PATIENCE: Final = 10.0  # seconds
_NameAndGroup: TypeAlias = tuple[str, str]


class Place(msgspec.Struct):
    """A broker, and the subscriptions of an app to it. `broker_name`: its name in the app. `published`: the names to
    which the app publishes there. `outboxes`: the names under which it would store messages for the app's other
    brokers. `repeated`: another place is the same server, and shows the names that no group reads. `left_out`: the
    app's subscriptions that run in other processes. `guesses`: the former subscriptions that may still exist; None
    before the first reading.

    `groups`: the app's name and all its groups. `declared`: all its subscriptions at this address, under any name of
    the broker. `limits`: the limits of each subscription, in words. `store`: the place of the app's store.
    `pauses`: those that this database had at its last reading. `hides_pauses`: no reading has succeeded.

    `of_templates` returns the subscriptions that the app's templates have for a name. It is None without templates.
    `reported`: the names that the app's processes read. `adopted`: those of `subscriptions` that `adopt` has added.
    """

    broker: Broker
    subscriptions: Sequence[Subscription] = ()
    broker_name: str = "default"
    published: Sequence[str] = ()
    outboxes: Sequence[str] = ()
    repeated: bool = False
    left_out: Sequence[Subscription] = ()
    guesses: Sequence[Subscription] | None = None
    groups: Set[str] = frozenset()
    declared: Sequence[Subscription] = ()
    limits: Mapping[tuple[str, str], str] = {}
    store: Place | None = None
    pauses: Sequence[GroupPause] | None = None
    hides_pauses: bool = False
    of_templates: Callable[[str], Sequence[Subscription]] | None = None
    reported: Set[str] = frozenset()
    adopted: Set[Subscription] = frozenset()

    def adopt(self, names: Iterable[str]) -> None:
        """Count these names as the app's if they fit a template, instead of those of the previous call."""
        if self.of_templates is None:
            return
        found = {(one.name, one.group): one for name in sorted(set(names)) for one in self.of_templates(name)}
        self.subscriptions = [*(one for one in self.subscriptions if one not in self.adopted), *found.values()]
        self.declared = [*(one for one in self.declared if one not in self.adopted), *found.values()]
        self.adopted = set(found.values())


def mark_repeated(places: Sequence[Place]) -> None:
    """Mark all places of one server but one, as when the store is also the default broker."""
    servers = [place for place in places if place.broker.offers(SqlStore) or not place.broker.process_local]
    # The names of subscriptions tell what looks misspelt.
    servers.sort(key=lambda place: (place.of_templates is None, -len(place.subscriptions)))
    for index, place in enumerate(servers):
        place.repeated = any(same_broker(one.broker.address(), place.broker.address()) for one in servers[:index])


class Depth(QueueStatus, frozen=True, kw_only=True):
    """The status of a queue. `broker`: the broker's URL without the password. `dead_letters`: whether it has those.
    `left_behind_by`: the app's groups at this name, if the app has left this queue behind. It is the queue's own group
    if the app no longer subscribes to the name. `limit`: the limits of the app's subscriber, in words; None
    without the app.

    `unstarted`: fetched messages that still wait, in a process or in the outbox, as far as that is known. `oldest`
    covers them too, but `waiting` does not. `may_be_paused`: the store with its pauses cannot be read.
    `refused_name`: the name of the messages, if an outbox keeps them in this queue because their broker refuses them.
    """

    broker: str
    dead_letters: bool
    left_behind_by: tuple[str, ...] = ()
    limit: str | None = ""
    unstarted: int = 0
    may_be_paused: bool = False
    refused_name: str = ""

    @property
    def backlog(self) -> int | None:
        """All due messages that no handler runs. A broker that cannot count `in_work` may count them as `waiting`."""
        if not self.unstarted:
            return self.waiting
        if self.in_work is None:
            return max(self.waiting or 0, self.unstarted)
        return (self.waiting or 0) + self.unstarted


async def read_depths(
    connection: Connection, place: Place, only_subscribed: bool, all_unread: bool = False
) -> list[Depth]:
    """Return the status of a broker's queues, or only of those of the app: its subscriptions, their dead letters, its
    outbox, what it has left behind, and what waits for a first group at its names, or at a name that looks like a
    misspelling of a known one. `all_unread`: at any name.

    Raises `BrokerError`, and `Unsupported` if the broker cannot list them.
    """
    pauses = await _pauses(connection, place)
    place.adopt([*place.reported, *(one.name for one in place.adopted)])
    found = await _queues(connection, place)
    place.adopt(queue.name for queue in found)
    found = _marked(found, pauses, place)
    others = await _of_others(connection, place, found)
    if isinstance(connection, _ReadsItsLog):
        found = [*found, *_marked(await connection.log_groups(place.subscriptions), pauses, place)]

    former = [] if place.repeated else at_former_names(place.broker, found, place.groups, place.declared)
    left_behind = {(queue.name, queue.group): queue for queue in others if queue.left_behind_by}
    left_behind |= await _without_subscriber(connection, place, former)
    shown = _queues_of_app(place, found, former) | set(left_behind)
    shown |= _unread_queues(place, found, shown, all_unread)
    dead = {one.listed_at for one in place.subscriptions} | {f"{queue.name}.dead" for queue in former}

    depths = []
    for queue in found:
        key = queue.name, queue.group
        is_dead = queue.name in dead
        if _is_left_over(queue):
            continue
        if only_subscribed and key not in shown and not is_dead:
            continue
        depths.append(left_behind.get(key) or _depth(queue, place, is_dead))
    return [await _with_refused_name(connection, depth) for depth in depths]


async def _with_refused_name(connection: Connection, depth: Depth) -> Depth:
    """A held queue is named by a digest, so only its messages tell their name."""
    wait = outbox_wait(depth.name)
    if wait is not None and wait.state == "refused":
        with suppress(BrokerError):  # a role may only have the right to count messages
            messages = await Administration.of(connection).dead_letters(depth.name)
            if oldest := await messages.list(1):
                return msgspec.structs.replace(depth, refused_name=name_of(oldest[0]))
    return depth


async def _without_subscriber(
    connection: Connection, place: Place, former: Sequence[QueueStatus]
) -> dict[_NameAndGroup, Depth]:
    """Return the queues that the app has left behind at its former names."""
    found = {}
    for queue in former:
        if not _ends_as_dead(queue) and await has_lost_its_subscriber(queue, connection):
            depth = _depth(queue, place, has_dead_letters=False)
            found[queue.name, queue.group] = msgspec.structs.replace(depth, left_behind_by=(queue.group,))
    return found


def _queues_of_app(place: Place, found: Sequence[QueueStatus], former: Sequence[QueueStatus]) -> set[_NameAndGroup]:
    """Return the queues that the app reads or fills, and those at its former names that still have messages."""
    queues = {(name, "") for name in place.published}
    for subscription in place.subscriptions:
        queues.add((subscription.name, subscription.group))
        queues.add((subscription.name, ""))
    for queue in found:
        if reader_of(place.broker, queue, place.subscriptions) is not None or _is_outbox(queue, place):
            queues.add((queue.name, queue.group))
    for queue in former:
        if queue.waiting or queue.delayed or queue.in_work:
            queues.add((queue.name, queue.group))
    return queues


def _is_outbox(queue: QueueStatus, place: Place) -> bool:
    """Return whether a queue has the app's messages for another broker. Its relay may be in another app."""
    common = queue.name.partition(".to-")[0]  # a queue of handed-over rows ends in `.to-DIGEST`
    return common in place.outboxes and not _ends_as_dead(queue)


def _unread_queues(
    place: Place, found: Sequence[QueueStatus], shown: Set[_NameAndGroup], all_unread: bool
) -> set[_NameAndGroup]:
    """Return the queues without a group whose names look like a misspelling of a known one, or all of them."""
    if place.repeated:
        return set()
    known = {name for name, _ in shown} | {queue.name for queue in found if queue.group}
    unread = [queue.name for queue in found if not queue.group and not _ends_as_dead(queue)]
    return {(name, "") for name in unread if all_unread or difflib.get_close_matches(name, known, 1, 0.7)}


async def _pauses(connection: Connection, place: Place) -> Sequence[GroupPause]:
    """Return the pauses of a database, or those that the store had at its last reading. A store that is away hides no
    queue of another broker, and its own reading tells of the outage."""
    if isinstance(connection, PauseStore):
        with suppress(BrokerRefused):  # it may not be migrated yet
            place.pauses = await connection.pauses()
        place.hides_pauses = False
        return place.pauses or ()
    if (store := place.store) is None:
        return ()
    if store.pauses is None and not missing_data(store.broker):
        store.pauses = ()
        store.hides_pauses = True
        with suppress(BrokerError, TimeoutError):
            async with asyncio.timeout(_STORE_PATIENCE), store.broker.connect() as opened:
                await _pauses(opened, store)
    return store.pauses or ()


def _marked(queues: Sequence[QueueStatus], pauses: Sequence[GroupPause], place: Place) -> Sequence[QueueStatus]:
    """Return the queues, with `paused` set for those of paused groups."""

    def is_paused(queue: QueueStatus) -> bool:
        reader = reader_of(place.broker, queue, [*place.subscriptions, *place.left_out]) or Subscription(
            queue.name, queue.group
        )
        own = pause_of(reader, place.broker_name, place.broker)
        return any(one.stops(reader, own) for one in pauses)

    return [msgspec.structs.replace(one, paused=True) if pauses and is_paused(one) else one for one in queues]


def reader_of(broker: Broker, queue: QueueStatus, subscriptions: Sequence[Subscription]) -> Subscription | None:
    """Return the subscription that reads a queue, or None."""
    return next((one for one in subscriptions if one.group == queue.group and broker.reads_name(one, queue.name)), None)


async def read_left_behind(connection: Connection, place: Place) -> list[Depth]:
    """Return the queues of other groups at the app's names. `Depth.left_behind_by` marks those that the app has left
    behind. Raises what `read_depths` raises."""
    if isinstance(connection, _ListsGroups):
        groups = [QueueStatus(name=name, group=group) for name, group in await connection.registered_groups()]
        names = names_at_risk(place.broker, place.subscriptions)
        if not of_other_groups(groups, names, [*place.subscriptions, *place.left_out]):
            return []
    return await _of_others(connection, place, await _queues(connection, place))


@runtime_checkable
class _ListsGroups(Protocol):
    """A broker whose status reads every message. It lists each name and group without that."""

    async def registered_groups(self) -> Sequence[tuple[str, str]]: ...


@runtime_checkable
class _ReadsItsLog(Protocol):
    """A database whose own log has subscribers. They have no queues that a command could change."""

    async def log_groups(self, subscriptions: Sequence[Subscription]) -> Sequence[QueueStatus]: ...


async def _queues(connection: Connection, place: Place) -> Sequence[QueueStatus]:
    """A wrong guess is not repeated, because RabbitMQ logs an error for each."""
    guesses = place.guesses
    if guesses is None:
        guesses = unnamed_subscriptions(
            names_at_risk(place.broker, place.subscriptions), [*place.subscriptions, *place.left_out]
        )
    asked = [one for one in (*place.subscriptions, *guesses) if not is_broadcast(one.name)]
    is_read = place.subscriptions or place.of_templates
    if is_read and not asked and not place.broker.capabilities.kept:  # RabbitMQ cannot list its queues
        return []
    found = [one for one in await Administration.of(connection).queues(asked) if not is_broadcast(one.name)]
    existing = {(one.name, one.group) for one in found}
    place.guesses = [one for one in guesses if (one.name, one.group) in existing]
    return found


async def _of_others(connection: Connection, place: Place, queues: Sequence[QueueStatus]) -> list[Depth]:
    own = [*place.subscriptions, *place.left_out]
    found = []
    for queue in of_other_groups(queues, names_at_risk(place.broker, place.subscriptions), own):
        depth = _depth(queue, place, has_dead_letters=False)
        if not depth.dead_letters and await is_left_behind(queue, place.broker, connection):
            groups = sorted({one.group for one in own if one.name == queue.name})
            depth = msgspec.structs.replace(depth, left_behind_by=tuple(groups))
        found.append(depth)
    return found


def _depth(queue: QueueStatus, place: Place, has_dead_letters: bool) -> Depth:
    dead_letters = has_dead_letters or _ends_as_dead(queue)
    limit = place.limits.get((queue.name, queue.group))
    depth = Depth(
        **msgspec.structs.asdict(queue), broker=place.broker.describe(), dead_letters=dead_letters, limit=limit
    )
    if place.store is not None and place.store.hides_pauses and not place.broker.offers(PauseStore):
        return msgspec.structs.replace(depth, may_be_paused=True)
    return depth


def keeps_topics(broker: Broker) -> bool:
    """Return whether only retention removes the broker's messages, and neither a group nor `forget`."""
    return broker.capabilities.settlement == "positional"


def _ends_as_dead(one: QueueStatus) -> bool:
    return one.name.endswith(".dead")


def _is_left_over(one: QueueStatus) -> bool:
    """Return whether it is a name without group and messages, which stays known to the broker."""
    return not one.group and not one.waiting and not one.delayed


@runtime_checkable
class _Local(Protocol):
    """A broker that creates its data when it first connects."""

    def missing_data(self) -> str | None: ...


def missing_data(broker: Broker) -> str | None:
    """Return the path at which connecting would create a database, if there is none yet."""
    return broker.missing_data() if isinstance(broker, _Local) else None


def require_data(broker: Broker) -> None:
    """Raise `CommandError` if connecting would create a database."""
    if path := missing_data(broker):
        raise CommandError(f"there is no database at {path}: check the path, or run the app first")
