"""One blocking ``XREAD`` that wakes all idle sources of a connection.

Theory of operation
    A source that finds nothing more names the last id of each of its streams. The read returns the first entry behind
    one of them, and the watcher wakes that source. It goes on watching behind that entry, so a source that is idle
    again after one message costs nothing more. If a second entry comes first, the source is busy and is left out.

    A blocked read cannot be changed. If it does not cover what a source names, an entry in the watcher's own stream,
    the bell, ends it. ``CLIENT UNBLOCK`` would need the rights of an administrator.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Final, TypeAlias

from streamfw.contracts.supervisor import DONE, Pause, Supervisor
from streamfw.errors import BrokerError
from streamfw_redis.bounds import MOST_ARGUMENTS
from streamfw_redis.client import Client, Script
from streamfw_redis.wire import Socket, pack

_Id: TypeAlias = tuple[int, ...]
Positions: TypeAlias = dict[bytes, _Id]
_Wake: TypeAlias = Callable[[float], None]
_MOST_SOURCES: Final = MOST_ARGUMENTS // 6  # each names three streams and their ids
_BLOCK: Final = 20  # seconds of one XREAD
_RINGING: Final = 0.5  # seconds until the bell expires; a source that a late read has missed rings again at its poll
_RING: Final = Script("call('XADD', KEYS[1], 'MAXLEN', 1, '*', '', ''); call('PEXPIRE', KEYS[1], ARGV[1])")


def _id(text: bytes) -> _Id:
    return tuple(map(int, text.split(b"-")))


def positions_of(streams: Sequence[bytes], ids: Sequence[bytes]) -> Positions:
    """Return the ids by their stream, in a form that sorts."""
    return dict(zip(streams, map(_id, ids), strict=True))


def earliest(of_sources: Iterable[Positions]) -> Positions:
    """Return the lowest position in each stream."""
    lowest: Positions = {}
    for positions in of_sources:
        for stream, at in positions.items():
            lowest[stream] = min(at, lowest.get(stream, at))
    return lowest


def first_entries(answer: Iterable[tuple[bytes, list[tuple[bytes, object]]]] | None) -> Positions:
    """Return the id of each stream's first entry in the answer to an ``XREAD``."""
    return {stream: _id(entries[0][0]) for stream, entries in answer or ()}


class Watcher:
    """A source is known by its function `wake`, which takes the seconds until it should look."""

    def __init__(self, client: Client, owner: Supervisor) -> None:
        self._client = client
        self._bell_name = b"streamfw:bell:" + secrets.token_hex(8).encode()
        self._bell = client.key(self._bell_name)
        self._positions: dict[_Wake, dict[bytes, _Id]] = {}
        self._woken: set[_Wake] = set()
        self._reading: dict[bytes, _Id] = {}  # by the read that is under way
        self._socket: Socket | None = None
        self._tasks = owner.child()
        self._rung_at = 0.0
        self._is_ringing = False
        self._heard: _Id = (0, 0)  # the last entry of the bell

    def has_room_for(self, wake: _Wake) -> bool:
        """Return whether one read can cover this source beside the others."""
        return wake in self._positions or len(self._positions) < _MOST_SOURCES

    def watch(self, wake: _Wake, positions: Positions) -> None:
        """Wake a source once, when one of its streams has an entry behind its position."""
        self._positions[wake] = positions
        self._woken.discard(wake)
        self._tasks.repeat("waiting for entries", self._run)
        reading = self._reading
        now = time.monotonic()
        if not reading or (self._is_ringing and now < self._rung_at + _RINGING):
            return
        if any(stream not in reading or reading[stream] > at for stream, at in positions.items()):
            self._end_read()

    def _end_read(self) -> None:
        self._rung_at = time.monotonic()
        self._is_ringing = True
        self._tasks.spawn("ringing the bell", self._ring())

    def forget(self, wake: _Wake) -> None:
        """Stop watching for a source."""
        self._positions.pop(wake, None)
        self._woken.discard(wake)

    async def _ring(self) -> None:
        try:
            await self._client.run(_RING, (self._bell_name,), int(_RINGING * 1000))
        except BrokerError:
            self._disconnect()

    async def _run(self) -> Pause:
        try:
            while self._positions:
                if self._socket is None or self._socket.broken:
                    self._socket = await self._client.connect()
                    self._heard = (0, 0)
                    self._socket.unblock = self._end_read
                reading = {self._bell: self._heard, **earliest(self._positions.values())}
                self._reading = reading
                self._is_ringing = False
                ids = [b"%d-%d" % at for at in reading.values()]
                command = pack(("XREAD", "BLOCK", _BLOCK * 1000, "COUNT", 1, "STREAMS", *reading, *ids))
                answer = await self._client.ask(self._socket, command, wait=_BLOCK)
                found = first_entries(answer)
                self._heard = found.pop(self._bell, self._heard)
                if found:
                    self._wake(found)
        except BrokerError:  # the next claims report it, and a source whose stream is the cause does not return
            self._disconnect()
            for wake in list(self._positions):
                self.forget(wake)
                wake(1.0)
        except Exception:  # the next read must not wait behind this one
            self._disconnect()
            raise
        finally:
            self._reading = {}
        return DONE

    def _wake(self, found: dict[bytes, _Id]) -> None:
        for wake, positions in list(self._positions.items()):
            if new := {stream: found[stream] for stream, at in positions.items() if found.get(stream, at) > at}:
                if wake in self._woken:
                    self.forget(wake)
                else:
                    positions.update(new)
                    self._woken.add(wake)
                    wake(0.0)

    def _disconnect(self) -> None:
        if self._socket is not None:
            self._socket.drop()

    async def close(self) -> None:
        """End the read, and remove the bell."""
        await self._tasks.close()
        self._disconnect()
        if self._rung_at and not self._client.closed:
            with suppress(BrokerError, TimeoutError):
                async with asyncio.timeout(1.0):
                    await self._client.call("UNLINK", self._bell)
