"""Pauses and resumes a group in all its processes, for the command line and the dashboard.

Theory of operation
    A pause is a row in a database, its *keeper*. A database keeps the pauses of its own groups, and the app's store
    keeps those of other brokers. Each process reads the rows, and closes or opens its sources; see `pause_follower`.

    A broker with `Pausing` also stops the claims on the server. That works at once, before a migration, and for
    processes of earlier releases.

Kafka, RabbitMQ, row locks, and Postgres or Redis with an order get the unstarted messages of a paused process back only
when its last handler has ended. With an order on any broker, a message goes back only after the running handler of its
key.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Final

from streamfw.broker import Broker, Connection, Subscription
from streamfw.brokerkit.pauses import pause_of
from streamfw.contracts.administration import Administration, Pausing
from streamfw.contracts.store.pauses import GroupPause, PauseStore
from streamfw.errors import BrokerRefused, CommandError

__all__ = [
    "EVERY",
    "keeper_of",
    "pause_groups",
    "pause_of",
    "remove_pauses",
    "resume_groups",
    "stored_pauses",
    "until_noticed",
]

EVERY: Final = 2.0
"""Seconds between two readings of the pauses by a process."""


def keeper_of(broker: str, brokers: Mapping[str, Broker], store: str | None) -> str | None:
    """Return the name of the broker that keeps the pauses of the groups at `broker`, or None."""
    if brokers[broker].offers(PauseStore) or brokers[broker].offers(Pausing):
        return broker
    if store is not None and brokers[store].offers(PauseStore):
        return store
    return None


async def pause_groups(keeper: Connection, groups: Mapping[GroupPause, Subscription]) -> None:
    """Pause groups.

    Raises `BrokerError`, and `CommandError` if a broker that keeps no pauses does not know a group.
    """
    for pause, subscription in groups.items():
        if not isinstance(keeper, PauseStore):
            if not await Pausing.of(keeper).pause(pause.name, pause.group):
                raise CommandError(f"group {pause.group!r} of {pause.name!r} cannot be paused alone, or does not exist")
            continue
        is_own_queue = not pause.broker and keeper.pauses_queue(subscription)
        is_paused_on_server = is_own_queue and await Pausing.of(keeper).pause(pause.name, pause.group)
        try:
            await keeper.add_pause(pause)
        except BrokerRefused:  # the table of pauses may be missing
            if not is_paused_on_server:
                raise


async def resume_groups(keeper: Connection, groups: Mapping[GroupPause, Subscription]) -> set[str]:
    """End the pauses of groups at one name, also those of `Pausing`. Return the groups that were paused.

    Raises `BrokerError`, and `CommandError` if these groups can only be resumed together with others.
    """
    resumed = set[str]()
    refusal = None
    try:
        resumed = await remove_pauses(keeper, groups)
    except BrokerRefused as error:  # as in `pause_groups`, the pause on the server does without the table
        refusal = error
    if isinstance(keeper, Pausing) and not any(pause.broker for pause in groups):
        resumed |= await _resume_on_server(keeper, list(groups.values()))
    if refusal is not None and not resumed:
        raise refusal
    return resumed


async def stored_pauses(keeper: Connection) -> Sequence[GroupPause]:
    """Return the pauses that a database keeps, or none if it lacks their table. Raises `BrokerError`."""
    try:
        return await keeper.pauses() if isinstance(keeper, PauseStore) else ()
    except BrokerRefused as error:
        if error.of_rights:
            raise
        return ()


async def remove_pauses(keeper: Connection, groups: Mapping[GroupPause, Subscription]) -> set[str]:
    """Remove the stored pauses of groups, and return the groups that had one. Raises `BrokerError`."""
    found = [one for one in await stored_pauses(keeper) if any(one.stops(groups[own], own) for own in groups)]
    for stored in found:
        await PauseStore.of(keeper).remove_pause(stored)
    return {stored.group for stored in found}


async def _resume_on_server(keeper: Pausing, subscriptions: Sequence[Subscription]) -> set[str]:
    name = subscriptions[0].name
    wanted = {one.group for one in subscriptions}
    queues = [one for one in await Administration.of(keeper).queues(subscriptions) if one.name == name and one.group]
    paused = {one.group for one in queues if one.paused}
    for group in sorted(paused & wanted):
        if await keeper.resume(name, group):
            continue
        if others := sorted(paused - wanted):
            raise CommandError(
                f"{name!r} was paused as a whole, so group {group!r} cannot be resumed without {', '.join(others)}: "
                "resume all its groups, without --app and --group"
            )
        await keeper.resume(name)
    return paused & wanted


async def until_noticed() -> None:
    """Wait as long as a healthy process needs to notice a change."""
    await asyncio.sleep(1.25 * EVERY)
