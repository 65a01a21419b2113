"""Spreads subscribers over connections, because each keeps a channel and the server limits those (``channel_max``)."""

from __future__ import annotations

import dataclasses
from typing import Final, Protocol

from streamfw.errors import BrokerRefused
from streamfw_rabbit.amqp.supervisor import ConnectionSupervisor

_SPARE: Final = 8  # one in so many channels, and at least one, stays free for declarations


class _Source(Protocol):
    @property
    def closed(self) -> bool: ...


class Seats:
    """The connections for consuming. Nearly every app needs only the first."""

    def __init__(self, first: ConnectionSupervisor) -> None:
        self._first = first
        self._taken: dict[ConnectionSupervisor, dict[_Source, int]] = {first: {}}

    @property
    def supervisors(self) -> list[ConnectionSupervisor]:
        """All of them. The caller closes them."""
        return list(self._taken)

    def free(self, channels: int, channel_max: int) -> ConnectionSupervisor:
        """Return a connection with room for so many channels, perhaps a new one. Call `take` before the next await.

        Raises `BrokerRefused` if no connection could have room.
        """
        if channel_max < 2:
            raise BrokerRefused(
                f"RabbitMQ allows {channel_max} channel per connection, and a subscriber needs 2: raise channel_max "
                "in rabbitmq.conf"
            )
        room = channel_max - max(1, channel_max // _SPARE)
        for supervisor, sources in self._taken.items():
            for source in [one for one in sources if one.closed]:
                del sources[source]
            if not sources or sum(sources.values()) + channels <= room:
                return supervisor
        options = self._first.options
        name = f"{options.name} {len(self._taken) + 1}"
        further = ConnectionSupervisor(dataclasses.replace(options, name=name), worked=True, owner=self._first.tasks)
        further.start()
        self._taken[further] = {}
        return further

    def take(self, supervisor: ConnectionSupervisor, source: _Source, channels: int) -> None:
        """Keep the channels for this source until it is closed."""
        self._taken[supervisor][source] = channels
