"""The promises that every broker keeps, and the one list of exceptions.

``tests/guarantees`` checks each promise on every form, and that each exception is real. ``streamfw check`` and
``docs/brokers.md`` are rendered from this module.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from streamfw.broker import Broker, Capabilities, Subscription

__all__ = ["EXCEPTIONS", "PROMISES", "Facts", "exceptions"]

PROMISES: Final = {
    "at least once": "a message whose handler did not finish is delivered again, also after a crash",
    "no repeats": "an orderly stop or a new process repeats no finished message",
    "crash counts": "the count of attempts survives a crash, and the crash counts as one",
    "killer ends": "with attempts=, a message that kills its process becomes a dead letter",
    "pause lasts": "the pause of a retry outlasts an orderly stop, and a move to another process",
    "count lasts": "the count of attempts outlasts an orderly stop, and a move to another process",
    "any backlog": "other keys pass a waiting key, however long its backlog is",
    "processes share": "all processes of a group work at the same time",
    "free process": "a free process gets the messages that wait behind a slow handler",
    "groups": "every group gets every message",
    "early messages": "messages from before the first start reach every group of the first app",
    "replies": "request() returns the handler's reply",
}


class Facts(NamedTuple):
    """What decides the exceptions of a subscriber.

    - `broker`: the scheme of its broker's address, such as ``amqp``.
    - `source`: the class name of its source object, or ``str`` for a plain name.
    """

    broker: str
    source: str
    ordered: bool
    can: Capabilities
    locks_without_lease: bool = False

    @classmethod
    def of(cls, broker: Broker, subscription: Subscription, capabilities: Capabilities) -> Facts:
        """Return the facts of a subscription."""
        source = type(subscription.name if subscription.source is None else subscription.source).__name__
        locks = capabilities.settlement == "grouped" and getattr(subscription.source, "leased_until", "") is None
        return cls(broker.address().partition(":")[0], source, subscription.ordered_by is not None, capabilities, locks)

    @property
    def one_position(self) -> bool:
        """The group stores one position, and nothing about single messages."""
        return self.source in ("Stream", "Wal", "WalMessages")

    @property
    def consumer_group(self) -> bool:
        """Kafka divides the partitions among the processes."""
        return self.broker == "kafka" and self.source != "Shared"

    @property
    def one_reader(self) -> bool:
        """One process of the group reads at a time."""
        return self.one_position or (self.ordered and self.broker in ("amqp", "redis"))


class Exempt(NamedTuple):
    """An exception: the promises that do not hold, where, and what happens instead and why."""

    promises: tuple[str, ...]
    applies: Callable[[Facts], bool]
    reason: str


EXCEPTIONS: Final = (
    Exempt(
        ("at least once", "crash counts", "killer ends"),
        lambda it: it.broker == "memory",
        "messages are in memory and die with the process",
    ),
    Exempt(
        ("no repeats",),
        lambda it: it.one_position,
        "the group stores one position, so a stop repeats what finished behind an unfinished message",
    ),
    Exempt(
        ("pause lasts", "count lasts"),
        lambda it: it.one_position,
        "the group stores nothing about single messages, so after a stop a retry comes at once, as attempt 1",
    ),
    Exempt(
        ("crash counts", "killer ends"),
        lambda it: it.can.attempts == "process",
        "nothing records a delivery, so a crash is not counted, and a message that kills its process comes for ever",
    ),
    Exempt(
        ("crash counts",),
        lambda it: it.consumer_group,
        "the first crash is not counted, because that would cost a commit per message",
    ),
    Exempt(
        ("any backlog",),
        lambda it: it.ordered and (it.one_reader or it.consumer_group),
        "the server delivers in one sequence, so other keys pass only held= messages; then health fails and names "
        "the key",
    ),
    Exempt(
        ("processes share", "free process"),
        lambda it: it.one_reader,
        "one process reads at a time and the others stand by, because the server cannot divide the keys",
    ),
    Exempt(
        ("free process",),
        lambda it: it.consumer_group,
        "a partition belongs to one process, and its messages wait for that one; Shared lifts this",
    ),
    Exempt(
        ("free process",),
        lambda it: it.broker == "postgres" and it.source in ("str", "Queue") and it.ordered and "key" in it.can.limits,
        "each key belongs to one process, and its messages wait for that one; form='advisory' and Shared lift this",
    ),
    Exempt(
        ("free process",),
        lambda it: it.locks_without_lease,
        "rows stay locked until the slowest one of their claim ends; a column for leased_until= lifts this",
    ),
    Exempt(("groups",), lambda it: it.source == "QueueTable", "a row exists once, so all subscribers share the rows"),
    Exempt(
        ("early messages",),
        lambda it: it.source in ("Wal", "WalMessages"),
        "a slot begins when it is created; snapshot=True delivers the rows that exist",
    ),
    Exempt(
        ("early messages",),
        lambda it: not it.can.kept,
        "the server keeps nothing without a queue, so the publisher gets Unroutable",
    ),
    Exempt(("replies",), lambda it: it.source in ("Wal", "WalMessages"), "the log has no address for a reply"),
)


def exceptions(facts: Facts) -> dict[str, str]:
    """Return the promises that do not hold for a subscriber, each with the first reason."""
    found: dict[str, str] = {}
    for one in EXCEPTIONS:
        if one.applies(facts):
            found = dict.fromkeys(one.promises, one.reason) | found
    return found
