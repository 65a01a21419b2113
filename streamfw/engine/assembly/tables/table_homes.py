"""Decides which of a service's tables are in its store, and on which broker their handlers publish.

The store is the database that has the service's tables, so a `QueueTable` without ``broker=`` is there, and so are
the messages that are published to its name. Its handler's other messages go to the default broker.

A default broker that is another database may have the table itself. Only the servers know, so such a table is in
doubt, and stays on the default broker until the app has asked them.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

import msgspec

from streamfw.broker import Broker
from streamfw.brokerkit.own_tables.options import QueueTable
from streamfw.brokerkit.own_tables.routes import FindsTables
from streamfw.util.addresses import same_broker
from streamfw.vocabulary.declaration import Declaration, PublishTarget

from .table_routes import routes_of


class TableHomes:
    """The tables of one app. `found_in_store`: tables that were in doubt, and that only the store has.

    - `moved`: the names of the default broker that lead into the store.
    - `in_doubt`: see the module.
    """

    def __init__(self, brokers: Mapping[str, Broker], store: str | None, found_in_store: Collection[str]) -> None:
        self._brokers = brokers
        self._found_in_store = found_in_store
        self._store = store if store is not None and _is_apart(store, brokers) else None
        self._read_in_store: set[str] = set()
        self.moved: dict[str, str] = {}
        self.in_doubt: list[QueueTable] = []

    def add(self, broker: str, table: QueueTable) -> None:
        """Note a table that the code expects on `broker`."""
        if self._store is None or broker != "default":
            return
        default = self._brokers["default"]
        if routes_of(default) is None or table.table in self._found_in_store:
            self.moved[table.name] = self._store
        elif default.offers(FindsTables) and self._brokers[self._store].offers(FindsTables):
            self.in_doubt.append(table)

    def broker_of(self, broker: str, name: str) -> str:
        """Return the broker that takes the messages which the code publishes to `name` on `broker`."""
        return self.moved.get(name, broker) if broker == "default" else broker

    def placed(self, declared: Sequence[Declaration], has_default: bool) -> list[Declaration]:
        """Return the subscribers on the brokers that have their tables. `has_default`: the default broker is
        configured, so it is not just the memory of this process."""
        if self._store is None:
            return list(declared)
        for d in declared:
            if isinstance(d.source, QueueTable):
                self.add(d.broker, d.source)
        tables = [d for d in declared if isinstance(d.source, QueueTable) and self._moves(d)]
        dead = [d.listed_at for d in tables]
        found = []
        for d in declared:
            reads_dead_letters = d.broker == "default" and isinstance(d.source, str) and d.name in dead
            is_table_of_store = isinstance(d.source, QueueTable) and d.broker == self._store
            if self._moves(d) or reads_dead_letters or (is_table_of_store and has_default):
                d = msgspec.structs.replace(d, broker=self._store, publishes_on="default")
            found.append(d)
        self._read_in_store = {d.name for d in found if d.broker == self._store}
        return found

    def _moves(self, d: Declaration) -> bool:
        return d.broker == "default" and isinstance(d.source, str | QueueTable) and d.name in self.moved

    def place_of(self, d: Declaration, target: str | QueueTable | PublishTarget) -> tuple[str, str]:
        """Return the broker and the name to which a subscriber publishes for a target."""
        d = d.letters_of or d
        name = target if isinstance(target, str) else target.name
        if not isinstance(target, str | QueueTable):
            broker = target.broker
        elif isinstance(d.source, QueueTable) and d.broker == self._store and self._stays_in_store(target):
            broker = d.broker
        else:
            broker = d.publishes_on or d.broker
        return self.broker_of(broker, name), name

    def has_left_store(self, d: Declaration, target: str | QueueTable | PublishTarget) -> bool:
        """Return whether the messages for a target go to the default broker, although the code names the store as the
        subscriber's broker. Earlier releases published them in the store."""
        names_store = isinstance(d.source, QueueTable) and d.broker == self._store and d.name not in self.moved
        return names_store and isinstance(target, str) and self.place_of(d, target)[0] == "default"

    def _stays_in_store(self, target: str | QueueTable) -> bool:
        """Return whether it is a table, or a name that is read in the store."""
        if isinstance(target, QueueTable) or target in self._read_in_store:
            return True
        routes = routes_of(self._brokers.get(self._store or ""))
        return routes is not None and routes.table_of(target) is not None


def _is_apart(store: str, brokers: Mapping[str, Broker]) -> bool:
    """Return whether the store can have tables, and is not the default broker's database."""
    if store == "default" or "default" not in brokers or routes_of(brokers[store]) is None:
        return False
    if brokers[store].process_local:  # the stand-ins of a test have one address
        return True
    return not same_broker(brokers[store].address(), brokers["default"].address())
