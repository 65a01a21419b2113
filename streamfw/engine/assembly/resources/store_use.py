"""Decides what the store of an app supplies for each subscriber."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

import msgspec

from streamfw.broker import Broker
from streamfw.brokerkit.option_errors import near, no_broker
from streamfw.contracts.limits import RateStore
from streamfw.contracts.store.marks import MarkStore
from streamfw.contracts.store.schedules import ScheduleStore
from streamfw.contracts.store.simulated import SimulatedDatabase
from streamfw.contracts.store.sql import SqlStore
from streamfw.contracts.store.transactions import Transactions
from streamfw.contracts.unique import UniqueMessages
from streamfw.engine.assembly.transaction_plan import has_own_data, requested_database
from streamfw.features.scheduling.schedule import Schedule
from streamfw.inbox import Inbox
from streamfw.jobs import Jobs
from streamfw.outbox.tracked import Tracked
from streamfw.util.addresses import same_broker
from streamfw.vocabulary.declaration import Declaration
from streamfw.vocabulary.middleware import Middleware

_NEEDED: Final = (Transactions, MarkStore, ScheduleStore, RateStore, UniqueMessages)


def store_mistakes(name: object, brokers: Mapping[str, Broker]) -> Iterator[str]:
    """Yield what is wrong with the setting `store`. A value that may be a URL is not shown."""
    able = [each for each, one in brokers.items() if all(map(one.offers, _NEEDED))]
    example = 'write store = "db", and the URL of the database below [brokers.db]'
    if not isinstance(name, str) or not name or any(sign in name for sign in ":/@="):
        kind = "an empty name" if name == "" else "a URL or a path" if isinstance(name, str) else type(name).__name__
        yield f"the name of one of the app's brokers is needed, not {kind}: {example}"
    elif name not in brokers:
        yield f"{no_broker(name)}{near(name, brokers)}"
    elif name not in able:
        others = f"name {' or '.join(map(repr, able))}" if able else example
        yield f"broker {name!r} ({brokers[name].describe()}) is not on SQLite, Postgres or MySQL: {others}"


class StoreUse:
    """The store of one app.

    - `name`: None without a store. If the broker ``default`` is the same database, it takes the store's place, and the
      configured name is its `twin`. Not if the code names the store for a transaction or a component.
    - `added`: the inboxes that the build has given to subscribers.
    """

    def __init__(
        self, name: str | None, brokers: Mapping[str, Broker], declared: Sequence[Declaration], parts: Sequence[object]
    ) -> None:
        """Give the store to those `parts` that name none: the outbox and the components."""
        self._brokers = brokers
        self.name = name
        self.twin: str | None = None
        unnamed = [one for one in parts if isinstance(one, Inbox | Tracked | Jobs)]
        for one in unnamed:
            one.use_store(None)  # an earlier build may have given it another
        named = [getattr(one, "store", None) for one in parts] + [requested_database(d, None) for d in declared]
        if name is not None and name != "default" and name not in named and "default" in brokers:
            store = brokers[name]
            default = brokers["default"]
            if store.offers(SqlStore) and same_broker(store.address(), default.address()):
                self.name = "default"
                self.twin = name
        for one in unnamed:
            one.use_store(self.name)
        self.added: list[Inbox] = []
        self._inbox: Inbox | None = None

    def has_data_of(self, broker: str) -> bool:
        """Return whether the users of `broker` have their tables in the store."""
        return self.name is not None and not has_own_data(broker, self._brokers)

    def placed(self, d: Declaration) -> Declaration:
        """Return periodic work on the store. Its publishers stay on the broker that it had."""
        broker = self._brokers.get(d.broker) if isinstance(d.broker, str) else None
        if self.name is None or broker is None or not isinstance(d.source, Schedule):
            return d
        if d.broker in (self.name, self.twin):
            return msgspec.structs.replace(d, publishes_on="default")
        if d.broker == "default" or not broker.offers(ScheduleStore):
            return msgspec.structs.replace(d, broker=self.name, publishes_on=d.broker)
        return d

    def with_inbox(self, middleware: Sequence[Middleware]) -> Sequence[Middleware]:
        """Return `middleware` inside an inbox of the store, unless it has one there."""
        assert self.name is not None
        if any(isinstance(layer, Inbox) and layer.store == self.name for layer in middleware):
            return middleware
        if self._inbox is None:
            self._inbox = self.add_inbox(Inbox(self.name))
        return [self._inbox, *middleware]

    def add_inbox(self, inbox: Inbox) -> Inbox:
        """Make an inbox that the code does not mention a component of the app, and return it."""
        if isinstance(self._brokers[inbox.store], SimulatedDatabase):  # a test's clock would stop for each removal
            inbox.prunes_every = 3600.0
        self.added.append(inbox)
        return inbox
