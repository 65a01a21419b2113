"""``streamfw status --remaining``: what an app would leave behind if it stopped using its default broker."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack
from functools import partial

import msgspec

from streamfw.app.places import note_declarations
from streamfw.app.templates import finder_at
from streamfw.broker import Connection, Subscription
from streamfw.brokerkit.own_tables.options import QueueTable
from streamfw.contracts.administration import Administration, QueueStatus
from streamfw.engine.assembly.built import Built, BuiltSubscriber
from streamfw.errors import CommandError, Unsupported
from streamfw.observe.depths import Place, keeps_topics, read_left_behind, reader_of, require_data
from streamfw.observe.left_behind import at_former_names
from streamfw.outbox.outbox import queue_of
from streamfw.outbox.sharing import queue_to
from streamfw.util.addresses import same_broker

from .app_loading import load_app
from .brokers import built_of, not_memory, on_broker
from .output import counted, warn


class Remaining(msgspec.Struct, frozen=True):
    """A queue that is not known to be empty. `what`: its messages, in words."""

    name: str
    group: str
    what: str


def remaining_of(url: str | None, app: str) -> tuple[str, list[Remaining]]:
    """Return the description of the app's default broker, or of the one at `url`, and what remains there."""
    built = built_of(url, app, whole=True)
    broker = not_memory(built.brokers["default"], "nothing waits on")
    for name in ("default", built.store or "default"):
        require_data(built.brokers[name])
    places = [_place(built, name) for name in ("default", *built.brokers)]
    note_declarations(places, load_app(app).settings.name, built)
    found = asyncio.run(_read(built, places[0]))
    if not found:
        on_broker(broker, partial(_warn_of_unseen, places[0]))
    return broker.describe(), found


def _place(built: Built, name: str) -> Place:
    subscriptions = [one.subscription for one in built.subscribers if one.broker == name]
    return Place(built.brokers[name], subscriptions, name, of_templates=finder_at(built, name))


async def _read(built: Built, place: Place | None = None) -> list[Remaining]:
    """A handler or a relay may move a message while the queues are read one after another, so it takes two empty
    readings in a row to find nothing. `place` adds the queues at the app's former names."""
    async with AsyncExitStack() as stack:
        broker = await stack.enter_async_context(built.brokers["default"].connect())
        store = None
        if built.store is not None and not _is_store(built):
            store = await stack.enter_async_context(built.brokers[built.store].connect())
        for _ in range(2):
            found = await _on_broker(built, place, broker)
            if store is not None:
                found += await _in_outbox(built, store)
            if found:
                return found
    return []


async def _warn_of_unseen(place: Place, connection: Connection) -> None:
    """Name what the app may have left behind, although it is not known to be the app's."""
    try:
        await Administration.of(connection).queues()
    except Unsupported:
        if place.of_templates is not None:
            advice = "look for those of templates with the server's tools"
            raise CommandError(f"{place.broker.describe()} lists no queues: {advice}") from None
        warn(f"{place.broker.describe()} lists no queues, so those of renamed or removed subscribers are not checked")
    if not place.subscriptions:
        return
    for queue in await read_left_behind(connection, place):
        if queue.left_behind_by:
            words = ", ".join(_counts(queue))
            warn(f"{queue.name} has {words} for the group {queue.group!r}, which this app may have had before")


def _is_store(built: Built) -> bool:
    """Return whether the default broker is the store's database."""
    if built.store is None:
        return False
    return same_broker(built.brokers[built.store].address(), built.brokers["default"].address())


def _subscriptions(built: Built) -> list[Subscription]:
    """Return the subscriptions whose messages no process reads after the move."""
    subscribers = [one for one in built.subscribers if one.broker == "default" and not one.internal]
    if not _is_store(built):
        return [one.subscription for one in subscribers]
    dead = {one.subscription.listed_at for one in subscribers if isinstance(one.subscription.source, QueueTable)}
    return [one.subscription for one in subscribers if not _is_stored(one) and one.subscription.name not in dead]


