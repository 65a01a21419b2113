"""The contracts of a store whose outbox is more than a plain queue."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from streamfw.contracts.optional import Contract
from streamfw.errors import PublishError
from streamfw.message import Outgoing

if TYPE_CHECKING:
    from streamfw.component import Component

__all__ = ["Emitting", "OutboxSlots", "OutboxSources"]


class OutboxSources(Contract):
    """For a broker: the sources of a relay. Without it, the relay subscribes to plain names."""

    def ordered_source(self, name: str) -> str | object:
        """Return what to subscribe to for messages of `name` in order by key, if a plain name may not keep it."""
        return name

    def emitted_source(self, name: str) -> str | object:
        """Return what to subscribe to for messages of `name` that were published with `Emitting.emit`, in order by
        key."""
        return self.ordered_source(name)


class OutboxSlots(Contract):
    """For a broker whose log keeps emitted messages only for a slot. `options`: those of `Outbox` for the slot that the
    user has set. Without this contract they have no effect, like `emit` without a log."""

    @abstractmethod
    def slot_source(self, name: str, group: str, options: Mapping[str, object]) -> object:
        """Like `OutboxSources.emitted_source`. `Emitting.emit` then checks this slot. Also called in an app that only
        publishes."""

    @abstractmethod
    def slot_mistakes(self, options: Mapping[str, object]) -> Iterable[str]:
        """Return what is wrong with the options, as sentences."""

    @abstractmethod
    def slot_health(self, store: str, names: Sequence[str], group: str) -> Component:
        """Return a component that is unhealthy while these names lack a slot. `store`: the app's name for this
        broker."""


class Emitting(Contract):
    """For a connection whose log can hold messages without a queue. Without it, they are published."""

    @abstractmethod
    async def emit(self, messages: Sequence[Outgoing], group: str) -> Sequence[PublishError | None]:
        """Like `Connection.publish`, for one group, which subscribes to `OutboxSources.emitted_source`."""
