"""Keeps ``on_dead_letter=`` from being called for a message whose transaction has committed.

A message is dead-lettered in spite of its commit if its timeout falls into that commit, or if a copy of it expires. So
the transaction of the dead letter's handler looks for the *mark* that the subscriber's transaction writes into the
inbox's table, and waits if that transaction is still open. The build adds one of these middlewares to such a handler.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TypeAlias

from streamfw.broker import Subscription
from streamfw.contracts.following import MayFanOut
from streamfw.contracts.store.marks import MarkId, Marks
from streamfw.contracts.worker_state import untimed
from streamfw.errors import BrokerError
from streamfw.message import ORIGIN, ORIGIN_TIME
from streamfw.message.delivery import Delivery
from streamfw.outcome import Retry
from streamfw.util.printable import one_line
from streamfw.vocabulary.middleware import Middleware, Next

from .mark_ids import failure_mark
from .modes.base import BaseMode
from .publish_marks import consumer_of_stamps, send_of
from .state import InboxState

logger = logging.getLogger("streamfw")
_Evidence: TypeAlias = tuple[str, str | None]
"""The id of a mark that proves the commit, unless the second mark exists too."""


def unless_marked(mode: BaseMode, failing: Subscription) -> Middleware:
    """Return middleware that skips a dead letter if this transactional inbox has marked its message.

    `failing` is the subscription whose messages were dead-lettered.
    """
    is_fan_out = isinstance(failing.source, MayFanOut) and failing.source._is_fan_out

    def evidence_of(dead_letter: Delivery) -> _Evidence | None:
        try:
            original = _original_of(dead_letter)
            mark = mode.identify(original)
        except Exception:  # The user's `key` needs something that a dead letter has lost.
            return None
        if isinstance(mark, MarkId) and original.timed_id:
            return mark, failure_mark(mark)
        # A fan-out marks its dead letters too. Up to 0.8, those had no time, and their marks look like those of
        # commits.
        return None if mark is None or is_fan_out else (mark, None)

    return _unless_committed(lambda: mode.state.marks, mode.consumer, evidence_of)


def unless_stamped(marks: Callable[[], Marks], failing: Subscription) -> Middleware:
    """Return middleware that skips a dead letter if another send of its publish has committed;
    see `publish_marks.py`.
    """

    def evidence_of(dead_letter: Delivery) -> _Evidence | None:
        send = send_of(dead_letter)
        return None if send is None else (send.any_mark(), send.own_mark())

    return _unless_committed(marks, consumer_of_stamps(failing), evidence_of)


def _unless_committed(
    marks: Callable[[], Marks], consumer: str, evidence_of: Callable[[Delivery], _Evidence | None]
) -> Middleware:
    """Return middleware that calls the handler only if the marks that `evidence_of` names do not prove a commit."""

    async def skip_committed(dead_letter: Delivery, call_next: Next) -> object:
        if (evidence := evidence_of(dead_letter)) is None:
            return await call_next(dead_letter)
        try:
            with untimed():
                committed = await marks()._committed(consumer, list(filter(None, evidence)), dead_letter.unit)
        except BrokerError as error:
            if not error.transient:
                raise
            raise Retry(after=InboxState.retry_after, counted=False) from error

        proof, counterproof = evidence
        if proof not in committed or counterproof in committed:
            return await call_next(dead_letter)
        text = "message %s of %s has committed, so its dead letter is listed without a call of on_dead_letter"
        logger.warning(text, one_line(dead_letter.message_id), consumer)
        return None

    return skip_committed


class _OriginalMessage(Delivery, gc=False, kw_only=True):
    """A message as its dead letter describes it.

    With the dead letter's own offset, a `key` could name another message.
    """

    exchange: str
    routing_key: str
    route_before_detour: tuple[str, str] | None


def _original_of(dead_letter: Delivery) -> _OriginalMessage:
    headers = dead_letter.headers
    return _OriginalMessage(
        name=headers.get(ORIGIN, dead_letter.name),
        body=dead_letter.body,
        message_id=dead_letter.message_id,
        key=dead_letter.key,
        raw_headers=headers,
        timestamp=float(headers.get(ORIGIN_TIME, "0")),
        timed_id=ORIGIN_TIME in headers,
        exchange=getattr(dead_letter, "exchange", ""),
        routing_key=getattr(dead_letter, "routing_key", ""),
        route_before_detour=getattr(dead_letter, "route_before_detour", None),
    )
