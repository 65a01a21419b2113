"""The loan of ``Sessions(join=True)``."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING

from sqlalchemy import Connection, Engine, event

from streamfw.contracts.store.sql import Undo
from streamfw.errors import BrokerRefused
from streamfw.message import Message, MessageBatch
from streamfw.orm.base import SESSION
from streamfw.orm.sqlalchemy_loan import Maker, SessionLoan, binds_in
from streamfw.outcome.asking import as_success, reason_to_undo
from streamfw.outcome.reading import MAY_SUCCEED
from streamfw.unit_of_work import current_unit
from streamfw.vocabulary.middleware import Call

from .connections import Guest, Host
from .listeners import LateListeners
from .named_locks import NamedLocks
from .scope import Scope, current_scope, let_take_turns
from .stale import correct_in_this_thread

if TYPE_CHECKING:  # it needs greenlet
    from sqlalchemy.ext.asyncio import AsyncConnection


_BLOCKING_DRIVER = (
    "the handler's transaction runs on the blocking engine of Sessions(join=True), so async code cannot use its "
    "connection: use a session in asyncio.to_thread(..), or give the handler a Transaction parameter"
)


def with_guests(call: Call, delay_listeners: bool | None, given: Message | MessageBatch) -> Awaitable[object]:
    """Make the call of a handler and its middleware in a new scope."""
    unit = current_unit()
    assert unit is not None
    loan = unit.loan
    assert isinstance(loan, JoiningLoan)
    if loan.listeners is None:  # a shared transaction has several scopes
        loan.listeners = LateListeners(delay_listeners)
        let_take_turns(unit)
    return Scope(unit, loan._connection, loan.listeners, loan.named_locks).run(call, given)


class JoiningLoan(SessionLoan):
    """A loan whose connection is the host of guests."""

    _connection_class = Host
    listeners: LateListeners | None = None

    def __init__(self, maker: Maker, blocking: bool) -> None:
        super().__init__(maker, blocking)
        self.named_locks = NamedLocks()

    async def end(self, commit: bool) -> None:
        """See `Loan.end`. A connection that may hold a lock is closed, because the pool would keep that lock."""
        self.lost |= self.named_locks.may_remain(commit)
        await super().end(commit)

    def open_within(self, connection: Connection) -> None:
        """See `SessionLoan.open_within`. The ledger must see each statement on the test's connection."""
        super().open_within(connection)
        event.listen(connection, "before_cursor_execute", self._count)
        self._stack.callback(event.remove, connection, "before_cursor_execute", self._count)

    def open_within_async(self, connection: AsyncConnection, give_back: Callable[[], None]) -> None:
        """Begin a savepoint on the connection of an async test."""
        self._stack.callback(give_back)
        assert connection.sync_connection is not None
        self.open_within(connection.sync_connection)
        self._bind = connection

    def _count(self, *_: object) -> None:
        self.watch.use()

    def _covers(self, using: object) -> bool:
        """See `Loan._covers`."""
        joining = (bind for bind in binds_in(using) if isinstance(bind, Guest | Engine))
        return any(bind.dialect is self._connection.dialect for bind in joining) or super()._covers(using)

    def _hand_out(self, connection: object) -> None:
        """See `Loan._hand_out`."""
        if connection is self.driver and (scope := current_scope()) is not None:
            if scope.blocking and scope.is_in_loop():
                raise BrokerRefused(_BLOCKING_DRIVER)
            scope.ledger.is_unwatched = True

    def _begin_call(self) -> Undo | None:
        """See `Loan._begin_call`."""
        scope = current_scope()
        return None if scope is None else scope.begin_call()

    def call(self, handler: Callable[..., object], args: Sequence[object], kwargs: Mapping[str, object]) -> object:
        """See `Loan.call`. Only a handler that takes a session gets one."""
        call = partial(handler, *args, **kwargs)
        for argument in (*args, *kwargs.values()):
            self._hand_out(argument)
            if argument is SESSION:
                call = partial(super().call, handler, args, kwargs)
        scope = current_scope()
        if scope is None or scope.is_in_loop():
            return call()
        return _in_thread(scope, call)


def _in_thread(scope: Scope, call: Callable[[], object]) -> object:
    """Call a `def` handler. Its thread, and so a scoped session, may serve another message before the scope ends."""
    correct_in_this_thread()
    since = scope.watch.uses
    failed = True
    try:
        try:
            result = call()
        except MAY_SUCCEED as raised:
            result = as_success(raised)
        failed = reason_to_undo(result) is not None
        return result
    finally:
        scope.leave_thread(failed, since)
