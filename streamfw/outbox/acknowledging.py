"""The subscriber's side of `Tracked`: ends the stored messages that it has finished, and leaves out their copies."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple

from streamfw.brokerkit.signal import Signal
from streamfw.brokerkit.trouble import Trouble
from streamfw.contracts.slot import untimed
from streamfw.contracts.store.tracked import TRACKED, TrackedMessages
from streamfw.errors import BrokerError
from streamfw.inbox.after_verdict import Succeeded, after_verdict
from streamfw.inbox.publishes import Send, send_of
from streamfw.message import Message, MessageBatch, Outgoing
from streamfw.outcome import Retry
from streamfw.unit_of_work import current_unit
from streamfw.util.clock import wall_time
from streamfw.vocabulary.middleware import Next

from .finished import Finished

logger = logging.getLogger("streamfw")
_GROUP: Final = 1000  # messages that are removed together
_MOST: Final = 100_000  # messages that wait for their removal; others come again when the store is back
_AWAY: Final = 1.0  # seconds between two tries while the store is away


def receipt_of(message: Message | Outgoing) -> tuple[str, str]:
    """Return what identifies a tracked message in the store."""
    return message.message_id, message.headers.get(TRACKED, "1")


class _Ending(NamedTuple):
    """A message to remove from the store, and the send that must be marked before."""

    receipt: tuple[str, str]
    send: Send | None


class Acknowledger:
    """Works for all subscribers of one running app. `finished` is None if the store cannot keep marks. `again`
    is the option of `Tracked`."""

    def __init__(self, tracked: TrackedMessages, finished: Finished | None, again: float) -> None:
        self.removing = Trouble(logger, "removing tracked messages")
        self.looking = Trouble(logger, "looking for copies of tracked messages")
        self._tracked = tracked
        self._young = again / 2  # a message of this age has no copy yet, even if the clocks differ a little
        self._finished = finished
        self._endings: list[_Ending] = []
        self._unanswered: Send | None = None  # of the last look that has failed
        self._ended = Signal()
        self._stopping = False

    # -- around a handler

    async def handle(self, given: Message | MessageBatch, call_next: Next, ordered: bool) -> object:
        """Call the handler without the copies of finished messages, and end the messages that succeed."""
        messages = given.messages if isinstance(given, MessageBatch) else [given]
        if not any(TRACKED in one.headers for one in messages):
            return await call_next(given)
        sends = [self._send_of(one) for one in messages]
        copies = await self._copies(messages, sends, ordered)
        if len(copies) == len(messages):
            return None
        handled = [
            (message, _Ending(receipt_of(message), sends[place]))
            for place, message in enumerate(messages)
            if TRACKED in message.headers and place not in copies
        ]
        try:
            if copies and isinstance(given, MessageBatch):
                return await call_next(given.without(copies))
            return await call_next(given)
        finally:
            unit = current_unit()
            if self._finished is not None and unit is not None and unit.terms.shared:  # a copy may follow in it
                self._finished.note(_sends_of([ending for _, ending in handled]))
            await after_verdict(partial(self._end_successes, handled, ordered), if_detached=False)

    def _send_of(self, message: Message) -> Send | None:
        if self._finished is None or TRACKED not in message.headers:
            return None
        return send_of(message)

    async def _copies(self, messages: Sequence[Message], sends: Sequence[Send | None], ordered: bool) -> list[int]:
        """Return the places of the messages that the handler must not get."""
        finished = self._finished
        if finished is None:
            return []
        # A mark may be written during the look, so the unwritten ones are read first.
        noted = {send for send in sends if send is not None and finished.is_noted_copy(send)}
        wanted: list[Send] = []
        old = wall_time() - self._young
        for message, send in zip(messages, sends, strict=True):
            if send is not None and send not in noted and (ordered or send.label or message.timestamp < old):
                wanted.append(send)
        with finished.watching() as meanwhile:
            marked = await self._marked(finished, wanted, ordered)
        ended = {send.publish for send in meanwhile}
        noted.update(send for send in wanted if send.publish in ended and send not in meanwhile)
        copies: list[int] = []
        in_batch: set[str] = set()
        for place, send in enumerate(sends):
            if send is None:
                continue
            if send in marked:
                self._remove_soon([_Ending(receipt_of(messages[place]), None)])
                copies.append(place)
            elif send in noted or send.publish in in_batch:  # the other send ends the message, unless it fails
                copies.append(place)
            else:
                in_batch.add(send.publish)
        return copies

    async def _marked(self, finished: Finished, sends: Sequence[Send], ordered: bool) -> set[Send]:
        """While the store is away, a message waits only if a copy would break an order."""
        if not sends or (not ordered and self.removing.text is not None):
            return set()
        try:
            with untimed():
                marked = await finished.copies_among(sends)
        except BrokerError as error:
            if not ordered:
                return set()
            self.looking.failed(error)
            self._unanswered = sends[0]
            self._ended.set()
            raise Retry(after=_AWAY, counted=False) from error
        self.looking.worked()
        return marked

    async def _end_successes(
        self, handled: Sequence[tuple[Message, _Ending]], ordered: bool, succeeded: Succeeded
    ) -> None:
        endings = [ending for message, ending in handled if succeeded(message)]
        finished = self._finished
        if finished is not None:
            finished.forget(_sends_of([ending for message, ending in handled if not succeeded(message)]))
            finished.note(_sends_of(endings))
        if finished is not None and ordered and _sends_of(endings):
            await self._mark_now(finished, endings)
        elif endings:
            self._remove_soon(endings)

    async def _mark_now(self, finished: Finished, endings: Sequence[_Ending]) -> None:
        """Write the marks before the next message of the key can begin, perhaps in another process."""
        try:
            with untimed():
                while not await self._is_written(finished, _sends_of(endings)):  # noqa: ASYNC110 - only a try can tell
                    await asyncio.sleep(_AWAY)
            endings = [_Ending(one.receipt, None) for one in endings]
        finally:
            self._remove_soon(endings)

    async def _is_written(self, finished: Finished, sends: Sequence[Send]) -> bool:
        try:
            await finished.write(sends)
        except BrokerError as error:
            self.removing.failed(error)
            return False
        return True

    def end(self, message: Message, is_duplicate: bool) -> None:
        """End a message that the handler has not finished: a dead letter, a dropped one, or an inbox's duplicate."""
        if TRACKED not in message.headers:
            return
        send = None if is_duplicate else self._send_of(message)
        if send is not None and self._finished is not None:
            self._finished.note([send])
        self._remove_soon([_Ending(receipt_of(message), send)])

    # -- removing

    def _remove_soon(self, endings: Sequence[_Ending]) -> None:
        if len(self._endings) < _MOST:
            self._endings += endings
            self._ended.set()
        elif self._finished is not None:
            self._finished.forget(_sends_of(endings))

    async def run(self) -> None:
        """Remove finished messages from the store, in groups, until `stop`."""
        while not self._stopping:
            if not self._endings:
                await self._rest()
                continue
            try:
                await self._remove_group()
                if self._finished is not None:
                    await self._finished.prune()
                self.removing.worked()
            except BrokerError as error:
                if not error.transient:
                    raise
                self.removing.failed(error)
                await asyncio.sleep(_AWAY)

    async def _rest(self) -> None:
        """Wait for an ending. Repeat a look that has failed, because this process may get no further message."""
        if self.looking.text is None or self._finished is None or self._unanswered is None:
            await self._ended.wait()
            return
        await self._ended.wait_for(_AWAY)
        if self._stopping:
            return
        try:
            await self._finished.copies_among([self._unanswered])
        except BrokerError as error:
            self.looking.failed(error)
        else:
            self.looking.worked()

    async def _remove_group(self) -> None:
        endings = self._endings[:_GROUP]
        if self._finished is not None:
            await self._finished.write(_sends_of(endings))
        await self._tracked.acknowledge([one.receipt for one in endings])
        del self._endings[: len(endings)]

    def stop(self) -> None:
        """Let `run` return."""
        self._stopping = True
        self._ended.set()

    async def close(self) -> None:
        """Remove what has finished since `stop`."""
        while self._endings:
            await self._remove_group()


def _sends_of(endings: Sequence[_Ending]) -> list[Send]:
    return [one.send for one in endings if one.send is not None]
