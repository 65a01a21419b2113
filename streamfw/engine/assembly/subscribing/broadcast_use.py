"""The options of a subscriber to a broadcast."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import msgspec

from streamfw.broker import Broker
from streamfw.contracts.broadcasts import is_broadcast, lack_of, seen_from
from streamfw.contracts.limits import limits_of
from streamfw.engine.assembly.findings import Findings
from streamfw.inbox import Inbox
from streamfw.outbox.tracked import Tracked
from streamfw.outcome import Ack, Backoff, Drop, Retry
from streamfw.vocabulary.cases import is_outcome
from streamfw.vocabulary.declaration import DEFAULT_DEAD_LETTER, Declaration
from streamfw.vocabulary.middleware import Middleware


def for_broadcast(
    d: Declaration, is_transactional: bool, broker: Broker, findings: Findings
) -> tuple[Declaration, Broker]:
    """Return the declaration and the broker to build with. They change only for a broadcast, whose mistakes are
    reported."""
    if isinstance(d.dead_letter, str) and is_broadcast(d.dead_letter):
        findings.wrong_subscriber(d, "dead_letter=: a broadcast would lose the dead letters: use a plain name")
    if not is_broadcast(d.name):
        return d, broker
    if lack := lack_of(broker):
        findings.wrong_subscriber(d, lack)
    why = "a broadcast reaches each process at most once, and keeps no state: remove it, or subscribe to a plain name"
    findings.wrong_subscriber(d, *(f"{option}: {why}" for option in _options_of_queues(d, is_transactional)))
    if d.switch is not None and _keeps_message(d.switch.otherwise):
        findings.wrong_subscriber(d, "otherwise=: a broadcast has neither retries nor dead letters: write Drop")
    d = msgspec.structs.replace(d, attempts=1, dead_letter=None, commit=None)
    return d, seen_from(d.name, broker)


def applicable(d: Declaration, middleware: Sequence[Middleware]) -> Sequence[Middleware]:
    """Return the middleware that applies to a subscriber. An inbox would give a broadcast to only one process."""
    if not is_broadcast(d.name):
        return middleware
    return [layer for layer in middleware if not isinstance(layer, Inbox | Tracked)]


def _keeps_message(otherwise: object) -> bool:
    return is_outcome(otherwise) and otherwise not in (Ack, Drop) and not isinstance(otherwise, Ack | Drop)


def _options_of_queues(d: Declaration, is_transactional: bool) -> Iterator[str]:
    is_given = {
        "transactional=": is_transactional,
        "group=": d.group is not None,
        "attempts=": d.attempts not in (None, 1),
        "backoff=": d.backoff != Backoff(),
        "Retry in on_error=": any(rule is Retry or isinstance(rule, Retry) for rule in d.on_error.values()),
        "dead_letter=": d.dead_letter not in (None, DEFAULT_DEAD_LETTER),
        "on_dead_letter=": d.on_dead_letter is not None,
        "a Limit without each_process=True": any(not limit.each_process for limit in limits_of(d.limit)),
        "Inbox or Tracked in middleware=": len(applicable(d, d.middleware)) < len(d.middleware),
    }
    return (option for option, given in is_given.items() if given)
