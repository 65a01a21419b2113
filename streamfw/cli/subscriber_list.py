"""The subscribers that ``streamfw check`` lists."""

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
    own = [one for one in built.declared() if not one.internal]
    for name in dict.fromkeys(one.broker for one in own):
        prefix = "" if name == "default" else f"{name}: "
        say(f"Subscribers of {target} on {prefix}{built.brokers[name].describe()}", "bold")
        shown = table(*_COLUMNS, right=("workers", "attempts"))
        for one in own:
            if one.broker == name:
                shown.add_row(*_cells(one))
        console().print(shown)
    for name in dict.fromkeys(one.broker for one in built.declared() if one.internal):
        say(f"A relay forwards the outbox on {name}: {built.brokers[name].describe()}")
        console().print()


def _cells(one: BuiltSubscriber) -> tuple[str, ...]:
    declaration = one.declaration
    subscription = one.subscription
    return (
        handler_of(one),
        source_of(one),
        "every process" if is_broadcast(subscription.name) else subscription.group,
        str(declaration.workers),
        f"by {declaration.ordered_by}" if declaration.ordered_by else "none",
        _transaction(one.transaction),
        "no limit" if declaration.attempts is None else str(declaration.attempts),
        subscription.dead_letter or "none: discarded",
    )


def _transaction(plan: TransactionPlan) -> str:
    if plan.database is None:
        return "no"
    if plan.settles:  # in the broker that the table's title names
        return "yes"
    return f"{plan.database}, {plan.deduplication or 'no inbox'}"
