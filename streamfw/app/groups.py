"""Creates the groups of an app on its brokers, without handling or claiming a message.

Redis channels and temporary RabbitMQ queues store nothing, so they are left out. Kafka stores no first position for a
group that has members, which matters only if ``start=`` is not ``"earliest"``.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AsyncExitStack

import msgspec

from streamfw.broker import Connection, Subscription
from streamfw.contracts.broadcasts import is_broadcast
from streamfw.engine.assembly.built import Built, BuiltSubscriber, LeftOut


class Group(msgspec.Struct, frozen=True):
    """The result of `App.create_groups` for one subscriber. `broker` is the broker's name in the app.

    `left_out`: why the group was not created, for example because its source stores nothing. None: it exists now.
    """

    broker: str
    name: str
    group: str
    left_out: str | None = None


async def create_groups(built: Built, connected: Mapping[str, Connection]) -> list[Group]:
    """See `App.create_groups`. It connects to the brokers that are needed and are not among the `connected` ones."""
    connections = dict(connected)
    found: list[Group] = []
    async with AsyncExitStack() as stack:
        for one in _subscribers(built):
            why = one.unusable if isinstance(one, LeftOut) else None
            if why is None:
                if one.broker not in connections:
                    connections[one.broker] = await stack.enter_async_context(built.brokers[one.broker].connect())
                why = await create_group(built, one, connections[one.broker])
            found.append(Group(one.broker, one.subscription.name, one.subscription.group, why))
    for model in built.models():
        why = "each subscription of a template creates its group"
        found.append(Group(model.broker, model.subscription.name, model.subscription.group, why))
    return found


async def create_group(built: Built, subscriber: BuiltSubscriber | LeftOut, connection: Connection) -> str | None:
    """Create the group of one subscriber. See `Connection.create_group`."""
    if is_broadcast(subscriber.subscription.name):
        return "a broadcast has no group"
    return await connection.create_group(subscriber.subscription, _usable_at(subscriber.broker, built))


def _subscribers(built: Built) -> list[BuiltSubscriber | LeftOut]:
    return [*built.fixed(), *built.left_out]


def _usable_at(broker: str, built: Built) -> list[Subscription]:
    own = [one.subscription for one in built.subscribers if one.broker == broker]
    return own + [one.subscription for one in built.left_out if one.broker == broker and one.unusable is None]
