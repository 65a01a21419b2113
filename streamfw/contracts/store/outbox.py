"""The contracts of a store whose outbox is more than a plain queue."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence

from streamfw.contracts.optional import Contract
from streamfw.errors import PublishError
from streamfw.message import Outgoing

__all__ = ["Emitting", "OutboxSources"]


class OutboxSources(Contract):
    """For a broker: the sources of a relay. Without it, the relay subscribes to plain names."""

    def ordered_source(self, name: str) -> str | object:
        """Return what to subscribe to for messages of `name` in order by key, if a plain name may not keep it."""
        return name

    def emitted_source(self, name: str) -> str | object:
        """Return what to subscribe to for messages of `name` that were published with `Emitting.emit`, in order by
        key."""
        return self.ordered_source(name)


class Emitting(Contract):
    """For a connection whose log can hold messages without a queue. Without it, they are published."""

    @abstractmethod
    async def emit(self, messages: Sequence[Outgoing], group: str) -> Sequence[PublishError | None]:
        """Like `Connection.publish`, for one group, which subscribes to `OutboxSources.emitted_source`."""
