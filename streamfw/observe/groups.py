"""Joins what a broker and the processes know about the messages of a group, for ``status`` and the dashboard.

Fetching a message is no progress. So the age of a queue covers the messages that a process holds without running them,
and those of an outbox until their broker has them.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from typing import Final, NamedTuple, Protocol, runtime_checkable

import msgspec

from streamfw.broker import Connection, Subscription
from streamfw.contracts.administration import RetryingMessage
from streamfw.message import Message
from streamfw.util.printable import one_line

from .depths import Depth
from .diagnosis import Diagnosis
from .due_times import earliest_due
from .http.activity import SubscriberActivity
from .outbox_queues import outbox_wait

_CLAIMS: Final = 1000  # that are read of one group


@runtime_checkable
class ListsClaims(Protocol):
    """A broker that knows which messages its consumers have taken."""

    async def claimed(self, subscription: Subscription, limit: int) -> Sequence[Message]:
        """Return the first messages in work, in the order of their delivery, without bodies. Raises `BrokerError`."""
        ...


class BehindKeys(NamedTuple):
    """The messages in work that wait for an earlier one of their key. `due`: when the oldest became due, in seconds
    since 1970. `diagnosis`: that of their group, if such an earlier message has failed."""

    number: int = 0
    due: float = math.inf
    diagnosis: Diagnosis | None = None


async def read_behind_keys(connection: Connection, queue: Depth, subscription: Subscription | None) -> BehindKeys:
    """Return what the broker's claims show without a report of a process. With an order, only the first message of each
    key can run, unless they run in one batch. A limit by key lets only so many run. Raises `BrokerError`."""
    if subscription is None or subscription.batch is not None:
        return BehindKeys()
    is_ordered = subscription.ordered_by == "key"
    running = 1 if is_ordered else subscription.running_per_key
    if running is None or not queue.in_work or not isinstance(connection, ListsClaims):
        return BehindKeys()
    by_key: dict[str, list[Message]] = {}
    for one in await connection.claimed(subscription, _CLAIMS):
        if one.key is not None:
            by_key.setdefault(one.key, []).append(one)
    behind: list[Message] = []
    diagnosis = None
    for messages in by_key.values():
        first = messages[0]
        later = [message for place, message in enumerate(messages) if place >= running]
        has_failed = is_ordered and first.attempt > 1
        if has_failed and not subscription.retries_hold_key:
            continue
        behind += later
        if later and has_failed and diagnosis is None:
            reason = f"key {first.key!r:.200} waits for attempt {first.attempt} of message {one_line(first.message_id)}"
            diagnosis = Diagnosis("held", reason)
    return BehindKeys(len(behind), earliest_due([one for one in behind if one.attempt <= 1]), diagnosis)


def with_unstarted(
    queue: Depth, retries: Sequence[RetryingMessage], processes: Sequence[SubscriberActivity], behind: BehindKeys
) -> Depth:
    """Return a queue with `Depth.unstarted`, and with the age of these messages. `processes`: those of its group.

    The report of a process is also a sign of a consumer. A database itself gets such a sign only once a minute.
    """
    if queue.unread and any(not process.paused for process in processes):
        queue = msgspec.structs.replace(queue, unread=0.0)
    ages = [one.gauges.get("oldest_seconds", 0.0) for one in processes if one.gauges.get("unstarted")]
    if behind.due < math.inf:
        ages.append(time.time() - behind.due)
    count = max(behind.number, int(sum(one.gauges.get("unstarted", 0) for one in processes)))
    if queue.in_work is not None:
        count = min(count, queue.in_work)  # the broker counts the others as waiting
    if outbox_wait(queue.name) is not None:
        count = max(count, (queue.in_work or 0) + min(len(retries), queue.delayed or 0))
    if not ages:
        return msgspec.structs.replace(queue, unstarted=count)
    return msgspec.structs.replace(queue, unstarted=count, oldest=max(queue.oldest or 0.0, *ages))
