"""Prints the table of subscribers for ``streamfw check``."""

from __future__ import annotations

from streamfw.contracts.broadcasts import is_broadcast
from streamfw.engine.assembly.built import Built, BuiltSubscriber
from streamfw.engine.assembly.transaction_plan import TransactionPlan

from .output import console, handler_of, say, source_of, table

_COLUMNS = ("handler", "source", "group", "workers", "order", "transactional", "attempts", "dead letter")


def show_subscribers(target: str, built: Built) -> None:
    """Print the user's subscribers below their brokers, and then one line for the relays of an outbox."""
    if not built.declared():
        say(f"{target} has no subscribers.")
    user_subscribers = [subscriber for subscriber in built.declared() if not subscriber.internal]
    for name in dict.fromkeys(subscriber.broker for subscriber in user_subscribers):
        prefix = "" if name == "default" else f"{name}: "
        say(f"Subscribers of {target} on {prefix}{built.brokers[name].describe()}", "bold")
        output = table(*_COLUMNS, right=("workers", "attempts"))
        for subscriber in user_subscribers:
            if subscriber.broker == name:
                output.add_row(*_subscriber_row(subscriber))
        console().print(output)
    for name in dict.fromkeys(subscriber.broker for subscriber in built.declared() if subscriber.internal):
        say(f"A relay forwards the outbox on {name}: {built.brokers[name].describe()}")
        console().print()


def _subscriber_row(subscriber: BuiltSubscriber) -> tuple[str, ...]:
    declaration = subscriber.declaration
    subscription = subscriber.subscription
    return (
        handler_of(subscriber),
        source_of(subscriber),
        "every process" if is_broadcast(subscription.name) else subscription.group,
        str(declaration.workers),
        f"by {declaration.ordered_by}" if declaration.ordered_by else "none",
        _describe_transaction(subscriber.transaction),
        "no limit" if declaration.attempts is None else str(declaration.attempts),
        subscription.dead_letter or "none: discarded",
    )


def _describe_transaction(plan: TransactionPlan) -> str:
    if plan.database is None:
        return "no"
    if plan.settles:  # in the broker that the table's title names
        return "yes"
    return f"{plan.database}, {plan.deduplication or 'no inbox'}"
