"""Finds the calls and handlers that still work after a change of the broker, but mean something else."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import msgspec

from streamfw.broker import Broker, Subscription
from streamfw.brokerkit.own_tables.routes import RoutesTables
from streamfw.contracts.store.sql import SqlStore
from streamfw.contracts.unique import UniqueMessages
from streamfw.engine.assembly.built import BuiltSubscriber
from streamfw.observe.promises import REPLAYS, standing_of
from streamfw.util.addresses import same_broker

from .calls import CHANGE, OWN_ID, UNIQUE_AT_ONCE, UNIQUE_LATER, Uses
from .output import handler_of


class Side(msgspec.Struct, frozen=True):
    """An app on one default broker. `store`: the broker of its setting `store`, which may be the same database."""

    broker: Broker
    store: Broker | None

    @property
    def has_outbox(self) -> bool:
        """Whether transactions and waiting messages are in a store beside the broker."""
        return self.store is not None and not same_broker(self.store.address(), self.broker.address())

    @property
    def database(self) -> Broker | None:
        """The database of its transactions."""
        return self.store or (self.broker if self.broker.offers(SqlStore) else None)

    @property
    def has_unique(self) -> bool:
        """Whether unique messages are accepted at all."""
        return self.has_outbox or self.broker.offers(UniqueMessages)


class Meaning(msgspec.Struct, frozen=True):
    """A change of meaning. `places`: the handlers or lines that it was found in."""

    subject: str
    change: str
    places: Sequence[str] = ()


def changed_meanings(now: Side, then: Side, subscribers: Sequence[BuiltSubscriber], uses: Uses) -> list[Meaning]:
    """Return what would change its meaning without an error. `subscribers`: those of the default broker."""
    transactional = [
        handler_of(one) for one in subscribers if one.transaction.requires_inbox or one.transaction.settles
    ]
    return [
        *_of_waiting_messages(now, then, uses),
        *_of_transactions(now, then, transactional, uses),
        *_of_names(now.broker, then.broker),
    ]


def _of_waiting_messages(now: Side, then: Side, uses: Uses) -> Iterator[Meaning]:
    if not (now.has_unique and then.has_unique):
        return
    if now.broker.offers(UniqueMessages) and not then.broker.offers(UniqueMessages):
        yield Meaning(
            UNIQUE_AT_ONCE,
            "stops deduplicating, because the message leaves the store at once: give it delay= or window=",
            uses.places[UNIQUE_AT_ONCE],
        )
        yield Meaning(
            UNIQUE_LATER,
            "holds its key only until the message is due or the window ends, and no longer until a worker takes it",
            uses.places[UNIQUE_LATER],
        )
        yield Meaning(
            CHANGE, "find only delayed messages that are not due, and return False for others", uses.places[CHANGE]
        )
    elif then.broker.offers(UniqueMessages) and not now.broker.offers(UniqueMessages):
        yield Meaning(
            "publish_unique",
            "also discards a message while an earlier one of its key is due and waits for a worker",
            [*uses.places[UNIQUE_AT_ONCE], *uses.places[UNIQUE_LATER]],
        )


def _of_transactions(now: Side, then: Side, transactional: Sequence[str], uses: Uses) -> Iterator[Meaning]:
    repeated = "a repeated message id"
    places = [*transactional, *uses.places[OWN_ID]]
    publishers = [*transactional, *uses.places["using="]]
    if then.has_outbox and not now.has_outbox:
        if transactional:
            yield Meaning(
                repeated,
                "is skipped by a transactional subscriber for seven days, also if its handler publishes its own "
                "message id again: give each message a new id",
                places,
            )
        yield Meaning(
            "publishing in a transaction",
            "happens at least once, after the commit. Subscribers without a transaction may get the message twice, a "
            "later plain publish may overtake it, and the broker's refusal no longer reaches the caller",
            publishers,
        )
    elif now.has_outbox and not then.has_outbox and transactional:
        yield Meaning(
            repeated, "is handled again by a transactional subscriber: add Inbox() to go on skipping it", places
        )
    before = now.database
    after = then.database
    if before is not None and after is not None and not same_broker(before.address(), after.address()):
        yield Meaning(
            "the app's database",
            f"becomes {after.describe()}. Transactional handlers write there, and inbox marks, job records and the "
            "times of schedules begin empty: set `store` to keep the present one",
            publishers,
        )


def _of_names(now: Broker, then: Broker) -> Iterator[Meaning]:
    if now.capabilities.kept and not then.capabilities.kept:
        yield Meaning(
            "a name without a group",
            "keeps no messages. A plain publish raises Unroutable, and a stored one waits in the outbox: run "
            "`streamfw create-groups` for every app that reads it",
        )
    before, after = (standing_of(one, Subscription("any")) for one in (now, then))
    was_log, is_log = (REPLAYS in one.exceptions for one in (before, after))
    if is_log and not was_log:
        yield Meaning("a group that is added later", "also handles all earlier messages that the topic still has")
    elif was_log and not is_log and after.unknown is None:
        yield Meaning("a group that is added later", "gets only new messages")
    routes = now.routes.given if isinstance(now, RoutesTables) else {}
    kept = then.routes.given if isinstance(then, RoutesTables) else {}
    if lost := [name for name in routes if name not in kept]:
        yield Meaning(
            "the option routes",
            "does not move, so its names become ordinary ones in a program without the table's subscriber: publish "
            "with Publisher(QueueTable(..))",
            lost,
        )
