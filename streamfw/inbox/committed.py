"""Keeps the letter of a committed message from ``on_dead_letter=``.

A message becomes a letter in spite of its commit if its timeout falls into that commit, or if a copy of it expires. So
the letter's transaction looks for the mark that the subscriber's transaction writes, and waits if that one is open.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TypeAlias

from streamfw.broker import Subscription
from streamfw.contracts.following import MayFanOut
from streamfw.contracts.slot import untimed
from streamfw.contracts.store.marks import MarkId, Marks
from streamfw.errors import BrokerError
from streamfw.message import ORIGIN, ORIGIN_TIME
from streamfw.message.delivery import Delivery
from streamfw.outcome import Retry
from streamfw.util.printable import one_line
from streamfw.vocabulary.middleware import Middleware, Next

from .identity import failure_mark
from .modes.base import Mode
from .publishes import consumer_of_stamps, send_of
from .state import InboxState

logger = logging.getLogger("streamfw")
_Evidence: TypeAlias = tuple[str, str | None]
"""A mark that proves the commit, unless the second mark exists too."""


def unless_marked(mode: Mode, failing: Subscription) -> Middleware:
    """Return middleware that skips a letter if this transactional inbox has marked its message."""
    is_fan_out = isinstance(failing.source, MayFanOut) and failing.source._is_fan_out

    def evidence(letter: Delivery) -> _Evidence | None:
        try:
            original = _original_of(letter)
            mark = mode.identify(original)
        except Exception:  # The user's `key` needs something that a letter has lost.
            return None
        if isinstance(mark, MarkId) and original.timed_id:
            return mark, failure_mark(mark)
        # A fan-out marks its letters too. Up to 0.8, those had no time, and their marks look like those of commits.
        return None if mark is None or is_fan_out else (mark, None)

    return _unless_committed(lambda: mode.state.marks, mode.consumer, evidence)


def unless_stamped(marks: Callable[[], Marks], failing: Subscription) -> Middleware:
    """Return middleware that skips a letter if another send of its publish has committed; see `publishes`."""

    def evidence(letter: Delivery) -> _Evidence | None:
        send = send_of(letter)
        return None if send is None else (send.any_mark(), send.own_mark())

    return _unless_committed(marks, consumer_of_stamps(failing), evidence)


def _unless_committed(
    marks: Callable[[], Marks], consumer: str, evidence_of: Callable[[Delivery], _Evidence | None]
) -> Middleware:
    async def skip_committed(letter: Delivery, call_next: Next) -> object:
        if (evidence := evidence_of(letter)) is None:
            return await call_next(letter)
        try:
            with untimed():
                found = await marks()._committed(consumer, list(filter(None, evidence)), letter.unit)
        except BrokerError as error:
            if not error.transient:
                raise
            raise Retry(after=InboxState.retry_after, counted=False) from error

        proof, exception = evidence
        if proof not in found or exception in found:
            return await call_next(letter)
        text = "message %s of %s has committed, so its dead letter is listed without a call of on_dead_letter"
        logger.warning(text, one_line(letter.message_id), consumer)
        return None

    return skip_committed


class _Original(Delivery, gc=False, kw_only=True):
    """A message as its letter describes it. With the letter's own offset, a `key` could name another message."""

    exchange: str
    routing_key: str
    route_before_detour: tuple[str, str] | None


def _original_of(letter: Delivery) -> _Original:
    headers = letter.headers
    return _Original(
        name=headers.get(ORIGIN, letter.name),
        body=letter.body,
        message_id=letter.message_id,
        key=letter.key,
        raw_headers=headers,
        timestamp=float(headers.get(ORIGIN_TIME, "0")),
        timed_id=ORIGIN_TIME in headers,
        exchange=getattr(letter, "exchange", ""),
        routing_key=getattr(letter, "routing_key", ""),
        route_before_detour=getattr(letter, "route_before_detour", None),
    )
