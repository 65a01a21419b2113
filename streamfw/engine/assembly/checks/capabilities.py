"""Checks a broker's capabilities against a subscriber's options, and against each other.

Contradictions among capabilities are only warnings, because a released broker may work in spite of them.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from streamfw.broker import Broker, Capabilities
from streamfw.brokerkit.own_tables.options import QueueTable, needs_column
from streamfw.brokerkit.store.naming import SET_STORE
from streamfw.contracts.store.transactions import Transactions
from streamfw.engine.assembly.transaction_plan import TransactionPlan
from streamfw.outcome import Retry
from streamfw.vocabulary.declaration import Declaration

__all__ = ["capability_warnings", "unhonoured"]


_CHOICES: Final = {"settlement": ("immediate", "grouped", "positional", "sent"), "attempts": ("durable", "process")}
_MEMBERS: Final = {"ordered_by": ("key", "partition"), "limits": ("group", "key")}
_NOT_NEGATIVE: Final = ("retry_after", "longest_pause", "delay", "prefetch", "max_body")
_NEEDS: Final = {"release_keys": "release", "overtaking": "retry"}
_NEEDS_STORAGE: Final = ("retry", "release", "dead_letter", "transactions", "seek")


def unhonoured(d: Declaration, transaction: TransactionPlan, capabilities: Capabilities, broker: Broker) -> list[str]:
    """Return what this broker cannot do and the runtime cannot provide. `capabilities`: those of the source."""
    wrong = []
    if d.ordered_by is not None and d.ordered_by not in capabilities.ordered_by:
        has = " or ".join(repr(order) for order in sorted(capabilities.ordered_by)) or "no order"
        wrong.append(f"ordered_by={d.ordered_by!r}: the broker keeps {has} over a group of processes")
    if transaction.settles and not capabilities.transactions:
        wrong.append(
            "transactional=True: no transaction can settle the messages of this source; "
            f"transactional={d.broker!r} runs the handler in one of its broker, where an inbox makes it happen once; "
            f"the setting store = {d.broker!r} does both"
            if broker.capabilities.transactions and broker.offers(Transactions)
            else f"transactional=True: the broker has no transactions{SET_STORE}"
        )
    if d.max_age is not None and isinstance(d.source, QueueTable) and d.source.created is None:
        wrong.append(needs_column("max_age=", "created", "a timestamp"))
    waits_here = not capabilities.retry or (d.ordered_by is not None and not capabilities.overtaking)
    if capabilities.longest_pause is not None and waits_here:
        wrong += _long_pauses(d, capabilities.longest_pause)
    return wrong


def _long_pauses(d: Declaration, longest: float) -> list[str]:
    """Return the retries that would wait in the process for longer than the broker allows."""
    why = f"retries are waited for in this process here, and what is out for more than {longest:g} s may be taken back"
    wrong = [
        f"on_error: Retry(after={rule.after:g}): {why}"
        for rule in d.on_error.values()
        if isinstance(rule, Retry) and (rule.after or 0.0) > longest
    ]
    pause = d.backoff.longest(d.attempts)
    if pause > longest:
        wrong.append(f"backoff: a pause may be {pause:g} s; {why}: a Backoff(max={longest:g}) fits")
    elif d.attempts is not None and d.backoff.together(d.attempts, longest) > longest:
        wrong.append(
            f"attempts={d.attempts}: their pauses are more than {longest:g} s together; {why}, and counted anew: have "
            "fewer attempts, or shorter pauses"
        )
    return wrong


def capability_warnings(broker: Broker, capabilities: Capabilities) -> Iterator[str]:
    """Yield a warning for each contradiction in the capabilities that `broker` has given for a subscription."""
    for text in _contradictions(capabilities):
        yield f"{type(broker).__name__} declares {text}; correct the `Capabilities` of that class"


def _contradictions(capabilities: Capabilities) -> Iterator[str]:
    for name, choices in _CHOICES.items():
        if (value := getattr(capabilities, name)) not in choices:
            yield f"{name}={value!r}, which is none of {', '.join(choices)}"
    for name, members in _MEMBERS.items():
        if not set(value := getattr(capabilities, name)) <= set(members):
            yield f"{name}={value!r}, which is no set of {' and '.join(members)}"
    for name in _NOT_NEGATIVE:
        if (value := getattr(capabilities, name)) is not None and not value >= 0:
            yield f"{name}={value!r}, which must be 0 or more"
    for name, needed in _NEEDS.items():
        if getattr(capabilities, name) and not getattr(capabilities, needed):
            yield f"{name}=True, which has no effect without {needed}=True"
    if capabilities.at_most_once:
        stored = [f"{name}=True" for name in _NEEDS_STORAGE if getattr(capabilities, name)]
        if capabilities.attempts == "durable":
            stored.append("attempts='durable'")
        if stored:
            yield f"{', '.join(stored)} with at_most_once=True, which says that it stores no message"
