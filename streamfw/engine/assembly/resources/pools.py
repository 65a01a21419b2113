"""Lends the pools of brokers to handlers."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from streamfw.broker import Broker
from streamfw.component import Component, RunningApp
from streamfw.contracts.store.simulated import SimulatedDatabase
from streamfw.contracts.store.sql import SqlStore
from streamfw.engine.assembly.compiled import Compiled
from streamfw.util.functions import place_of
from streamfw.vocabulary.declaration import Declaration

from .store_use import StoreUse


def _has_pool(broker: Broker) -> bool:
    return SqlStore.of(broker.new_connection()).has_pool


class Pools(Component):
    """Fills the parameters that are marked with `Borrowed`, when the brokers are connected."""

    name = "pools"

    def __init__(self, brokers: Mapping[str, Broker], store: StoreUse) -> None:
        self._brokers = brokers
        self._store = store
        self.borrowers: list[tuple[Compiled, str, str, bool]] = []

    def lend(self, d: Declaration, database: str | None, compiled: Compiled) -> Iterator[str]:
        """Find the broker of each such parameter, and yield the mistakes. On memory, the value comes from the state."""
        blocking = place_of(d.handler, d.run_in) == "thread"
        for parameter, (kind, marker) in compiled.pools.items():
            named = {name: one for name, one in self._brokers.items() if marker.broker in (None, name)}
            stores = [name for name, one in named.items() if one.offers(SqlStore) and _has_pool(one)]
            data = self._store.name if self._store.has_data_of(d.broker) else None
            stores = [name for name in (database, data, d.broker) if name and name in stores][:1] or stores
            if marker.blocking != blocking:
                yield f"parameter {parameter!r}: an `async def` handler takes a Pool, and a `def` handler a SyncPool"
            elif named and all(isinstance(one, SimulatedDatabase) for one in named.values()):
                compiled.states[parameter] = kind
            elif len(stores) != 1:
                yield (
                    f"parameter {parameter!r} borrows a pool, and {len(stores) or 'no'} brokers on Postgres match: "
                    "name one, as in Annotated[Pool, Borrowed('db')]"
                )
            elif kind is not None and not SqlStore.of(named[stores[0]].new_connection()).supplies(kind, pool=True):
                yield f"parameter {parameter!r}: the pool cannot be passed as {kind.__name__}: take the broker's Pool"
            else:
                compiled.borrows.add(stores[0])
                self.borrowers.append((compiled, parameter, stores[0], blocking))

    async def begin(self, app: RunningApp) -> None:
        """See `Component.begin`."""
        for compiled, parameter, broker, blocking in self.borrowers:
            compiled.bind(parameter, await SqlStore.of(app.connection(broker)).lend_pool(blocking))
