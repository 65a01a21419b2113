"""Decides who keeps the limits of a subscriber, and builds its limiter."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial

from streamfw.broker import Broker, Capabilities, Connection
from streamfw.brokerkit.store.naming import SET_STORE
from streamfw.contracts.limits import Limit, NamedLimit, PermitStore, RateStore, limits_of
from streamfw.vocabulary.declaration import Declaration

from .limiter import Limiter
from .local_rates import MemoryRates
from .locks import limiter_of
from .reservations import Reservations, SharedLimit

__all__ = ["LimitUse", "shared_limits"]


def shared_limits(
    declared: Sequence[Declaration],
    brokers: Mapping[str, Broker],
    connection: Callable[[str], Connection],
    *,
    app_name: str,
    app_store: str | None,
    warn: Callable[[str], None],
) -> dict[tuple[int, int], SharedLimit]:
    """Return the limits that subscribers share, by the `id` of the handler and of the limit. `declared` includes
    the subscribers of other processes, so that all find the same name and store. `connection` returns the connection
    of a broker while the app runs."""
    shared: dict[tuple[int, int], SharedLimit] = {}
    for limit, sharing in _counting_together(declared, warn):
        if isinstance(limit, NamedLimit):
            named = SharedLimit(limit.name, partial(connection, sharing[0].broker_name), MemoryRates())
            shared.update({(id(d.handler), id(limit)): named for d in sharing})
            continue
        spans_subscriptions = sharing[0].template is not None and limit.shared is not False
        if len(sharing) == 1 and not spans_subscriptions:
            continue
        own = [d.broker_name for d in sharing]
        durable = [name for name in own if name not in brokers or not brokers[name].process_local]
        names = () if limit.each_process else (limit.store, app_store, *(durable or own))
        able = [name for name in filter(None, names) if name in brokers and brokers[name].offers(RateStore)]
        store = min(able, key=lambda name: brokers[name].process_local, default=None)
        if store is None and not limit.each_process:
            who = " and ".join(f"the subscriptions of {d.where}" if d.template else d.where for d in sharing)
            warn(f"{who} share limit={limit!r} only within each process, because no database keeps it{SET_STORE}")
        to_store = None if store is None else partial(connection, store)
        place = list(_given(sharing[0])).index(id(limit))
        one = SharedLimit(f"{app_name} {sharing[0].where} {place}", to_store, MemoryRates())
        shared.update({(id(d.handler), id(limit)): one for d in sharing})
    return shared


def _given(d: Declaration) -> dict[int, Limit]:
    given = d.limit if isinstance(d.limit, Sequence) else [d.limit]
    return {id(one): one for one in given if isinstance(one, Limit)}


def _counting_together(
    declared: Sequence[Declaration], warn: Callable[[str], None]
) -> Iterator[tuple[Limit, list[Declaration]]]:
    """Yield each limit with the subscribers that count as one under it; see `Limit.shared`."""
    users: dict[int, tuple[Limit, list[list[Declaration]]]] = {}
    for d in sorted(declared, key=lambda d: d.where):
        for limit in _given(d).values():
            groups = users.setdefault(id(limit), (limit, []))[1]
            for group in groups:
                if limit.shared or (limit.shared is None and group[0].handler == d.handler):
                    group.append(d)
                    break
            else:
                groups.append([d])
    for limit, groups in users.values():
        if limit.shared is None and len(groups) > 1:
            warn(
                f"{groups[0][0].where} and {groups[1][0].where} have the same object limit={limit!r}, but each "
                "function counts by itself: add shared=True to count them together, or shared=False to keep them apart"
            )
        for group in groups:
            yield limit, group


class LimitUse:
    """The limits of one subscriber. Those that its source cannot keep are kept in the app's `store`."""

    def __init__(
        self, d: Declaration, capabilities: Capabilities, brokers: Mapping[str, Broker], store: str | None
    ) -> None:
        self._where = d.where
        self._limits = limits_of(d.limit)
        self._brokers = brokers
        broker = brokers[d.broker]
        kinds = capabilities.limits
        own = broker.offers(RateStore)
        if store is not None and broker.process_local and not brokers[store].process_local:
            # Other processes have other memory.
            own = False
            kinds = frozenset()
        self._lacking = {limit.kind for limit in self._limits if limit.kind is not None and limit.kind not in kinds}
        self._named = [limit for limit in self._limits if limit.store is not None]
        self._keeper = self._named[0].store if self._named else d.broker if own else store
        self._reserves = own and "group" in kinds and broker.offers(PermitStore)
        self._handler = id(d.handler)
        self._broker = d.broker
        self._store = store

    def limiter(
        self, connection: Callable[[str], Connection], of_app: Mapping[tuple[int, int], SharedLimit]
    ) -> Limiter | None:
        """Return the limiter, if there are limits. `connection` returns that of a broker while the app runs."""
        shared = {limit: one for (handler, limit), one in of_app.items() if handler == self._handler}
        shared = {id(limit): shared[id(limit)] for limit in self._limits if id(limit) in shared}
        own = any(one.is_shared_rate or one.kind in self._lacking for one in self._limits if id(one) not in shared)
        keeper = self._keeper or self._broker
        if self._reserves and keeper in self._brokers and self._brokers[keeper].process_local:
            keeper = self._broker  # other processes have other memory
        store = partial(connection, keeper) if own else None
        broker = partial(connection, self._broker) if self._reserves else None
        reservations = Reservations(self._where, store, shared, broker)
        return limiter_of(self._limits, reservations, self._lacking) if self._limits else None

    def useful_workers(self, workers: int) -> int:
        """Return how many of the workers can run at once. Further ones would keep messages from free processes."""
        counts = [one.count for one in self._limits if one.each_process and one.per is None and one.by is None]
        return min([workers, *counts])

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
