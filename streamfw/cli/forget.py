"""``streamfw forget``: removes a group that is no longer used, or what waits at a misspelt name."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Annotated

import typer
from msgspec.structs import replace

from streamfw import discarding
from streamfw.app import pausing
from streamfw.broker import Connection, QueueStatus, Subscription
from streamfw.contracts.administration import Administration
from streamfw.contracts.store.pauses import GroupPause
from streamfw.discarding.removing import OUTBOX_LOSS
from streamfw.discarding.surroundings import is_outbox
from streamfw.engine.assembly.tables.table_routes import routes_of
from streamfw.errors import BrokerError, Unsupported
from streamfw.features.shared.options import Shared
from streamfw.jobs.lookup import store_of
from streamfw.util.printable import one_line

from .advice import completed, proposed
from .brokers import Place, built_with_store, missing_data, not_memory, on_broker, place_of, places_to_change
from .output import AppOption, BrokerUrl, CommandError, age, confirm, counted, reporting, say, warn
from .peek import group_at


@reporting
def forget(
    name: Annotated[str | None, typer.Argument(metavar="NAME", help="What the group has subscribed to.")] = None,
    broker: BrokerUrl = None,
    app: AppOption = None,
    group: Annotated[
        str | None,
        typer.Option("--group", metavar="GROUP", help="The group (default: the only one, or none at a misspelt name)."),
    ] = None,
    unread: Annotated[
        float | None,
        typer.Option("--unread", metavar="DAYS", min=0, help="All groups unread this long (not Kafka, RabbitMQ)."),
    ] = None,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask.")] = False,
) -> None:
    """Discard what waits for a group that no longer runs, and collect no more messages for it.

    The messages' jobs are cancelled. Without a group, discard the messages that were published to a misspelt name. To
    empty the queue of a group that is still needed, use purge.
    """
    if (name is None) == (unread is None):
        raise CommandError("a NAME or --unread DAYS is needed")
    if name is None:
        _forget_unread(broker, app, group, (unread or 0.0) * 86400, yes)
        return
    place = place_of(name, broker, app)
    not_memory(place.broker, f"{name!r} is empty on")

    async def look(connection: Connection) -> tuple[str, int | None]:
        found = await group_at(connection, place, name, group)
        if not found.group and name.endswith(".dead"):
            raise CommandError(
                f"dead letters wait at {name!r}: discard them with {proposed('dlq', 'purge', name, '--all')}"
            )
        routes = routes_of(place.broker)
        if routes and (reader := routes.reader_of(name)) is not None and reader.group == found.group:
            raise CommandError(
                f"{name!r} is the service's own table {reader.table.table!r}, which has no group to forget: empty it "
                f"with {proposed('purge', name)}"
            )
        try:
            depths = await Administration.of(connection).queues([found])
        except Unsupported:
            return found.group, None
        (depth,) = [one for one in depths if (one.name, one.group) == (name, found.group)]
        if depth.consumers or depth.in_work:
            raise CommandError(
                f"group {found.group!r} still reads {name!r}; stop its processes first. To empty its queue and keep "
                f"the group, run {proposed('purge', name, '--group', found.group)}"
            )
        return found.group, (depth.waiting or 0) + (depth.delayed or 0)

    whose, waiting = on_broker(place.broker, look)
    _warn_of_outbox(name, waiting)
    if not yes:
        what = "messages" if waiting is None else counted(waiting, "message")
        who = f"group {one_line(whose)}" if whose else "no group"
        confirm(f"Discard the {what} at {one_line(name)} that wait for {who}?")

    gone = _Forgetting(place, broker, app).withdraw(name, whose)
    say(f"Forgotten; {counted(gone, 'message')} discarded.")


def _warn_of_outbox(name: str, count: int | None) -> None:
    if count and is_outbox(name):
        say(f"{name} is an outbox: {OUTBOX_LOSS}.", "yellow")


class _Forgetting:
    """Removes groups of one broker, with what the app's store has of them: pauses, jobs and delayed messages."""

    def __init__(self, place: Place, url: str | None, app: str | None) -> None:
        self._place = place
        built = built_with_store(url, app)
        self._built = built
        if built is not None and url is not None:  # after a move, the new broker gets the delayed messages
            self._built = replace(built, publish_paths={})
        brokers = {place.broker_name: place.broker} if built is None else built.brokers
        keeper = pausing.keeper_of(place.broker_name, brokers, None if built is None else built.store)
        self._keeper = None if keeper is None or missing_data(brokers[keeper]) else brokers[keeper]

    def _pause_of(self, subscription: Subscription) -> GroupPause:
        return pausing.pause_of(subscription, self._place.broker_name, self._place.broker)

    def unpaused(self, queues: Sequence[QueueStatus]) -> list[QueueStatus]:
        """Leave out the paused groups. No process reads them, but they are still needed."""
        stored = on_broker(self._keeper, pausing.stored_pauses) if queues and self._keeper else ()
        return [
            one
            for one in queues
            if not one.paused and not any(map(self._pause_of(Subscription(one.name, one.group)).is_like, stored))
        ]

    def withdraw(self, name: str, group: str) -> int:
        """Remove a group, and return the number of its messages."""
        subscriptions = self._place.subscriptions
        declared = (one for one in subscriptions if (one.name, one.group) == (name, group))
        subscription = next(declared, Subscription(name, group))

        async def withdraw(connection: Connection) -> int:
            if any(isinstance(one.source, Shared) for one in subscriptions):  # they name the stores of their groups
                await Administration.of(connection).queues(subscriptions)
            return await self._purge(connection, subscription) + await Administration.of(connection).withdraw(
                name, group
            )

        gone = on_broker(self._place.broker, withdraw)
        # With --broker, the app may have moved, and its pause with it.
        if self._keeper is self._place.broker or (self._keeper and self._built and self._built.publish_paths):
            groups = {self._pause_of(subscription): subscription}
            try:
                on_broker(self._keeper, partial(pausing.remove_pauses, groups=groups))
            except BrokerError as error:
                warn(f"if the group was paused, its pause stays: {error}")
        return gone

    async def _purge(self, connection: Connection, subscription: Subscription) -> int:
        """Purge a group first, because only a purge ends jobs and reaches the store."""
        built = self._built
        if built is None or not subscription.group or (built.store is None and store_of(built.components) is None):
            return 0
        if self._place.broker_name != "default" and subscription not in self._place.subscriptions:
            return 0  # a purge would take it for a queue of the default broker
        if is_outbox(subscription.name) or discarding.refusal(connection, subscription):
            return 0
        try:
            removed = await discarding.purge(connection, subscription, built=built)
        except Unsupported as error:
            warn(f"jobs and delayed messages in the store stay as they are: {error}")
            return 0
        if removed.jobs:
            say(f"{counted(removed.jobs, 'job')} cancelled.")
        for note in removed.notes:
            say(completed(note), "yellow")
        return removed.count


