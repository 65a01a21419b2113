"""What a removal knows about a queue beside its broker: its app, its other groups, and the app's other brokers."""

from __future__ import annotations

from contextlib import AsyncExitStack, suppress
from typing import Protocol, runtime_checkable

from streamfw.broker import Connection, Subscription
from streamfw.contracts.administration import Administration
from streamfw.engine.assembly.built import Built
from streamfw.engine.assembly.subscribing.template_use import models_for
from streamfw.errors import Unsupported
from streamfw.outbox.outbox import queue_of


def is_outbox(name: str) -> bool:
    """Return whether a relay still has to send the messages at this name."""
    return name.startswith(queue_of("")) and not name.endswith(".dead")


@runtime_checkable
class _HidesGroups(Protocol):
    """A broker that lists only the groups for which its user has rights."""

    async def sees_all_groups(self) -> bool: ...


class Surroundings:
    """`subscriber`: that of the app for this group, or None. `broker`: the app's name for `connection`."""

    def __init__(
        self, connection: Connection, subscription: Subscription, built: Built | None, stack: AsyncExitStack
    ) -> None:
        self.connection = connection
        self.subscription = subscription
        self.built = built
        self._stack = stack
        readers = [one for one in built.subscribers if one.subscription.name == subscription.name] if built else []
        if built is not None and not readers:
            readers = list(models_for(built, subscription.name))
        readers.sort(key=lambda one: one.subscription is not subscription)
        self.subscriber = next((one for one in readers if one.subscription.group == subscription.group), None)
        self.broker = (self.subscriber or readers[0]).broker if readers else "default"
        self._readers = [one.subscription for one in readers if one.broker == self.broker]
        self._connections = {self.broker: connection}

    async def connection_to(self, broker: str) -> Connection:
        """Return a connection to one of the app's brokers, which stays open until the removal ends."""
        if broker not in self._connections:
            assert self.built is not None
            self._connections[broker] = await self._stack.enter_async_context(self.built.brokers[broker].connect())
        return self._connections[broker]

    async def has_other_groups(self) -> bool | None:
        """Return whether another group reads the name. None: the app has none, and the broker cannot list all."""
        name = self.subscription.name
        group = self.subscription.group
        if any(one.group != group for one in self._readers):
            return True
        with suppress(Unsupported):
            queues = await Administration.of(self.connection).queues()
            if any(one.name == name and one.group not in ("", group) for one in queues):
                return True
            if not isinstance(self.connection, _HidesGroups) or await self.connection.sees_all_groups():
                return False
        return None
