"""Decides in which database a handler writes, and what stops a duplicate. `plan_transaction` has the table.

The app's *store* is the database that keeps state for subscribers on any broker. An *inbox* marks the ids of handled
messages. A *stamp* identifies a publish that an outbox or `Tracked` may send twice.

To *settle* a message is to acknowledge it at its broker. If the messages are rows in the handler's own database, one
commit can store the handler's writes and settle the message. Otherwise a crash between the commit and the
acknowledgement redelivers the message, and only an inbox can skip it then.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Final, Literal

import msgspec

from streamfw.broker import Broker, Capabilities
from streamfw.brokerkit.own_tables.options import QueueTable
from streamfw.contracts.broadcasts import is_broadcast
from streamfw.contracts.store.simulated import SimulatedDatabase, has_test_transaction
from streamfw.contracts.store.sql import SqlStore
from streamfw.inbox import Inbox
from streamfw.orm.base import Orm
from streamfw.vocabulary.declaration import Declaration

from .parameters.transaction_hints import needs_transaction


class TransactionPlan(msgspec.Struct, frozen=True, kw_only=True):
    """The transaction of one subscriber.

    - `database`: the name of the broker in whose transaction the handler runs. None: it has no transaction.
    - `settles`: the commit also acknowledges the message, so the broker cannot redeliver a committed message.
      Otherwise the acknowledgement follows the commit, and a crash between the two redelivers the message.
    - `deduplication`: what the transaction stores in order to skip duplicates. ``"inbox"`` marks the message id, which
      stops redeliveries and repeated publishes. ``"stamps"`` only stops the copies that an outbox or `Tracked` resends.
    - `requires_inbox`: the build adds an inbox in `database`, unless the middleware has one there. Either inbox writes
      its marks in the transaction, whatever its ``mode=``.
    - `commits`: ``"shared"`` by several messages, or ``"chained"``, where a commit may begin the transaction of the
      next message in the same round trip.
    - `orm`: the ORM on whose connection the transaction runs.
    - `setting`: ``transactional`` in the configuration. `warning`: says that it contradicts the code.
    """

    database: str | None = None
    settles: bool = False
    deduplication: Literal["inbox", "stamps"] | None = None
    requires_inbox: bool = False
    commits: Literal["separate", "shared", "chained"] = "separate"
    orm: Orm | None = None
    setting: bool | None = None
    warning: str | None = None


NO_TRANSACTION: Final = TransactionPlan()


def plan_transaction(
    declaration: Declaration,
    setting: bool | None,
    capabilities: Capabilities,
    brokers: Mapping[str, Broker],
    store: str | None,
    middleware: Sequence[object],
    orm_in: Callable[[str], Orm | None],
) -> TransactionPlan:
    """Return the plan for a subscriber, without I/O. `capabilities` are those of its source, `setting` is
    ``transactional`` in the configuration, and `orm_in` returns the ORM that runs the transactions of a database.

    "Own" is the broker that the subscriber reads from. A source *can settle* in a transaction if it is a queue or table
    of a database, or a topic of Kafka. RabbitMQ, Redis, NATS, memory, the WAL and `Shared` cannot. In a `TestApp`,
    memory can if the test supplies the transaction. The first match applies:

        transactional=   situation                                    database   settles   deduplication
        --------------   ------------------------------------------   --------   -------   -------------
        False                                                         none       no        none
        True             no store, and the source cannot settle       (the build fails)
        True             no store                                     own        yes       stamps
        True             the source cannot settle                     store      no        inbox
        True             own is the store                             own        yes       stamps
        True             own is a database, and is not "default"      own        yes       stamps
        True             the source is a QueueTable                   own        yes       stamps
        True             Kafka, or a database's queue on "default"    store      no        inbox
        own's name       the source can settle                        own        yes       stamps
        any name         always, even for the store's name            that one   no        none

    - An `Inbox` of that database in the middleware turns "stamps" and "none" into "inbox", unless its mode is "done" or
      "claim". Other inboxes skip duplicates too, but write their marks after the commit.
    - Kafka's own transaction covers only offsets and publishes to Kafka, and has no stamps.
    - If the store and "default" are one database, and the code never names the store, then `store` is "default".
    - A `Switch` without the option counts as True if a case takes a session or a connection. A broadcast has none.
    - The handler in ``on_dead_letter=`` gets the database of its subscriber and an inbox, and never settles.

    The `setting` overrides the option, so ``false`` gives the first row. But ``true`` beside a name chooses these:

        name in the code   rows          warning
        ----------------   -----------   -------
        own's name         own's name    no
        the store's name   True          yes
        another name       own's name    yes
    """
    database = requested_database(declaration, setting)
    if database is None or is_broadcast(declaration.name):
        return TransactionPlan(setting=setting)

    # Step 1: choose the database. A name in the code counts as it is, unless the setting overrides it.
    names_database = isinstance(declaration.transactional, str)
    overrides_name = names_database and declaration.transactional != database
    counts_as_true = not names_database or (overrides_name and declaration.transactional == store)
    requires_inbox = declaration.letters_of is not None  # this is the handler of `on_dead_letter=`
    if counts_as_true and store is not None and _belongs_in_store(declaration, capabilities, brokers, store):
        database = store
        requires_inbox = True

    orm = orm_in(database)
    # Step 2: decide whether the commit also settles the message.
    if requires_inbox or database != declaration.broker:
        settles = False
    elif orm is not None and isinstance(brokers[database], SimulatedDatabase):
        settles = False  # the ORM has a real database, but the messages are in memory
    else:
        # `unsupported_options` refuses True if the source cannot settle.
        settles = counts_as_true or capabilities.transactions
    # Step 3: decide how duplicates are skipped.
    settles_in_sql = settles and brokers[database].offers(SqlStore)

    deduplication: Literal["inbox", "stamps"] | None = None
    if requires_inbox or _has_transactional_inbox(middleware, database):
        deduplication = "inbox"
    elif settles_in_sql:
        deduplication = "stamps"

    return TransactionPlan(
        database=database,
        settles=settles,
        deduplication=deduplication,
        requires_inbox=requires_inbox,
        commits=_commit_mode(declaration, can_chain=settles_in_sql and orm is None),
        orm=orm,
        setting=setting,
        warning=_override_warning(declaration, database, requires_inbox) if overrides_name else None,
    )


def requested_database(declaration: Declaration, setting: bool | None) -> str | None:
    """Return the database that the option and the setting ask for, before the store is considered."""
    option = declaration.transactional
    if setting is not None:
        option = setting
    elif (
        declaration.switch is not None
        and not declaration.switch.sets_transactional
        and not is_broadcast(declaration.name)
    ):
        option = any(map(needs_transaction, declaration.per_handler()))  # a case takes a session or a connection
    if option is True:
        return declaration.broker_name
    return option or None


def has_own_data(broker: str, brokers: Mapping[str, Broker]) -> bool:
    """Return whether `broker` is a database that the code names, and not the default broker.

    The tables that its handlers write are then assumed to be there, and not in the store.
    """
    return broker != "default" and broker in brokers and brokers[broker].offers(SqlStore)


def _belongs_in_store(
    declaration: Declaration, capabilities: Capabilities, brokers: Mapping[str, Broker], store: str
) -> bool:
    """Return whether ``transactional=True`` means the store, and not the broker that the subscriber reads from."""
    broker = brokers[declaration.broker]
    # The in-memory broker of a test.
    lacks_connection = isinstance(broker, SimulatedDatabase) and not has_test_transaction(broker)
    if not capabilities.transactions or lacks_connection:
        return True
    is_beside_its_data = (
        declaration.broker == store
        or has_own_data(declaration.broker, brokers)
        or isinstance(declaration.source, QueueTable)
    )
    return not is_beside_its_data


def _has_transactional_inbox(middleware: Sequence[object], database: str) -> bool:
    """Return whether the middleware has an inbox that writes its marks in the transactions of `database`."""
    inboxes = [layer for layer in middleware if isinstance(layer, Inbox)]
    return any(inbox._mode_among(middleware, database, is_required=False) == "transactional" for inbox in inboxes)


def _commit_mode(declaration: Declaration, can_chain: bool) -> Literal["separate", "shared", "chained"]:
    """Return how the transactions commit; see `TransactionPlan.commits`."""
    if declaration.commit:
        return "shared"
    # With these options, the next message may not start at once, or the BEGIN of its transaction would count against
    # this message's timeout.
    next_may_wait = (
        declaration.batch or declaration.ordered_by or declaration.limit or declaration.template or declaration.timeout
    )
    return "chained" if can_chain and not next_may_wait else "separate"


def _override_warning(declaration: Declaration, database: str, has_inbox: bool) -> str:
    """Return the warning that the setting has moved the transaction away from the database that the code names."""
    location = f"the store {database!r}, with an inbox" if has_inbox else f"{database!r}, the broker of its messages"
    equivalent = True if has_inbox else database
    return (
        f"{declaration.where}: transactional = true in the configuration overrides "
        f"transactional={declaration.transactional!r} in the "
        f"code, so the handler writes in {location}: to keep that, write transactional={equivalent!r} in the code"
    )
