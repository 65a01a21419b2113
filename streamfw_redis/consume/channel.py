"""Pub/Sub channels.

A publisher knows only a name. So the first subscriber notes on the server that this name is a channel, and the script
that publishes looks there. Messages from before that time are in a stream, and that subscriber takes them out.

All databases and hash tags share the channels. Messages of sharded Pub/Sub (``SPUBLISH``) are not received.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Hashable, Sequence
from contextlib import suppress
from typing import Any, Final

import msgspec
from hiredis import ReplyError

from streamfw.broker import Delivery, Health, Settlement, Source, Subscription
from streamfw.brokerkit.signal import Signal
from streamfw.errors import BrokerClosed, BrokerRefused, BrokerUnavailable, SettleError, Unsupported
from streamfw.message import new_message_id
from streamfw.outcome import Ack, Drop
from streamfw_redis.client import Client, Script
from streamfw_redis.layout import Content, content_of, opened, raw
from streamfw_redis.wire import Socket, pack

_AHEAD: Final = 1000  # messages that are read before they are fetched; later ones wait in the server's buffer
# Marks a channel, and takes our entries out of its stream. Other clients may have a stream of the same name. Returns
# nil if groups read that.
_MARK: Final = Script(
    """
if #groups_of(KEYS[1]) > 0 then return nil end
call('SADD', CHANNELS, KEYS[1])
call('SADD', NAMES, KEYS[1])
local ours = {}
for _, entry in ipairs(ARGV[1] == '0' and {} or pcall('XRANGE', KEYS[1], '-', '+', 'COUNT', ARGV[1])) do
  if entry[2][1] ~= 'body' or entry[2][3] ~= 'id' then break end
  call('XDEL', KEYS[1], entry[1])
  table.insert(ours, entry)
end
return ours
"""
)


class Channel(msgspec.Struct, frozen=True):
    """A Pub/Sub channel: ``@subscriber(Channel("prices"))``. Publish to its name as to any other.

    Each connected process gets every message, at most once. With `Tracked`, a message is published again until a
    handler has finished it.
    """

    name: str


class ChannelSource(Source):
    """One subscription to a channel, on a connection of its own. `patience`: seconds until a silent server is asked for
    a sign of life, and seconds for its answer. `forget` is called when it closes."""

    def __init__(
        self, client: Client, subscription: Subscription, patience: float, forget: Callable[[Source], None]
    ) -> None:
        self._client = client
        self._name = subscription.name
        self._patience = patience
        self._forget = forget
        self.subscription = subscription
        self._most_bytes = subscription.max_bytes
        self._socket: Socket | None = None
        self._read: deque[Content] = deque()
        self._bytes = 0
        self._arrived = Signal()
        self._broken: str | None = None
        self._stopped = False
        self._closed = False
        self._asked = False
        self._kept = False

    async def begin(self) -> None:
        """Subscribe."""
        await self.reopen()

    async def reopen(self) -> None:
        """See `Source.reopen`."""
        self._check_open()
        self._disconnect()
        socket = await self._client.connect()
        self._socket = socket
        socket.on_push = self._pushed
        if socket.renewal is not None:  # only RESP3 allows AUTH after SUBSCRIBE
            with suppress(ReplyError, OSError):  # the renewal reports a server without it, and SUBSCRIBE a lost one
                await socket.ask(pack(("HELLO", 3)), self._patience)
        await self._client.ask(socket, pack(("SUBSCRIBE", raw(self._name))))
        socket.subscribed = True
        await self._mark(0)
        self._broken = None
        self._asked = False
        socket.on_end = self._ended
        self._ended()

    async def _mark(self, count: int) -> list[Content]:
        """Mark the name as a channel, and return up to `count` messages from before that."""
        entries = await self._client.run(_MARK, (raw(self._name),), count)
        if entries is None:
            raise BrokerRefused(
                f"Channel({self._name!r}): groups read a stream of this name; choose another name, or remove them "
                "with `streamfw forget`"
            )
        self._kept = len(entries) == count
        return [content_of(self._name, *entry) for entry in entries]

    def _pushed(self, answer: Any) -> None:
        assert self._socket is not None
        self._asked = False
        if isinstance(answer, list) and answer[0] == b"message":
            self._read.append(content := opened(answer[2]))
            self._bytes += len(content.body)
            self._arrived.set()
            if self._is_full():
                self._socket.transport.pause_reading()

    def _is_full(self) -> bool:
        return len(self._read) >= _AHEAD or self._bytes > self._most_bytes

    def _ended(self) -> None:
        if self._socket is not None and self._socket.broken:
            self._broken = str(self._socket.broken)
            self._arrived.set()

    async def fetch(self, limit: int, max_bytes: int) -> Sequence[Delivery]:
        """See `Source.fetch`."""
        self._check_open()
        while not self._stopped:
            if self._kept:
                if kept := await self._mark(1):
                    return [self._delivery(content) for content in kept]
                continue  # it may have been stopped meanwhile
            if self._read:
                return self._take(limit, max_bytes)
            if self._broken is not None:
                raise BrokerUnavailable(f"channel {self._name!r} misses what is published now: {self._broken}")
            await self._arrived.wait_for(self._patience)
            if not (self._read or self._stopped or self._broken):
                self._ask()
        return ()

    def _ask(self) -> None:
        """Find out whether the connection is alive. The mark is set again, because the server may have lost it."""
        assert self._socket is not None
        if self._asked:
            self._broken = "the server does not answer"
            return
        self._asked = True
        self._kept = True
        self._socket.transport.write(pack(("PING",)))

    def _take(self, limit: int, max_bytes: int) -> list[Delivery]:
        read = self._read
        size = 0
        taken: list[Delivery] = []
        while read and len(taken) < limit and (not taken or size + len(read[0].body) <= max_bytes):
            size += len(read[0].body)
            taken.append(self._delivery(read.popleft()))
        self._bytes -= size
        if self._socket is not None and not self._socket.broken and not self._is_full():
            self._socket.transport.resume_reading()
        return taken

    def _delivery(self, content: Content) -> Delivery:
        body, message_id, key, headers, time, _, _ = content
        identity = message_id or new_message_id()
        return Delivery(name=self._name, body=body, message_id=identity, key=key, timestamp=time, raw_headers=headers)

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[SettleError]:
        """See `Source.settle`. The server expects no answer."""
        self._check_open()
        if not all(isinstance(one.outcome, Ack | Drop) for one in settlements):
            raise Unsupported("a channel takes no message back")
        return ()

    async def stop(self) -> None:
        """See `Source.stop`."""
        self._stopped = True
        self._arrived.set()

    async def flush(self, deadline: float) -> None:
        """See `Source.flush`."""
        self._check_open()

    async def close(self) -> None:
        """See `Source.close`. Unsettled messages are lost."""
        self._closed = True
        await self.stop()
        self._forget(self)
        self._disconnect()

    def _disconnect(self) -> None:
        if self._socket is not None:
            self._socket.drop()

    def health(self) -> Health:
        """See `Source.health`."""
        if self._closed:
            return Health(False, "closed")
        return Health(True) if self._broken is None else Health(False, self._broken, "away")

    async def due_messages(self) -> Collection[Hashable]:
        """See `Source.due_messages`. The server keeps nothing, so these are the messages that have arrived."""
        return [id(self._read[0])] if self._read else []

    def _check_open(self) -> None:
        if self._closed:
            raise BrokerClosed(f"the source of channel {self._name!r} was closed")
