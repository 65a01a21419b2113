"""How an app uses its outbox: which publishes go through it, and the subscribers that send on what it stores."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial

import msgspec

from streamfw.broker import Broker, UnitOfWork
from streamfw.brokerkit.option_errors import near, no_broker
from streamfw.brokerkit.own_tables.routes import TableRoutes
from streamfw.brokerkit.store.caller_unit import CallerUnit
from streamfw.brokerkit.store.naming import APP_STORE, SET_STORE, store_named
from streamfw.component import Component
from streamfw.contracts.store.relays import RelayStore
from streamfw.contracts.store.simulated import SimulatedDatabase
from streamfw.contracts.store.sql import SqlStore
from streamfw.contracts.store.transactions import CallerTransactions, Transactions
from streamfw.contracts.unique import UniqueMessages
from streamfw.engine.assembly.built import AppDeclaration
from streamfw.engine.assembly.tables.table_routes import routes_of
from streamfw.engine.publishing.destination import Destination
from streamfw.errors import StreamError, Unsupported
from streamfw.orm.current import OfHandler
from streamfw.outbox.addresses import Addresses
from streamfw.outbox.leftovers import Leftovers
from streamfw.outbox.outbox import Outbox, common_source, queue_of, slot_options
from streamfw.outbox.ownership import Origin, alias_mistakes, spelt, target_of
from streamfw.outbox.relay import Relay
from streamfw.outbox.store import OutboxSlots
from streamfw.outbox.tracked import Tracked
from streamfw.outbox.unit import OutboxUnit
from streamfw.outbox.waiting import Waiting
from streamfw.unit_of_work import current_unit
from streamfw.vocabulary.declaration import Declaration

from .components import components_among
from .store_use import StoreUse

__all__ = ["OutboxUse"]


class OutboxUse:
    """The outbox of an app, or none. An app with a store has one."""

    def __init__(self, app: AppDeclaration, brokers: Mapping[str, Broker], store: StoreUse) -> None:
        outbox = app.outbox
        self._forward = app.forward
        self.brokers = brokers
        self._store = store
        self._connection = app.connection
        self._named = outbox is not None and outbox.store is not APP_STORE
        if outbox is None and store.name is not None:
            outbox = Outbox()
        if outbox is not None:
            outbox = msgspec.structs.replace(outbox, store=store_named(outbox.store, store.name))
            if not any(alias_mistakes(outbox.aliases)):
                outbox = msgspec.structs.replace(outbox, aliases=(*outbox.aliases, *app.settings.outbox_aliases))
        self._outbox = outbox
        # The default broker is the store now. Only messages for its former addresses are in the outbox.
        # Earlier releases took a twin with another list of servers for another database.
        was_apart = store.twin is not None and brokers[store.twin].address() != brokers["default"].address()
        self._takes_over = store.name == "default" and (bool(app.settings.outbox_aliases) or was_apart)
        self._origins: dict[str, Origin] = {}
        self._waiting: dict[str, Waiting] = {}

    def destinations(self, app: AppDeclaration, declared: Sequence[Declaration]) -> dict[str, Destination]:
        """Return how messages are published on each broker. Also tell each `Tracked` which app it works for."""
        outbox = self._outbox or Outbox()
        app_name = app.settings.name
        stores = set() if self._outbox is None else {outbox.store}
        trackers = [one for one in components_among(app.publish_middleware) if isinstance(one, Tracked)]
        for tracked in trackers:
            tracked.attach(app_name, stores, self._waiting)
        found: dict[str, Destination] = {}
        for name, broker in self.brokers.items():
            given = name in app.brokers or name in app.settings.brokers
            used = (given and outbox.relay) or any(one.broker == name for one in declared)
            target = target_of(broker, app_name) if used or broker.url != "memory://" else ""
            self._origins[name] = Origin(app_name, target, outbox.group, outbox.relay)
            waiting = self._choose_waiting(name, outbox)
            routes = routes_of(broker)
            found[name] = Destination(
                broker=name,
                capabilities=broker.capabilities,
                has_unique=broker.offers(UniqueMessages),
                routes=TableRoutes() if routes is None else routes,
                strict_names=app.settings.strict_names,
                outbox=self.of(name),
                origin=self._origins[name],
                waiting=waiting,
                stamps=self._stamps(name),
                tracked=bool(trackers) and name not in {*stores, *(one.store for one in trackers)},
                trackers=trackers,
            )
        return found

    def _stamps(self, name: str) -> bool:
        """Return whether a broker may be a database. Only the relay knows a broker that this app does not configure."""
        outbox = self.of(name)
        if outbox is None:
            return False
        if not self._origins[name].target:
            return self.brokers[outbox.store].offers(SqlStore)
        return self.brokers[name].offers(SqlStore)

    def components(self) -> list[Component]:
        """Return what reports faults that no relay sees: messages for a former default broker, and lacking slots."""
        found = self._slot_health()
        store = self.brokers["default"] if self._store.name == "default" and not self._takes_over else None
        if store is not None and store.offers(RelayStore) and store.offers(SqlStore):
            found.append(Leftovers(self._origins["default"].app))
        return found

    def _slot_health(self) -> list[Component]:
        outbox = self._outbox
        targets = [name for name in self.brokers if self.of(name)]
        if outbox is None or not outbox.emit or not targets or any(self.mistakes()):
            return []
        store = self.brokers[outbox.store]
        if not isinstance(store, OutboxSlots):
            return []
        for name in targets:
            common_source(outbox, store, name)  # so that publishes know their slots, also without a relay
        return [store.slot_health(outbox.store, [queue_of(name) for name in targets], outbox.group)]

    def _choose_waiting(self, name: str, outbox: Outbox) -> Waiting | None:
        """Decide whether delayed and unique messages for a broker wait in the store, and note that for `Tracked`."""
        if any(self.mistakes()):
            return None
        waiting = None
        if self._store.name is not None and self.of(name) is not None:
            waiting = self._waiting_for(name, outbox)
            self._waiting[name] = waiting
        if name == "default" and self._takes_over:
            return msgspec.structs.replace(self._waiting_for(name, outbox), takes_new=False)
        return waiting

    def _waiting_for(self, name: str, outbox: Outbox) -> Waiting:
        origin = self._origins[name]
        queue = queue_of(name)
        routes = routes_of(self.brokers[name])
        by_target = outbox.emit and self.brokers[outbox.store].offers(RelayStore)
        addresses = Addresses(queue, origin, spelt(outbox.aliases), partial(self._connection, outbox.store))
        return Waiting(outbox.store, name, origin, addresses, by_target, lambda to: routes and routes.table_of(to))

    def of(self, broker: str) -> Outbox | None:
        """Return the outbox for messages to this broker. None if they are published there at once."""
        outbox = self._outbox
        if outbox is None or broker in (outbox.store, self._store.twin) or outbox.store not in self.brokers:
            return None
        return outbox

    def caller_transactions(self, name: str) -> Callable[[object], UnitOfWork | None]:
        """Return what finds the caller's transaction for ``using=``."""
        outbox = self.of(name) if self._named or self._store.name is None or self._store.has_data_of(name) else None
        store_name = name if outbox is None else outbox.store
        store = self.brokers[store_name]
        is_simulated = isinstance(store, SimulatedDatabase)
        several = sum(isinstance(one, type(store)) for one in self.brokers.values()) > 1
        offered = store if isinstance(store, CallerTransactions) else None
        stamps = self._stamps(name)

        def transaction(connection: object) -> UnitOfWork | None:
            if isinstance(connection, OfHandler):
                connection = connection.for_app(self.brokers, self._connection, name)
                if connection is None:
                    return None
            unit = self._of_handler_in_memory(store_name, connection) if is_simulated else None
            try:
                unit = unit or (offered or CallerTransactions.of(store)).caller_transaction(connection)
            except Unsupported as error:
                if offered is not None or self._store.name is not None:
                    raise
                raise Unsupported(f"{error}{SET_STORE}") from None
            if several and isinstance(unit, CallerUnit):
                unit.among_several = several
            if outbox is None:
                return unit
            return OutboxUnit(outbox, unit, name, self._origins.get(name), self._waiting.get(name), stamps)

        return transaction

    def _of_handler_in_memory(self, store: str, using: object) -> UnitOfWork | None:
        """Return the transaction for a session of SQLAlchemy that belongs to a handler's transaction in memory."""
        unit = current_unit()
        with suppress(StreamError):  # not connected
            if unit is not None and unit.belongs_to(self._connection(store)):
                return unit._of_session(using)
        return None

    def mistakes(self) -> Iterator[str]:
        """Yield what is wrong with it."""
        outbox = self._outbox
        if outbox is None:
            return
        yield from alias_mistakes(outbox.aliases)
        store = self.brokers.get(outbox.store)
        if (options := slot_options(outbox)) and not outbox.emit:
            yield f"{next(iter(options))}= belongs to a replication slot: remove it, or set emit=True"
        elif store is not None and isinstance(store, OutboxSlots):
            yield from store.slot_mistakes(options)
        if store is None:
            yield f"{no_broker(outbox.store)}{near(outbox.store, self.brokers)}"
        elif not store.offers(Transactions):
            yield f"broker {outbox.store!r} has no transactions to store messages in{SET_STORE}"
        elif self._store.name not in (None, outbox.store):
            yield f"it is in {outbox.store!r}, but the store is {self._store.name!r}: write Outbox() without a name"
        elif len(self.brokers) == 1 and self._store.name is None:
            yield "there is no other broker: what is published to the store itself needs no outbox"

    def relays(self) -> list[Declaration]:
        """Return the subscribers that send on what is stored for each other broker."""
        outbox = self._outbox
        if outbox is None or not outbox.relay or any(self.mistakes()):
            return []
        store = self.brokers[outbox.store]
        targets = [name for name in self.brokers if self.of(name) or (self._takes_over and name == "default")]
        relays = [Relay(outbox, store, name, self._origins.get(name), self._forward) for name in targets]
        return [declaration for relay in relays for declaration in relay.subscribers()]