def _forget_unread(url: str | None, app: str | None, group: str | None, seconds: float, yes: bool) -> None:
    """Forget all groups that nobody has read for so long."""
    for place in places_to_change(url, app):
        broker = not_memory(place.broker, "nothing waits on")

        async def look(connection: Connection, place: Place = place) -> list[QueueStatus]:
            found = [
                one
                for one in await Administration.of(connection).queues(place.subscriptions)
                if group in (None, one.group)
            ]
            idle = [one for one in found if one.group and not one.consumers]
            return [one for one in idle if one.unread is not None and one.unread >= seconds]

        forgetting = _Forgetting(place, url, app)
        found = forgetting.unpaused(on_broker(broker, look))
        for one in found:
            count = (one.waiting or 0) + (one.delayed or 0) + (one.in_work or 0)
            text = f"group {one_line(one.group)} of {one_line(one.name)}, unread for {age(one.unread or 0.0)}"
            _warn_of_outbox(one.name, count)
            if yes or confirm(f"Discard the {count:,} messages for {text}?", abort=False):
                gone = forgetting.withdraw(one.name, one.group)
                say(f"Forgotten: {text}; {counted(gone, 'message')} discarded.")
        if not found:
            say(f"{broker.describe()}: every group was read since then, or is paused, or the broker does not know.")
