"""Finds the calls and handlers that still work after a change of the broker, but mean something else.

``streamfw check --broker`` shows them. `current` is the app as it is configured, and `proposed` the app on the other
broker.

For example, `publish_unique` without a delay deduplicates on a broker that has unique messages. On a broker without
them the call still succeeds through the store, but the message leaves the store at once, so nothing is deduplicated.

The store is a database that supplies the features that the broker lacks. Its outbox holds messages until a relay
forwards them to the broker. Its inbox records the ids of handled messages, so that duplicates are skipped.
`FeatureUses` has the places in the app's source that use each feature.
"""

from collections.abc import Iterator, Sequence

import msgspec

from streamfw.broker import Broker, Subscription
from streamfw.brokerkit.own_tables.routes import RoutesTables
from streamfw.contracts.store.sql import SqlStore
from streamfw.contracts.unique import UniqueMessages
from streamfw.engine.assembly.built_app import BuiltSubscriber
from streamfw.observe.promises import NEW_GROUP_PROMISE, standing_of
from streamfw.util.addresses import same_broker

from .feature_uses import CANCEL_AND_RESCHEDULE, OWN_MESSAGE_ID, UNIQUE_AT_ONCE, UNIQUE_LATER, FeatureUses
from .output import handler_of


class BrokerSetup(msgspec.Struct, frozen=True):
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


class SemanticChange(msgspec.Struct, frozen=True):
    """A change of meaning. `locations`: the handlers or lines that it was found in."""

    subject: str
    change: str
    locations: Sequence[str] = ()


def semantic_changes(
    current: BrokerSetup, proposed: BrokerSetup, subscribers: Sequence[BuiltSubscriber], uses: FeatureUses
) -> list[SemanticChange]:
    """Return what would change its meaning without an error. `subscribers`: those of the default broker."""
    # The handlers whose database the build has chosen, or whose commit also acknowledges the message.
    transactional = [
        handler_of(subscriber)
        for subscriber in subscribers
        if subscriber.transaction.chosen_by_build or subscriber.transaction.settles
    ]
    return [
        *_unique_message_changes(current, proposed, uses),
        *_transaction_changes(current, proposed, transactional, uses),
        *_routing_changes(current.broker, proposed.broker),
    ]


def _unique_message_changes(current: BrokerSetup, proposed: BrokerSetup, uses: FeatureUses) -> Iterator[SemanticChange]:
    """Yield the changes that come from keeping unique messages in the store instead of the broker, or the reverse."""
    if not (current.has_unique and proposed.has_unique):
        return
    if current.broker.offers(UniqueMessages) and not proposed.broker.offers(UniqueMessages):
        yield SemanticChange(
            UNIQUE_AT_ONCE,
            "stops deduplicating, because the message leaves the store at once: give it delay= or window=",
            uses.locations[UNIQUE_AT_ONCE],
        )
        yield SemanticChange(
            UNIQUE_LATER,
            "holds its key only until the message is due or the window ends, and no longer until a worker takes it",
            uses.locations[UNIQUE_LATER],
        )
        yield SemanticChange(
            CANCEL_AND_RESCHEDULE,
            "find only delayed messages that are not due, and return False for others",
            uses.locations[CANCEL_AND_RESCHEDULE],
        )
    elif proposed.broker.offers(UniqueMessages) and not current.broker.offers(UniqueMessages):
        yield SemanticChange(
            "publish_unique",
            "also discards a message while an earlier one of its key is due and waits for a worker",
            [*uses.locations[UNIQUE_AT_ONCE], *uses.locations[UNIQUE_LATER]],
        )


def _transaction_changes(
    current: BrokerSetup, proposed: BrokerSetup, transactional: Sequence[str], uses: FeatureUses
) -> Iterator[SemanticChange]:
    """Yield the changes that come from an outbox or another database. `transactional`: the names of such handlers."""
    repeated_id_subject = "a repeated message id"
    repeated_id_locations = [*transactional, *uses.locations[OWN_MESSAGE_ID]]
    publishers = [*transactional, *uses.locations["using="]]  # the code that may publish inside a transaction
    if proposed.has_outbox and not current.has_outbox:  # the move introduces an outbox and an inbox
        if transactional:
            yield SemanticChange(
                repeated_id_subject,
                "is skipped by a transactional subscriber for seven days, also if its handler publishes its own "
                "message id again: give each message a new id",
                repeated_id_locations,
            )
        yield SemanticChange(
            "publishing in a transaction",
            "happens at least once, after the commit. Subscribers without a transaction may get the message twice, a "
            "later plain publish may overtake it, and the broker's refusal no longer reaches the caller",
            publishers,
        )
    elif current.has_outbox and not proposed.has_outbox and transactional:  # the move removes the inbox
        yield SemanticChange(
            repeated_id_subject,
            "is handled again by a transactional subscriber: add Inbox() to go on skipping it",
            repeated_id_locations,
        )
    current_database = current.database
    proposed_database = proposed.database
    # The database that has the app's transactions changes.
    if (
        current_database is not None
        and proposed_database is not None
        and not same_broker(current_database.address(), proposed_database.address())
    ):
        yield SemanticChange(
            "the app's database",
            f"becomes {proposed_database.describe()}. Transactional handlers write there, and the inbox, job records "
            "and the times of schedules begin empty: set `store` to keep the present one",
            publishers,
        )


def _routing_changes(current: Broker, proposed: Broker) -> Iterator[SemanticChange]:
    """Yield the changes in which messages a queue or topic keeps, and for which groups."""
    # `kept`: messages wait at a name that has no group yet.
    if current.capabilities.kept and not proposed.capabilities.kept:
        yield SemanticChange(
            "a queue without a group",
            "keeps no messages. A plain publish raises Unroutable, and a stored one waits in the outbox: run "
            "`streamfw create-groups` for every app that reads it",
        )
    # streamfw promises that a new group gets only new messages. A log such as Kafka declares an exception to that
    # promise. `standing_of` returns a broker's exceptions, and its `unknown` is set if they are not known.
    current_standing, proposed_standing = (standing_of(broker, Subscription("any")) for broker in (current, proposed))
    was_log, is_log = (NEW_GROUP_PROMISE in standing.exceptions for standing in (current_standing, proposed_standing))
    if is_log and not was_log:
        yield SemanticChange(
            "a group that is added later", "also handles all earlier messages that the topic still has"
        )
    elif was_log and not is_log and proposed_standing.unknown is None:
        yield SemanticChange("a group that is added later", "gets only new messages")
    # The broker option `routes` sends the messages of a name into a table of the user's.
    current_routes = current.routes.given if isinstance(current, RoutesTables) else {}
    proposed_routes = proposed.routes.given if isinstance(proposed, RoutesTables) else {}
    if lost_routes := [name for name in current_routes if name not in proposed_routes]:
        yield SemanticChange(
            "the option routes",
            "does not move, so its queues become ordinary ones in a program without the table's subscriber: publish "
            "with Publisher(QueueTable(..))",
            lost_routes,
        )
