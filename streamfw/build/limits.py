"""Decides who keeps the limits of a subscriber, and builds its limiter."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import partial

from streamfw.broker import Broker, Capabilities, Connection
from streamfw.declaration import Declaration
from streamfw.limit import RateStore, limits_of
from streamfw.memory.broker import MemoryBroker
from streamfw.runtime.limiter import Limiter
from streamfw.runtime.reservations import Reservations
from streamfw.store.naming import SET_STORE

__all__ = ["LimitUse"]


class LimitUse:
    """The limits of one subscriber. Those that its source cannot keep are kept in the app's `store`."""

    def __init__(
        self, d: Declaration, capabilities: Capabilities, brokers: Mapping[str, Broker], store: str | None
    ) -> None:
        self._where, self._limits, self._brokers = d.where, limits_of(d.limit), brokers
        broker, kinds = brokers[d.broker], capabilities.limits
        own = broker.offers(RateStore)
        if store is not None and isinstance(broker, MemoryBroker) and not isinstance(brokers[store], MemoryBroker):
            own, kinds = False, frozenset()  # other processes have other memory
        self._lacking = {limit.kind for limit in self._limits if limit.kind is not None and limit.kind not in kinds}
        self._named = [limit for limit in self._limits if limit.store is not None]
        self._keeper = self._named[0].store if self._named else d.broker if own else store
        self._broker, self._store = d.broker, store

    def limiter(self, connection: Callable[[str], Connection]) -> Limiter | None:
        """Return the limiter, if there are limits. `connection` returns that of a broker while the app runs."""
        reservations = Reservations(self._where, partial(connection, self._keeper or self._broker))
        return Limiter(self._limits, reservations, self._lacking) if self._limits else None

    def from_store(self) -> Iterator[str]:
        """Yield what the app's store keeps; see `BuiltSubscriber.from_store`."""
        if self._keeper == self._store != self._broker:
            if self._lacking:
                yield "limit"
            if any(limit.is_shared_rate for limit in self._limits):
                yield "rate"

    def mistakes(self) -> Iterator[str]:
        """Yield the limits that cannot be kept, and the mistakes in the stores that they name."""
        for limit in self._limits:
            if limit.kind in self._lacking and self._store is None:
                other = "each_process=True keeps it in each process"
                yield f"limit={limit!r}: the broker cannot keep it over all processes; {other}{SET_STORE}"
        stores = [name for name, broker in self._brokers.items() if broker.offers(RateStore)]
        for limit in self._named:
            if limit.store not in stores:
                here = ", ".join(stores) or "none"
                yield f"limit={limit!r}: store= needs the name of a broker on a database or in memory (here: {here})"
            elif limit.store != self._keeper:
                yield f"limit={limit!r}: the rates of a subscriber have one store, and another names {self._keeper!r}"
