"""Carries out a `TransactionPlan`: finds its ORM, checks the handler against it, and wraps the handler's call."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from importlib.util import find_spec
from typing import Any

from streamfw.broker import Broker, Connection, Delivery, Source
from streamfw.brokerkit.option_errors import near
from streamfw.brokerkit.store.callers import warn_of_callers
from streamfw.component import Component, UsingSubscriber
from streamfw.contracts.store.marks import MarkStore
from streamfw.contracts.store.simulated import SimulatedDatabase, has_test_transaction
from streamfw.contracts.store.sql import SqlStore
from streamfw.contracts.store.transactions import Transactions, UnitOfWork
from streamfw.engine.assembly.compiled import Compiled
from streamfw.engine.assembly.parameters.unit_types import needs_transaction, session_base, sessions_of
from streamfw.engine.assembly.transaction_plan import TransactionPlan
from streamfw.engine.runtime.calling.transaction import InTransaction
from streamfw.engine.runtime.state.plan import Sharing
from streamfw.errors import NeedsTestApp
from streamfw.inbox.inbox import transactional_inboxes
from streamfw.inbox.publishes import once_per_publish
from streamfw.orm.base import SESSION, Orm, beside_memory
from streamfw.outcome import ACK, SETTLED
from streamfw.util.functions import place_of
from streamfw.vocabulary.declaration import Declaration
from streamfw.vocabulary.middleware import Call

_IF_NOT_INSTALLED = {
    "psycopg": "a Session needs psycopg 3: pip install 'psycopg[binary]'",
    "pymysql": "a Session on MySQL needs PyMySQL: pip install pymysql",
    "aiosqlite": "an AsyncSession on SQLite needs aiosqlite: pip install aiosqlite",
}
_IN_TESTS = "TestApp(app, transaction=a function that gives an async context manager), or use Postgres (live=True)"


class TransactionUse:
    """The transactions of one app. `orms`: its own, and those that were made for handlers without one."""

    def __init__(
        self, brokers: Mapping[str, Broker], components: Sequence[Component], connection: Callable[[str], Connection]
    ) -> None:
        self._brokers = brokers
        self._connection = connection
        self._given = [one for one in components if isinstance(one, Orm)]
        self.orms = list(self._given)
        if any(broker.offers(SqlStore) for broker in brokers.values()):
            warn_of_callers()

    def orm_of(self, d: Declaration, name: str) -> Orm | None:
        """Return the ORM on whose connection a transaction of `d` in the database `name` runs."""
        store = self._brokers.get(name)
        kind = next(iter(sessions_of(d)), None)
        if store is not None and kind is None and (joining := self._joining_orm(d, name)) is not None:
            return joining
        if store is None or (has_test_transaction(store) if kind else place_of(d.handler, d.run_in) != "thread"):
            return None
        for orm in sorted(self.orms, key=lambda orm: (orm not in self._given, orm.store is None)):
            fits = orm in self._given or kind is None or issubclass(orm.session or object, kind)
            if fits and orm.store in (None, name) and session_base(orm.session) == session_base(kind):
                return orm
        if kind is None and Orm.implicit is not None:
            self.orms.append(Orm.implicit())
        elif kind is not None and store.offers(SqlStore):
            from streamfw.orm.sqlalchemy import BrokerSessions

            self.orms.append(BrokerSessions(kind, name, SqlStore.of(store.new_connection())))
        else:
            return None
        return self.orms[-1]

    def _joining_orm(self, d: Declaration, name: str) -> Orm | None:
        """Return the ``Sessions(join=True)`` for a handler without a session, whose transaction is in `name`."""
        store = self._brokers[name]
        orms = [orm for orm in self._given if orm._joins and orm.store in (None, name)]
        if not orms or not _is_database(store) or has_test_transaction(store):
            return None
        bases = ["AsyncSession", "Session"]  # async code may use blocking sessions in threads
        if place_of(d.handler, d.run_in) != "loop":
            bases = ["Session"]
        elif needs_transaction(d):
            bases = ["AsyncSession"]
        orms.sort(key=lambda orm: orm.store is None)
        return next((orm for base in bases for orm in orms if session_base(orm.session) == base), None)

    def store_mistakes(self, d: Declaration, plan: TransactionPlan) -> Iterator[str]:
        """Yield why the store cannot run this handler in a transaction."""
        if (name := plan.database) is None:
            return
        store = self._brokers.get(name)
        orm = plan.orm
        sessions = sessions_of(d)
        uses_orm = bool(orm or sessions)
        if store is None:
            yield f"transactional={name!r}: there is no such broker{near(name, self._brokers)}"
        elif not plan.settles and not store.offers(Transactions):
            yield f"transactional={name!r}: that broker has no transactions for others; a database has"
        elif (d.commit or uses_orm) and not _is_database(store):
            what = "commit=" if d.commit else "an ORM"
            yield f"{what} needs a transaction in Postgres, MySQL or SQLite: set `store`, or transactional='db'"
        elif place_of(d.handler, d.run_in) == "thread" and not uses_orm:
            yield (
                "transactional=True needs an `async def` handler, or an ORM: one that runs in a thread takes a Session "
                "of SQLAlchemy, or uses Django with 'streamfw.integrations.django' in INSTALLED_APPS. For "
                "sessions of its own, pass Sessions(sessionmaker(engine), join=True)"
            )
        elif sessions and orm is None and not has_test_transaction(store):
            yield NeedsTestApp(
                f"memory has no database for its session: pass App(components=[Sessions(maker)]), {_IN_TESTS}"
            )
        elif orm is not None and orm.driver in _IF_NOT_INSTALLED and find_spec(orm.driver) is None:
            yield _IF_NOT_INSTALLED[orm.driver]

    def parameter_mistakes(self, d: Declaration, plan: TransactionPlan, compiled: Compiled) -> Iterator[str]:
        """Yield the parameters that the transaction cannot fill."""
        if plan.database is None or (store := self._brokers.get(plan.database)) is None:
            return
        orm = self.orm_of(d, plan.database)  # `d` may be one case of a switch
        lacks_connection = isinstance(store, SimulatedDatabase) and not store.has_test_transaction()
        takes_connection = compiled.uses_unit and not all(map(session_base, compiled.units.values()))
        if lacks_connection and takes_connection and not plan.settles:
            how = f"transactional={plan.database!r}"
            yield NeedsTestApp(f"{how}: memory has no connection for its handler; say what it gets, {_IN_TESTS}")
        for name, kind in compiled.units.items():
            if kind is not None and not _takes_anything(kind):
                yield from _type_mistakes(name, kind, store, orm)
        if orm is not None:
            compiled.components.append(orm)
            compiled.names["_session"] = lambda message: SESSION

    def around(
        self, d: Declaration, plan: TransactionPlan, using: UsingSubscriber, call: Call, source: Callable[[], Source]
    ) -> tuple[Call, Sharing | None]:
        """Return `call` in its transaction, if it has one, and the way to share one."""
        if (name := plan.database) is None:
            return call, None
        orm = plan.orm
        is_simulated = isinstance(self._brokers[name], SimulatedDatabase)

        def begin(deliveries: Sequence[Delivery]) -> AbstractAsyncContextManager[UnitOfWork]:
            if plan.settles:
                return source().transaction(deliveries)
            unit = Transactions.of(self._connection(name)).transaction()
            return beside_memory(orm, unit) if is_simulated and orm else unit

        marks = None
        if plan.deduplication == "inbox":
            marks = transactional_inboxes(using)[0].early_marks(using)
        elif plan.deduplication == "stamps":
            call = once_per_publish(call, using, lambda: MarkStore.of(self._connection(name)).marks())
        if orm is not None and orm._joins:
            call = orm._joining(call)
        after = SETTLED if plan.settles else ACK
        inside = partial(InTransaction, begin=begin, after=after, marks=marks, lender=orm, where=d.where)
        sharing = Sharing(d.commit.within, lambda each: inside(each, shared=True).call) if d.commit else None
        return inside(call, chains=plan.commits == "chained").call, sharing


def _is_database(store: Broker) -> bool:
    return store.offers(SqlStore) or isinstance(store, SimulatedDatabase)


def _takes_anything(kind: type) -> bool:
    return kind in (object, Any) or getattr(kind, "_is_protocol", False)


def _type_mistakes(name: str, kind: type, store: Broker, orm: Orm | None) -> Iterator[str]:
    """Yield why the transaction of `store` cannot be passed to a parameter of this type."""
    in_log = store.capabilities.settlement == "positional" and not store.offers(Transactions)
    if session_base(kind):
        if orm is not None and not issubclass(orm.session or object, kind):
            yield f"parameter {name!r} takes {kind.__name__}: give the sessionmaker class_={kind.__name__}"
    elif store.offers(SqlStore) and not SqlStore.of(store.new_connection()).supplies(kind):
        yield (
            f"parameter {name!r}: the transaction cannot be passed as {kind.__module__}.{kind.__name__}: take "
            "the broker's Transaction, or an AsyncSession of SQLAlchemy"
        )
    elif in_log and kind.__module__.startswith(("asyncpg", "psycopg", "sqlalchemy")):
        yield f"parameter {name!r} needs a transaction in Postgres: set `store`, or transactional='db'"
    elif store.offers(SqlStore) and orm is not None and orm.driver == "psycopg":
        yield f"parameter {name!r}: the engine of its session uses psycopg: use `await session.connection()`"
