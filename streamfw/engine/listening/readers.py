"""The two readers of a buffer: the iterator of `App.listen`, and the source of a handler."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Callable, Mapping, Sequence

from streamfw.broker import Delivery, Health, Settlement, Source
from streamfw.codec import decoded, undecoded
from streamfw.errors import MessagesMissed, SettleError
from streamfw.message import Headers, Message
from streamfw.util.seldom import Seldom

from .buffer import Buffer
from .feed import Feed

logger = logging.getLogger("streamfw")


class Listener(AsyncIterator[object]):
    """See `App.listen`. Unlike a generator, it can continue after an error or a cancellation.

    Without `decode`, it gives whole messages.
    """

    def __init__(self, name: str, buffer: Buffer, decode: Callable[[bytes], object] | None) -> None:
        self._name = name
        self._buffer = buffer
        self._decode = decode

    async def __anext__(self) -> object:
        buffer = self._buffer
        await buffer.wait()
        if buffer.ended:
            raise StopAsyncIteration
        if gap := buffer.gap:
            buffer.gap = None
            raise MessagesMissed(f"messages of {self._name!r} may be missing: {gap}; listen anew, and then reload")

        message = buffer.take()
        if self._decode is None:
            return _copy_of(message, lane=None)
        try:
            value: object = decoded(self._decode, message.body, message.key)
        except Exception as error:
            raise undecoded(error, message.body) from error
        return value


class BroadcastDelivery(Delivery, gc=False, kw_only=True):
    """One reader's copy of a message. `after_gap`: the messages before it may be missing."""

    after_gap: bool = False

    @staticmethod
    def decode_headers(raw: Message) -> Headers:
        """`raw_headers` is the original, which knows the format of its broker."""
        return raw.headers


def _copy_of(message: Message, lane: str | None) -> BroadcastDelivery:
    return BroadcastDelivery(
        name=message.name,
        body=message.body,
        message_id=message.message_id,
        key=message.key,
        timestamp=message.timestamp,
        raw_headers=message,
        lane=lane,
        may_ask=False,
        may_expire=False,
    )


class HandlerSource(Source):
    """See `Source`. The feed has acknowledged its messages already."""

    knows_backlog = True

    def __init__(self, feed: Feed, buffer: Buffer, is_ordered: bool) -> None:
        self._feed = feed
        self._buffer = buffer
        self._is_ordered = is_ordered
        self._seldom = Seldom()

    async def fetch(self, limit: int, max_bytes: int) -> Sequence[Delivery]:
        """See `Source.fetch`."""
        buffer = self._buffer
        after_gap = False
        while not buffer.ended:
            await buffer.wait()
            if buffer.gap:
                if (ending := self._seldom.note("gap")) is not None:
                    logger.warning(
                        "a handler of %r may have missed messages: %s %s", self._feed.name, buffer.gap, ending
                    )
                after_gap = True
                buffer.gap = None
            if deliveries := self._take(limit, max_bytes):
                deliveries[0].after_gap = after_gap
                return deliveries
        return ()

    def _take(self, limit: int, max_bytes: int) -> list[BroadcastDelivery]:
        deliveries: list[BroadcastDelivery] = []
        while self._buffer and len(deliveries) < limit and (max_bytes > 0 or not deliveries):
            message = self._buffer.take()
            max_bytes -= len(message.body) if isinstance(message.body, bytes) else 0
            deliveries.append(_copy_of(message, lane=message.key if self._is_ordered else None))
        return deliveries

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[SettleError]:
        """See `Source.settle`."""
        return ()

    async def flush(self, deadline: float) -> None:
        """See `Source.flush`."""

    async def stop(self) -> None:
        """See `Source.stop`."""
        self._feed.remove(self._buffer)

    async def close(self) -> None:
        """See `Source.close`."""
        await self.stop()

    def health(self) -> Health:
        """See `Source.health`."""
        return self._feed.health()

    def gauges(self) -> Mapping[str, float]:
        """See `Source.gauges`."""
        return {"waiting": len(self._buffer)}
