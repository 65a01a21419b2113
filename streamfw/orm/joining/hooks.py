"""Patches SQLAlchemy so that sessions inside a handler join its transaction, for ``Sessions(join=True)``.

A *scope* (`JoinScope`) is one message or batch in its transaction. That transaction runs on the *host* connection.
Inside a scope, ``engine.connect()`` returns a *guest*, a further `Connection` object that shares the host's driver
connection. Outside of a scope, nothing changes.

The event listeners here tell the scope what each session adds, flushes and updates. A session may outlive a failed
attempt, and the scope needs these records to correct its objects after the rollback.
"""

from __future__ import annotations

from functools import cache, wraps

from sqlalchemy import Connection, Engine, PoolProxiedConnection, event
from sqlalchemy.orm import InstanceState, Mapper, Session, SessionTransaction

from streamfw.brokerkit.private.sqlalchemy import (
    connect_through_engine,
    has_connection,
)
from streamfw.orm.escapes import warn_in_handler

from .connections import GuestConnection, HostConnection
from .kept_sessions import warn_if_not_closed
from .scope import JoinScope, current_scope
from .stale import SessionUse
from .unflushed_changes import has_changes


@cache
def install_hooks() -> None:
    """Let ``connect()`` return a guest inside a scope.

    The class `Engine` itself is changed, because nothing lists the engines that ``execution_options()`` has derived
    from the host's.
    """
    connect = Engine.connect
    raw_connection = Engine.raw_connection

    @wraps(connect)
    def connect_or_join(engine: Engine) -> Connection:
        scope = _scope_of_engine(engine)
        return connect.__get__(engine)() if scope is None else GuestConnection(scope, engine)

    @wraps(raw_connection)
    def warn_and_connect(engine: Engine) -> PoolProxiedConnection:
        if _scope_of_engine(engine) is not None:
            warn_in_handler("a call of engine.raw_connection()", "use engine.connect()")
        return raw_connection(engine)

    setattr(Engine, "connect", connect_or_join)  # noqa: B010 - type checkers refuse the assignment
    setattr(Engine, "raw_connection", warn_and_connect)  # noqa: B010
    event.listen(Session, "after_transaction_create", _on_transaction_create)
    event.listen(Session, "before_attach", _on_attach, raw=True)
    event.listen(Session, "before_flush", _before_flush)
    event.listen(Session, "after_begin", _on_begin)
    event.listen(Session, "after_flush", _after_flush)
    event.listen(Mapper, "refresh", _on_refresh, raw=True)
    event.listen(Session, "before_commit", _before_commit)
    event.listen(Session, "before_commit", _delay_listeners_of_empty_commit)


def _scope_of_engine(engine: Engine) -> JoinScope | None:
    """Return the caller's scope, if its transaction runs on this engine or on one that is derived from the same."""
    scope = current_scope()
    if scope is None or scope.host.dialect is not engine.dialect:  # derived engines share their dialect
        return None
    return scope


def _scope_of_session(session: Session) -> JoinScope | None:
    """Return the caller's scope, or None if the session is the handler's parameter, which `SessionLoan` manages."""
    is_parameter = "get_bind" in vars(session)  # `SessionLoan.call` sets this on the instance
    return None if is_parameter else current_scope()


def _on_transaction_create(session: Session, transaction: SessionTransaction) -> None:
    """Record that the scope uses a session.

    A session begins its transaction with its first change, long before it takes a connection.
    """
    scope = _scope_of_session(session)
    if scope is None:
        return
    if transaction.parent is None:
        scope.record_use(session)
    if not isinstance(scope.host, HostConnection):
        # A test may have bound the maker to its connection. As a guest there, a session behaves as in production.
        connect_through_engine(transaction, scope.host)


def _on_attach(session: Session, state: InstanceState[object]) -> None:
    if (scope := _scope_of_session(session)) is not None:
        scope.record_use(session).record_attach(state)


def _before_flush(session: Session, *_: object) -> None:
    if (scope := _scope_of_session(session)) is not None:
        scope.record_use(session)


def _before_commit(session: Session) -> None:
    """Warn of a failed attempt's discarded changes also if no further message uses the session."""
    if current_scope() is None:
        warn_if_not_closed(session, "a commit outside a transactional handler")


def _on_begin(session: Session, _: SessionTransaction, connection: Connection) -> None:
    if isinstance(connection, GuestConnection):
        connection.record_session(session)


def _record_of_non_expiring_session(session: Session | None) -> SessionUse | None:
    """Return the scope's record of a joined session with ``expire_on_commit=False``, or None for any other session.

    Only the objects of such a session keep their values after a commit, so only their writes need recording.
    """
    scope = current_scope()
    if scope is None or session is None or session.expire_on_commit:
        return None
    if not any(isinstance(guest, GuestConnection) and guest.session is session for guest in list(scope.guests)):
        return None
    return scope.session_use(session)


def _after_flush(session: Session, _: object) -> None:
    if use := _record_of_non_expiring_session(session):
        use.record_flush(session)


def _on_refresh(state: InstanceState[object], query: object, names: set[str] | None) -> None:
    """Record the attributes that an ``update()`` statement has set on a loaded object."""
    if query is not None or names is None:  # the values come from the database
        return
    if use := _record_of_non_expiring_session(state.session):
        use.record_bulk_update(state, names)


def _delay_listeners_of_empty_commit(session: Session) -> None:
    """Delay the ``after_commit`` listeners of a commit without statements, if those of an earlier commit are delayed.

    Normally a guest delays the listeners until the real commit, but no guest sees such a commit. Its listeners would
    run at once, and find the events that the earlier commits have collected.
    """
    scope = current_scope()
    if scope is None or not scope.listeners.has_withheld(session) or scope.is_left_behind():
        return
    if not has_connection(session) and not has_changes(session) and not session.in_nested_transaction():
        scope.delay_commit_listeners(session)
