"""Runs Django's ``atomic()`` block, and its ``on_commit`` hooks, as the transaction of a message.

Django has one connection per thread, but the transaction of a message passes through several threads. So the
transaction has a connection of its own, which replaces a thread's connection while that thread runs a part of the
transaction.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import closing, contextmanager
from contextvars import Context
from functools import partial

from django.db import Error, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper

from streamfw.brokerkit.private.asgiref import move_locals_here
from streamfw.brokerkit.private.pools import wrap_check
from streamfw.brokerkit.store.host import in_handler_thread
from streamfw.brokerkit.store.orm_waits import as_round_trip, report_wait, with_orm_watch
from streamfw.contracts.store.sql import Loan, Undo
from streamfw.contracts.store.watch import StatementWatch, ended_within
from streamfw.orm.base import is_lost
from streamfw.outcome.asking import as_success, reason_to_undo
from streamfw.outcome.reading import MAY_SUCCEED
from streamfw.unit_of_work import context_after_commit


class AtomicLoan(Loan):
    """An ``atomic()`` block on `connection`. `give_back` receives the connection after the block has ended."""

    def __init__(self, connection: BaseDatabaseWrapper, give_back: Callable[[BaseDatabaseWrapper], None]) -> None:
        self._connection = connection
        self._give_back = give_back
        self._atomic = transaction.atomic(using=connection.alias)
        self.watch = StatementWatch()
        self._earlier_hooks: list[int] = []  # their number before each call

    @contextmanager
    def _in_this_thread(self) -> Generator[None, None, None]:
        alias = self._connection.alias
        own = connections[alias]
        connections[alias] = self._connection
        try:
            yield
        finally:
            connections[alias] = own

    async def opened(self) -> Loan:
        """Begin the transaction, and return this loan."""
        try:
            await in_handler_thread(self._open)
        except BaseException:
            await self.end(False)
            raise
        return self

    def _open(self) -> None:
        pool = getattr(self._connection, "pool", None)
        if self._connection.connection is not None:
            report_wait("round trip", self._connection.connection)  # on MySQL, it turns autocommit off
        elif pool is None:
            report_wait("connecting")
        elif self._connection.vendor == "postgresql":
            wrap_check(pool, as_round_trip)  # that of CONN_HEALTH_CHECKS
        with self._in_this_thread():
            self._atomic.__enter__()
        self.driver = self._connection.connection

    def handle(self) -> object:
        """See `Loan.handle`."""
        return self._connection

    def call(self, handler: Callable[..., object], args: Sequence[object], kwargs: Mapping[str, object]) -> object:
        """See `Loan.call`."""
        self._earlier_hooks.append(len(self._connection.run_on_commit))
        with (
            self._in_this_thread(),
            self._connection.execute_wrapper(self._watched),
            hooks_keep_context(self._connection),
        ):
            try:
                result = handler(*args, **kwargs)
            except MAY_SUCCEED as raised:
                result = as_success(raised)
        if self._connection.needs_rollback and reason_to_undo(result) is None:
            raise ended_within("transaction.atomic()")
        return result

    def _watched(self, execute: Callable[..., object], sql: object, *rest: object) -> object:
        if isinstance(sql, str):
            sql = self.watch.cleaned(sql, scripts=self._connection.vendor == "postgresql")
        with self.watch.statement(sql if isinstance(sql, str) else ""):
            return execute(sql, *rest)

    async def join(self, for_step: bool = False) -> None:
        """See `Loan.join`. Django begins its savepoints at once."""
        if self._connection.needs_rollback:
            raise ended_within("transaction.atomic()")

    async def forget_call(self) -> None:
        """See `Loan.forget_call`."""
        self._connection.needs_rollback = False
        del self._connection.run_on_commit[self._earlier_hooks.pop() :]

    async def savepoint(self, name: str) -> Undo:
        """See `Loan.savepoint`."""
        await in_handler_thread(partial(self._send, f"savepoint {name}"))
        return partial(in_handler_thread, partial(self._send, f"rollback to savepoint {name}"))

    def _send(self, sql: str) -> None:
        with closing(self._connection.connection.cursor()) as cursor:
            cursor.execute(sql)

    def own_error(self, error: Exception) -> Exception:
        """See `Loan.own_error`."""
        try:
            with self._connection.wrap_database_errors:
                raise error
        except (Error, type(error)) as raised:
            return raised

    async def end(self, commit: bool) -> None:
        """See `Loan.end`."""
        try:
            await in_handler_thread(partial(self._end, commit))
        finally:
            self._give_back(self._connection)

    def _end(self, commit: bool) -> None:
        connection = self._connection
        opened = connection.in_atomic_block
        # Every hook is made robust: a hook that fails must not skip the others, which may belong to other messages.
        # The lambda is needed because Django logs the name of a failed hook, and a `partial` has no name.
        connection.run_on_commit = [
            (ids, lambda hook=hook: self._call_hook(hook), True) for ids, hook, _ in connection.run_on_commit
        ]
        try:
            if opened:
                report_wait("round trip", connection.connection)  # the store has ended the transaction
                with self._in_this_thread():
                    self._atomic.__exit__(None if commit else Exception, None, None)
        finally:
            if not opened or getattr(connection, "pool", None) or self.lost or is_lost(connection.connection):
                connection.close()
            if self._is_stale and hasattr(getattr(connection, "pool", None), "drain"):  # from psycopg-pool 3.3 on
                connection.pool.drain()

    def _call_hook(self, hook: Callable[[], object]) -> None:
        """Only the statements of a hook are waits for the server. It runs with the context variables of its handler."""
        report = with_orm_watch(report_wait)

        def watched(execute: Callable[..., object], *statement: object) -> object:
            report("hook", self._connection.connection)
            try:
                return execute(*statement)
            finally:
                report(None)

        report(None)
        with self._connection.execute_wrapper(watched):
            hook()


@contextmanager
def hooks_keep_context(connection: BaseDatabaseWrapper) -> Generator[None, None, None]:
    """Let each ``on_commit`` hook that is registered in this block keep the context variables that were set at its
    registration. The hook would otherwise lose them, because it runs in another thread. If several messages share a
    commit, it also runs among the hooks of those messages."""
    if "on_commit" in vars(connection):  # an outer block has replaced the method already
        yield
        return
    register = connection.on_commit

    def on_commit(func: Callable[[], object], robust: bool = False) -> None:
        register(_in_this_context(func) if callable(func) else func, robust)

    vars(connection)["on_commit"] = on_commit
    try:
        yield
    finally:
        vars(connection).pop("on_commit", None)


def _in_this_context(hook: Callable[[], object]) -> Callable[[], None]:
    context = context_after_commit()

    def run_hook() -> None:
        context.run(_run_hook, hook, context)

    vars(run_hook)["__wrapped__"] = hook
    return run_hook


def _run_hook(hook: Callable[[], object], context: Context) -> None:
    move_locals_here(context)
    try:
        hook()
    except BaseException as error:
        if isinstance(error, Exception | SystemExit | KeyboardInterrupt):
            raise
        raise RuntimeError(f"the hook raised {error!r}") from error  # Django would skip the other hooks
