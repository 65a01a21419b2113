"""The hooks into SQLAlchemy that hand out guests, and that follow their sessions."""

from __future__ import annotations

from functools import cache, wraps

from sqlalchemy import Connection, Engine, PoolProxiedConnection, event
from sqlalchemy.orm import InstanceState, Mapper, Session, SessionTransaction

from streamfw.brokerkit.private.sqlalchemy import (
    connect_through_engine,
    has_connection,
)
from streamfw.orm.escapes import warn_in_handler

from .connections import Guest, Host
from .scope import Scope, current_scope
from .stale import SessionUse
from .unflushed import has_changes


@cache
def admit_guests() -> None:
    """Let ``connect()`` return a guest inside a scope. The class is changed, because nothing lists the engines that
    ``execution_options()`` has derived from the host's."""
    connect = Engine.connect
    raw_connection = Engine.raw_connection

    @wraps(connect)
    def connect_or_join(engine: Engine) -> Connection:
        scope = _scope_of(engine)
        return connect.__get__(engine)() if scope is None else Guest(scope, engine)

    @wraps(raw_connection)
    def warn_and_connect(engine: Engine) -> PoolProxiedConnection:
        if _scope_of(engine) is not None:
            warn_in_handler("a call of engine.raw_connection()", "use engine.connect()")
        return raw_connection(engine)

    setattr(Engine, "connect", connect_or_join)  # noqa: B010 - type checkers refuse the assignment
    setattr(Engine, "raw_connection", warn_and_connect)  # noqa: B010
    event.listen(Session, "after_transaction_create", _note_transaction)
    event.listen(Session, "before_attach", _note_attach, raw=True)
    event.listen(Session, "before_flush", _note_coming_flush)
    event.listen(Session, "after_begin", _note_session)
    event.listen(Session, "after_flush", _note_flush)
    event.listen(Mapper, "refresh", _note_bulk_update, raw=True)
    event.listen(Session, "before_commit", _delay_listeners_of_empty_commit)


def _scope_of(engine: Engine) -> Scope | None:
    scope = current_scope()
    if scope is None or scope.host.dialect is not engine.dialect:  # derived engines share their dialect
        return None
    return scope


def _scope_of_session(session: Session) -> Scope | None:
    """Return the caller's scope, unless the session is the handler's parameter. Its loan ends that one."""
    is_parameter = "get_bind" in vars(session)  # see `SessionLoan.call`
    return None if is_parameter else current_scope()


def _note_transaction(session: Session, transaction: SessionTransaction) -> None:
    """A session begins its transaction with its first change, long before it takes a connection."""
    scope = _scope_of_session(session)
    if scope is None:
        return
    if transaction.parent is None:
        scope.note_use(session)
    if not isinstance(scope.host, Host):
        # A test may have bound the maker to its connection. As a guest there, a session behaves as in production.
        connect_through_engine(transaction, scope.host)


def _note_attach(session: Session, state: InstanceState[object]) -> None:
    if (scope := _scope_of_session(session)) is not None:
        scope.note_use(session).note_attach(state)


def _note_coming_flush(session: Session, *_: object) -> None:
    if (scope := _scope_of_session(session)) is not None:
        scope.note_use(session)


def _note_session(session: Session, _: SessionTransaction, connection: Connection) -> None:
    if isinstance(connection, Guest):
        connection.note_session(session)


def _use_without_expiry(session: Session | None) -> SessionUse | None:
    """Return the record of a joined session whose objects keep their values after a commit."""
    scope = current_scope()
    if scope is None or session is None or session.expire_on_commit:
        return None
    if not any(isinstance(guest, Guest) and guest.session is session for guest in list(scope.guests)):
        return None
    return scope.use_of(session)


def _note_flush(session: Session, _: object) -> None:
    if use := _use_without_expiry(session):
        use.note_flush(session)


def _note_bulk_update(state: InstanceState[object], query: object, names: set[str] | None) -> None:
    if query is not None or names is None:  # the values come from the database
        return
    if use := _use_without_expiry(state.session):
        use.note_bulk_update(state, names)


def _delay_listeners_of_empty_commit(session: Session) -> None:
    """No guest sees a commit without statements. Its listeners would find the events of the earlier commits."""
    scope = current_scope()
    if scope is None or not scope.listeners.are_waiting(session) or scope.is_left_behind():
        return
    if not has_connection(session) and not has_changes(session) and not session.in_nested_transaction():
        scope.tell_listeners_later(session)
