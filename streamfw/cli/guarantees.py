"""The guarantees of a built subscriber: those of its broker, and those that it has from a store."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator
from typing import TypeVar

from streamfw.broker import Broker
from streamfw.brokerkit.own_tables.guarantees import table_guarantees
from streamfw.brokerkit.own_tables.options import QueueTable
from streamfw.contracts.limits import RateStore, limits_of
from streamfw.engine.assembly.built import BuiltSubscriber
from streamfw.inbox import Inbox
from streamfw.observe.guarantees import guarantees
from streamfw.observe.promises import standing_of, title_of
from streamfw.orm.base import Orm
from streamfw.outbox import Tracked

Row = TypeVar("Row", bound=Hashable)
_IN_STORE = (
    "in the store {!r}, with an inbox and an outbox: the writes happen once, two messages with one id count as one, "
    "and what the handler publishes is sent at least once"
)
_NO_INBOX = "; no inbox is part of that transaction, so a redelivery can repeat the writes: add Inbox({!r})"
_ORDER_WITH_TRACKED = (
    "over all processes of a group, by {}, and no copy of a finished message runs; but Tracked keeps only the order of "
    "one publishing process, and if the broker loses or refuses a message, or its publisher dies, stalls or is cut "
    "off, its copy comes after later messages"
)


def guarantees_of(one: BuiltSubscriber, broker: Broker, store: str | None) -> dict[str, str]:
    """Return the guarantees by their subjects. `store`: that of the app."""
    return _with_those_of_broker(one, broker, dict(_own_guarantees(one, broker, store)))


def _with_those_of_broker(one: BuiltSubscriber, broker: Broker, own: dict[str, str]) -> dict[str, str]:
    """Return the broker's guarantees and the subscriber's `own`, which replace those of the same subject."""
    standing = standing_of(broker, one.subscription)
    of_broker = guarantees(one.capabilities, broker.process_local, one.subscription, standing=standing)
    return {title_of(subject): words for subject, words in (*of_broker, *own.items())}


def notable_guarantees(one: BuiltSubscriber, broker: Broker, store: str | None) -> dict[str, str]:
    """Return the guarantees that a reader should not miss: how messages are delivered, the broker's exceptions from the
    usual promises, and what the subscriber has asked for."""
    own = dict(_own_guarantees(one, broker, store))
    subjects = {"delivery", *own}
    if one.transaction.database:
        subjects.add("transactions")
    if one.declaration.ordered_by:
        subjects.add("order")
    every = _with_those_of_broker(one, broker, own)
    return {what: words for what, words in every.items() if what in subjects or words.startswith("exception:")}


def by_handlers(rows: Iterable[tuple[str, Iterable[Row]]]) -> dict[tuple[str, ...], list[Row]]:
    """Take the rows of each handler, and return each row once, under all the handlers that have it."""
    having: dict[Row, dict[str, None]] = {}
    for handler, own_rows in rows:
        for row in own_rows:
            having.setdefault(row, {})[handler] = None
    grouped: dict[tuple[str, ...], list[Row]] = {}
    for row, handlers in sorted(having.items(), key=lambda item: -len(item[1])):
        grouped.setdefault(tuple(handlers), []).append(row)
    return grouped


def _own_guarantees(one: BuiltSubscriber, broker: Broker, app_store: str | None) -> Iterator[tuple[str, str]]:
    """Yield the guarantees that a subscriber has from a store, beside those of its broker."""
    if isinstance(one.subscription.source, QueueTable):
        yield from table_guarantees(one.subscription.source, one.subscription)
    if one.from_store:
        yield "from the store", ", ".join(one.from_store)
    if any(limit.is_shared_rate for limit in limits_of(one.declaration.limit)):
        stored = broker.offers(RateStore) or app_store or any(limit.store for limit in limits_of(one.declaration.limit))
        yield "rates", "hold over restarts" if stored else "start anew in each process; a store would keep them"
    if app_store not in (None, one.broker) and not isinstance(one.subscription.source, QueueTable):
        yield "delays", f"never early; they wait in the store {app_store!r}, and a relay passes them on"
    yield from _of_transactions(one, app_store)
    yield from _of_middleware(one)


def _of_transactions(one: BuiltSubscriber, app_store: str | None) -> Iterator[tuple[str, str]]:
    plan = one.transaction
    if plan.requires_inbox:
        yield "transactions", _IN_STORE.format(plan.database)
    elif plan.database is not None and not plan.settles:
        words = f"in {plan.database!r}: the handler's writes are committed first, then its message is settled"
        if plan.deduplication is None:
            words += _NO_INBOX.format(plan.database)
        yield "transactions", words
    elif plan.settles and app_store not in (None, plan.database) and one.capabilities.settlement != "positional":
        words = f"in {plan.database!r}, not in the store: the handler's writes and the acknowledgement are one commit"
        if plan.deduplication != "inbox":
            words += "; no inbox is part of that transaction, so two messages with one id can both be handled"
        yield "transactions", words
    if (commit := one.declaration.commit) is not None:
        yield (
            "commits",
            (
                f"shared by up to {commit.count} messages or {commit.within:g} s: locks last longer, and if one "
                "handler fails, the others run again without using an attempt"
            ),
        )
    for orm in one.compiled.components:
        if isinstance(orm, Orm):
            yield "ORM", f"{orm.describe()}: its connection has the transaction, with marks and publishes"
    for name in sorted(one.compiled.borrows):
        yield f"pool of {name}", "it borrows the pool, outside of any transaction, and may fill it up to pool_size"


def _of_middleware(one: BuiltSubscriber) -> Iterator[tuple[str, str]]:
    is_tracked = any(isinstance(layer, Tracked) for layer in one.using.middleware)
    if is_tracked and one.capabilities.at_most_once:
        yield "delivery", "at least once for what is published with Tracked, until one process has handled it"
    if is_tracked and one.declaration.ordered_by:
        yield "order", _ORDER_WITH_TRACKED.format(one.declaration.ordered_by)
    inboxes = [layer.guarantee(one.using) for layer in one.using.middleware if isinstance(layer, Inbox)]
    if inboxes:
        yield "inbox", "; ".join(filter(None, inboxes))