def _is_stored(one: BuiltSubscriber) -> bool:
    return one.declaration.schedule is not None or isinstance(one.subscription.source, QueueTable)


async def _on_broker(built: Built, place: Place | None, connection: Connection) -> list[Remaining]:
    subscriptions = list({(one.name, one.group): one for one in _subscriptions(built)}.values())
    try:
        administration = Administration.of(connection)
        queues = await administration.queues(subscriptions)
    except Unsupported:
        if subscriptions:
            raise
        return []
    if place is not None:
        place.adopt(queue.name for queue in queues)
        subscriptions += place.adopted
    former = _former_queues(built, place, queues)
    dead = {one.listed_at for one in subscriptions} | {f"{queue.name}.dead" for queue in former}
    own_names = _names_of_app(built, subscriptions) | dead

    found = []
    for queue in queues:
        if queue in former and (counts := ", ".join(_counts(queue))):
            found.append(Remaining(queue.name, queue.group, f"{counts}, and the app has no subscriber for them"))
        subscription = reader_of(built.brokers["default"], queue, subscriptions)
        if subscription is not None:
            words = await _subscribed_counts(built, administration, queue, subscription)
        elif queue.group or queue.name not in own_names:
            continue
        elif queue.name in dead:
            words = _dead_counts(queue)
        else:
            words = list(_counts(queue))
        if words:
            found.append(Remaining(queue.name, queue.group, ", ".join(words)))
    return found


def _former_queues(built: Built, place: Place | None, queues: Sequence[QueueStatus]) -> list[QueueStatus]:
    former = [] if place is None else at_former_names(place.broker, queues, place.groups, place.declared)
    if _is_store(built):  # schedules stay with the store
        return [queue for queue in former if not queue.name.startswith("schedule.")]
    return former


def _names_of_app(built: Built, subscriptions: Sequence[Subscription]) -> set[str]:
    """Return the names at which messages that wait for a first group count as the app's."""
    names = {one.name for one in subscriptions}
    if subscriptions and not keeps_topics(built.brokers["default"]):
        names |= {name for broker, name in map(built.place_of, built.publishers) if broker == "default"}
    return names


async def _subscribed_counts(
    built: Built, administration: Administration, queue: QueueStatus, subscription: Subscription
) -> list[str]:
    """Return the counts of a queue that the app reads, and name those that the broker does not tell."""
    if queue.delayed is None:
        queue = msgspec.structs.replace(queue, delayed=await administration.count_delayed(subscription))
    words = list(_counts(queue))
    if queue.waiting is None and _is_log(built, subscription):
        words.append("the broker does not tell how much of its log the group has read")
    if queue.in_work is None and queue.consumers:
        words.append("the broker does not tell what its consumers hold, so stop them and ask again")
    return words


def _dead_counts(queue: QueueStatus) -> list[str]:
    if queue.waiting:
        return [counted(queue.waiting, "dead letter")]
    words = list(_counts(queue))
    if queue.waiting is None:
        words.append("the broker does not tell this user whether dead letters wait")
    return words


def _is_log(built: Built, subscription: Subscription) -> bool:
    return built.brokers["default"].capabilities_of(subscription).settlement == "positional"


async def _in_outbox(built: Built, store: Connection) -> list[Remaining]:
    """Return the rows that a relay may be sending to the broker. Delayed ones follow the app by an alias."""
    common = queue_of("default")
    origin = built.publish_paths["default"].origin
    own = common if origin is None else queue_to(common, origin)
    queues: Sequence[QueueStatus] = await Administration.of(store).queues()
    due = [msgspec.structs.replace(one, delayed=0) for one in queues if one.name == common or one.name.startswith(own)]
    return [
        Remaining(one.name, one.group, f"{words} in the store's outbox")
        for one in due
        if (words := ", ".join(_counts(one)))
    ]


def _counts(queue: QueueStatus) -> Iterator[str]:
    for count, state in ((queue.waiting, "waiting"), (queue.delayed, "delayed"), (queue.in_work, "in work")):
        if count:
            yield f"{count} {state}"
