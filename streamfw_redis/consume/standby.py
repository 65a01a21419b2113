"""Sources that leave new entries to another process, so that an entry does not wake every replica.

Theory of operation
    All idle sources of a group race for an entry. One that has lost `LOSSES` races in a row stands by: it leaves the
    blocking read, and one plain ``XREAD`` for all such sources looks for their entries every `LOOK` seconds.

    Finished entries are trimmed, so the look finds only entries that wait or are in work. Then the winner is busy, slow
    or gone, and the source races again. It also does after `POLLS` polls, so that every replica gets work. If no entry
    comes for a poll, nobody stands by. The last winner stands by only while its handlers fail.

    A source also stands by if the blocking read has no room for it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, TypeAlias

from streamfw.contracts.supervisor import DONE, Pause, Supervisor
from streamfw.errors import BrokerError
from streamfw_redis.bounds import MOST_ARGUMENTS, parts
from streamfw_redis.client import Client

from .watcher import Positions, earliest, first_entries

LOSSES: Final = 2
POLLS: Final = 5
LOOK = 0.08
_Call: TypeAlias = Callable[[], None]


class Standby:
    """The sources of one connection that stand by. Each is known by its function `call`."""

    def __init__(self, client: Client, tasks: Supervisor) -> None:
        self._client = client
        self._positions: dict[_Call, Positions] = {}
        self._tasks = tasks

    def add(self, call: _Call, positions: Positions) -> None:
        """Call a source once, when a look finds an entry behind one of its positions."""
        self._positions[call] = positions
        self._tasks.repeat("standing by", self._call_sources, LOOK, first=LOOK)

    def forget(self, call: _Call) -> None:
        """Stop looking for a source."""
        self._positions.pop(call, None)

    async def _call_sources(self) -> Pause:
        for call in await self._look():
            self.forget(call)
            call()
        return None if self._positions else DONE

    async def _look(self) -> list[_Call]:
        reading = earliest(self._positions.values())
        found: Positions = {}
        try:
            for streams in parts(list(reading), MOST_ARGUMENTS // 2):
                ids = [b"%d-%d" % reading[stream] for stream in streams]
                found |= first_entries(await self._client.call("XREAD", "COUNT", 1, "STREAMS", *streams, *ids))
        except BrokerError:  # their claims report it
            return list(self._positions)
        return [
            call
            for call, positions in self._positions.items()
            if any(found.get(stream, at) > at for stream, at in positions.items())
        ]
