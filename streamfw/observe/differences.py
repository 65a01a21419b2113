"""The ways in which the servers differ beyond the promises, for plain names and default options.

``streamfw check --broker`` and ``docs/brokers.md`` are rendered from this module. The brokers' pages have the details.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from .promises import Facts

__all__ = ["DIFFERENCES", "USUAL", "differences"]

USUAL: Final = "others"
_OWN_TABLES: Final = "the handler writes to the broker's database, so the handler's tables must be there"
DIFFERENCES: Final[Mapping[str, Mapping[str, str]]] = {
    "setup": {
        "postgres": "run `streamfw postgres migrate` once, unless the server is embedded",
        "kafka": "topics must exist, also those for dead letters, unless create_topics is set",
        "amqp": "a declared queue cannot change, so changing ordered_by= or dead_letter= needs a new name",
        USUAL: "none",
    },
    "names": {
        "postgres": "about 2,600 bytes with the group",
        "mysql": "380 bytes",
        "kafka": "249 letters, digits, dots, underscores and hyphens",
        "amqp": "110 characters with the group",
        USUAL: "any text",
    },
    "accepted messages": {
        "memory": "are lost with the process",
        "kafka": "are deleted by the topic's retention, even if no group has handled them",
        "redis": "can be lost in a failover, and in a crash without appendonly and appendfsync always; Tracked "
        "prevents both",
        USUAL: "stay until every group has handled them",
    },
    "processes": {
        "memory": "one",
        "sqlite": "any number, on one machine",
        "kafka": "at most one per partition works, and each start or stop pauses the whole group",
        "postgres, ordered": "up to 60 work, on any machine",
        "amqp, ordered": "one works, and the others stand by",
        "redis, ordered": "one works, and the others stand by",
        USUAL: "any number, on any machine",
    },
    "new messages": {
        "sqlite": "reach other processes within 50 ms",
        "mysql": "reach other processes at their next poll (0.25 s)",
        USUAL: "reach a waiting process at once",
    },
    "a killed process": {
        "memory": "takes its messages with it",
        "kafka": "holds its partitions for session_timeout (45 s)",
        "amqp": "frees its messages at once",
        "postgres, locks": "frees its messages at once",
        "mysql, locks": "frees its messages at once, except those that got a lease after a second",
        USUAL: "holds its messages until their lease ends (40 s)",
    },
    "long handlers": {
        "kafka": "may be repeated in another process if they run for over rebalance_drain (1 s) in a rebalance",
        "amqp, ordered": "may run for any time; from RabbitMQ 4.3 on they are repeated after consumer_timeout",
        "amqp": "are repeated after consumer_timeout (30 minutes)",
        USUAL: "may run for any time",
    },
    "long pauses": {
        "kafka": "stop their partition at 10,000 unfinished messages or 50,000 later ones, unless it has a retry topic",
        "amqp, ordered": "take at most half of consumer_timeout; a longer Retry(after=) is shortened",
        USUAL: "may take any time",
    },
    "waiting retries": {
        "kafka": "cannot be started early",
        "amqp": "cannot be started early",
        "redis, ordered": "cannot be started early",
        USUAL: "can be started early in the dashboard",
    },
    "dlq requeue": {
        "kafka": "reaches the group that failed, but is refused if the topic is compacted or another program's group "
        "reads it; groups share their dead letter topic",
        USUAL: "reaches the group that failed",
    },
    "order of a key": {
        "kafka, ordered": "can break when partitions are added",
        "redis, ordered": "can break in a failover",
        f"{USUAL}, ordered": "always holds",
    },
    "a batch": {
        "kafka, batch": "has messages of one partition",
        f"{USUAL}, batch": "has any messages",
    },
    "the broker's transaction": {
        "kafka, transactional": "covers only what the handler publishes on Kafka, and no write to a database",
        "sqlite, transactional": f"{_OWN_TABLES}; handlers run one after another, and all other writes wait",
        "mysql, transactional": f"{_OWN_TABLES} and use InnoDB; DDL is refused",
        "postgres, transactional": _OWN_TABLES,
    },
}
"""Each subject has words for a kind of broker, perhaps with a condition on the subscriber."""


def differences(facts: Facts) -> dict[str, str]:
    """Return the words for a subscriber by their subjects. Source objects and brokers of other packages have none."""
    if facts.broker is None or not facts.reads("str"):
        return {}
    holds = {
        "ordered": facts.ordered,
        "batch": facts.subscription.batch is not None,
        "transactional": facts.subscription.transactional and not facts.subscription.elsewhere,
        "locks": facts.can.settlement == "grouped" or facts.can.attempts == "process",
    }
    endings = [*(f", {condition}" for condition, value in holds.items() if value), ""]
    places = [kind + ending for kind in (facts.broker, USUAL) for ending in endings]
    found = {subject: [words[place] for place in places if place in words] for subject, words in DIFFERENCES.items()}
    return {subject: words[0] for subject, words in found.items() if words}
