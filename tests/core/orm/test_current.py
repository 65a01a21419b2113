"""Finding the transaction of the caller, and noticing effects that leave it."""

import contextvars
from types import SimpleNamespace as Fake
from unittest.mock import Mock

import pytest
from psycopg.pq import TransactionStatus
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from streamfw import current_connection, current_transaction
from streamfw.errors import BrokerRefused, NotRunning
from streamfw.orm.base import watch_orms
from streamfw.orm.current import HandlerTransaction
from streamfw.orm.escapes import check_effect
from streamfw.unit_of_work import CURRENT_STEPS, CURRENT_UNIT
from tests.features.transactions.sites import Base, Sale

EITHER = "session or using=connection"


def in_handler(unit, function, *arguments, committed=None):
    context = contextvars.Context()
    context.run(CURRENT_UNIT.set, unit)
    context.run(CURRENT_STEPS.set, Fake(committed=committed))
    return context.run(function, *arguments)


@pytest.mark.parametrize("is_open", [False, True])
def test_an_open_connection_goes_before_the_handler(is_open):
    unit = Fake(connection=object(), loan=None)
    of_handler = HandlerTransaction(unit, unit.connection)
    for connection in [
        Fake(in_atomic_block=is_open),
        Fake(in_transaction=is_open, session_factory=None),
        Mock(["in_transaction"], in_transaction=is_open),  # sqlite3's connections are callable
        Fake(is_in_transaction=lambda: is_open),
        Fake(pgconn=None, info=Fake(transaction_status=TransactionStatus["INTRANS" if is_open else "IDLE"])),
        Fake(server_status=2 + is_open),
    ]:
        assert in_handler(unit, current_transaction, connection) == (connection if is_open else of_handler)
    assert in_handler(unit, current_transaction, unit.connection) == of_handler
    scoped = scoped_session(sessionmaker())
    if is_open:
        scoped.begin()
    assert in_handler(unit, current_transaction, scoped) == (scoped() if is_open else of_handler)


@pytest.mark.parametrize("target", [None, "db", "twin", "other", "plain", "unknown"])
def test_the_handlers_own_app_needs_a_connection_only_for_a_second_name(target):
    def connection_of(name):
        if name == "other":
            raise NotRunning("not connected")
        return name

    def broker(host, is_database=True):
        return Fake(address=lambda: f"postgres://{host}/shop", offers=lambda _: is_database)

    brokers = {"other": broker("b"), "twin": broker("a"), "plain": broker("a", False), "db": broker("a")}
    transaction = HandlerTransaction(Fake(belongs_to="db".__eq__), "session")
    assert transaction.for_app(brokers, connection_of, target) == ("session" if target == "twin" else None)


@pytest.mark.parametrize(
    ("facts", "committed", "said"),
    [
        *[({name: None}, None, "not in a database") for name in ("watch", "connection", "_is_of_database")],
        *[({}, committed, "has ended") for committed in (False, True)],
    ],
)
def test_there_is_no_current_connection(facts, committed, said):
    with pytest.raises(BrokerRefused, match=said):
        in_handler(Mock(**facts), current_connection, committed=committed)


@pytest.mark.parametrize(
    ("steps", "using"),
    [
        ("begin publish add", None),
        ("add publish", "session"),
        ("add commit read publish write", None),
        ("add rollback publish", None),
        ("read_elsewhere add publish", "session"),
        ("add other_sessions publish", "session"),
        ("read delete publish", "session"),
        ("begin publish write", None),
        ("begin publish read", None),
        ("begin publish commit add", None),
        ("read change publish", "session"),
        ("write commit publish", None),
        ("write nest publish", EITHER),
        ("read_elsewhere write publish", EITHER),
        ("begin connect execute publish", EITHER),
        ("connect publish execute", None),
        ("connect execute end publish", None),
        ("connect execute end execute publish", EITHER),
        ("connect execute_many publish", EITHER),
        ("connect autocommit execute publish", None),
    ],
)
def test_a_publish_escapes_if_its_transaction_has_written(steps, using, caplog, monkeypatch):
    monkeypatch.setattr("streamfw.orm.escapes._warned", set())
    watch_orms()
    engine = create_engine("sqlite://")
    Base.metadata.create_all(engine)
    session = Session(engine)
    session.add(Sale(id=1))
    session.commit()
    results = {}
    actions = {
        "publish": lambda: check_effect("a publish", frozenset(), bool),
        "begin": session.begin,
        "commit": session.commit,
        "rollback": session.rollback,
        "delete": lambda: session.delete(results["read"]),
        "other_sessions": lambda: [Session().begin().commit() for _ in range(100)],
        "nest": lambda: session.begin_nested().commit(),
        "add": lambda: session.add(Sale(id=2)),
        "read": lambda: session.get(Sale, 1),
        "read_elsewhere": lambda: contextvars.copy_context().run(session.get, Sale, 1),
        "change": lambda: setattr(results["read"], "id", 2),
        "write": lambda: session.execute(text("delete from sale")),
        "connect": engine.connect,
        "autocommit": lambda: results["connect"].execution_options(isolation_level="AUTOCOMMIT"),
        "execute": lambda: results["connect"].execute(text("delete from sale")),
        "execute_many": lambda: results["connect"].exec_driver_sql("insert into sale values (?)", [(2,), (3,)]),
        "end": lambda: results["connect"].commit(),
    }
    context = contextvars.Context()
    for step in steps.split():
        results[step] = context.run(actions[step])
    results.get("connect", session).close()
    session.close()
    engine.dispose()
    assert [f"using={using}," in said for said in caplog.messages] == ([True] if using else [])


@pytest.mark.parametrize(("configured", "is_open"), [(True, True), (True, False), (False, True), (None, True)])
def test_without_a_handler_the_atomic_block_of_django_counts(configured, is_open, monkeypatch):
    default = Fake(in_atomic_block=is_open)
    modules = {
        "django.db": Fake(connections={"default": default}),
        "django.conf": Fake(settings=Fake(configured=configured)),
    }
    monkeypatch.setattr("streamfw.orm.current.sys", Fake(modules={} if configured is None else modules))
    assert current_transaction() is (default if configured and is_open else None)
