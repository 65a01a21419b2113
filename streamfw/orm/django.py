"""Django's ORM in the transaction of a message.

Django has one connection per thread, but a transaction passes through several threads. So it has a connection of its
own, which replaces that of a thread while the thread works for it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager
from contextvars import Context
from functools import cache, partial

from django.db import Error, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.signals import connection_created

from streamfw.brokerkit.private import PrivateParts
from streamfw.brokerkit.private.asgiref import LOCALS, move_locals_here
from streamfw.brokerkit.private.django import OUTSIDE_WRITES, TRANSACTIONS
from streamfw.brokerkit.store.host import HOST, in_handler_thread
from streamfw.component import ComponentUse
from streamfw.contracts.store.sql import Loan, Origin, in_thread
from streamfw.contracts.store.watch import StatementWatch, ended_within
from streamfw.orm.base import Orm, is_lost
from streamfw.outcome import Ack, as_outcome
from streamfw.unit_of_work import context_after_commit, current_unit

__all__ = ["AtomicLoan", "Database", "hooks_keep_context"]

log = logging.getLogger("streamfw")


class Database(Orm):
    """Runs transactional `def` handlers in ``atomic(using=alias)``. Only needed for another alias than the default.

    `store` names the broker in that database, if the app has transactions in several.
    """

    def __init__(self, alias: str = "default", store: str | None = None) -> None:
        super().__init__(store)
        self.name, self._alias = f"Django database {alias}", alias
        self._idle: list[BaseDatabaseWrapper] = []

    def check(self, use: ComponentUse) -> Iterable[str]:
        """See `Component.check`."""
        if self._alias not in connections:
            yield f"settings.DATABASES has no {self._alias!r}"
            return
        module = getattr(connections[self._alias], "Database", None)
        self.driver = module.__name__.partition(".")[0] if module else "no driver"
        LOCALS.warn()
        yield from super().check(use)

    def _private_parts(self) -> Iterable[PrivateParts]:
        return [TRANSACTIONS]

    async def _lend(self, origin: Origin | None) -> Loan:
        if not self._idle:
            self._idle.append(connections.create_connection(self._alias))
            self._idle[-1].inc_thread_sharing()
        self._idle[-1].queries_log.clear()  # as `reset_queries` does for the connections of threads
        return await AtomicLoan(self._idle.pop(), self._idle.append).opened()

    async def _lend_beside_memory(self) -> Loan:
        if (host := HOST.get()) is None:
            return await self._lend(None)
        from .django_in_tests import SavepointLoan

        loan = await host.run(partial(SavepointLoan, self._alias, host))
        return await loan.opened()

    async def close(self) -> None:
        """See `Component.close`."""
        while self._idle:
            await in_thread(self._idle.pop().close)


class AtomicLoan(Loan):
    """An ``atomic()`` on `connection`."""

    def __init__(self, connection: BaseDatabaseWrapper, give_back: Callable[[BaseDatabaseWrapper], None]) -> None:
        self._connection, self._give_back = connection, give_back
        self._atomic = transaction.atomic(using=connection.alias)
        self.watch, self._earlier_hooks = StatementWatch(), 0

    @contextmanager
    def _in_this_thread(self) -> Generator[None, None, None]:
        alias = self._connection.alias
        own, connections[alias] = connections[alias], self._connection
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
        with self._in_this_thread():
            self._atomic.__enter__()
        self.driver = self._connection.connection

    def handle(self) -> object:
        """See `Loan.handle`."""
        return self._connection

    def call(self, handler: Callable[..., object], args: Sequence[object], kwargs: Mapping[str, object]) -> object:
        """See `Loan.call`."""
        self._earlier_hooks = len(self._connection.run_on_commit)
        with (
            self._in_this_thread(),
            self._connection.execute_wrapper(self._watched),
            hooks_keep_context(self._connection),
        ):
            try:
                result = handler(*args, **kwargs)
            except Ack as raised:
                result = raised
        if self._connection.needs_rollback and isinstance(as_outcome(result), Ack | None):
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
        del self._connection.run_on_commit[self._earlier_hooks :]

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
        # One hook that fails must not skip the others, which may be those of other messages. Django logs its name,
        # which a `partial` lacks.
        connection.run_on_commit = [(ids, lambda hook=hook: hook(), True) for ids, hook, _ in connection.run_on_commit]
        try:
            if opened:
                with self._in_this_thread():
                    self._atomic.__exit__(None if commit else Exception, None, None)
        finally:
            if not opened or getattr(connection, "pool", None) or self.lost or is_lost(connection.connection):
                connection.close()


@contextmanager
def hooks_keep_context(connection: BaseDatabaseWrapper) -> Generator[None, None, None]:
    """Let each ``on_commit`` hook that is registered meanwhile run with the context variables of that moment. It runs
    in another thread, and after a shared commit also among the hooks of other messages."""
    if "on_commit" in vars(connection):  # nested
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


def _on_connect(connection: BaseDatabaseWrapper, **_: object) -> None:
    if _warn_if_outside not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, _warn_if_outside)  # `execute_wrapper` removes the last one


def _warn_if_outside(execute: Callable[..., object], sql: object, *rest: object) -> object:
    """Django runs the queries of async code in a thread of its own, whose connection is in no handler's transaction."""
    unit = current_unit()
    if unit is not None and unit.watch is not None and not isinstance(unit.loan, AtomicLoan):
        words = str(sql).split(maxsplit=3)[:3]
        if words and words[0].lower() in ("insert", "update", "delete"):
            _warn_once(" ".join(words))
    return execute(sql, *rest)


@cache
def _warn_once(statement: str) -> None:
    log.warning(
        "a transactional handler has written with Django's ORM outside of its transaction (%r), so a retry writes "
        "again: make it a `def` handler without a session",
        statement,
    )


if OUTSIDE_WRITES.warn():
    connection_created.connect(_on_connect)
