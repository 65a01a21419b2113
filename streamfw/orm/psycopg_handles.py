"""The connection of psycopg that a transactional handler gets as a parameter.

A *handle* is a second Python object for an open connection, and serves one call of a handler. So what the handler sets,
such as ``row_factory`` or an adapter, does not reach the next message, and neither does a task that keeps the handle.

The transaction is already open, so ``with connection.transaction():`` is a savepoint. ``commit()``, ``rollback()`` and
``close()`` follow the rule of `uncommitted_work`. None of them reaches the server, so middleware can still roll back to
its savepoint and call the handler again.

psycopg waits for every reply in the connection's method ``wait``, so the `StatementWatch` sees each statement there.
"""

import asyncio
import sys
from collections.abc import AsyncGenerator, Callable, Generator
from contextlib import asynccontextmanager, contextmanager
from string.templatelib import Template
from typing import Any, Final, Self

import psycopg
from psycopg.abc import AdaptContext, Params, PQGen, Query
from psycopg.pq import TransactionStatus

from streamfw.contracts.store.watch import StatementWatch, outlived_handler_error
from streamfw.errors import BrokerRefused
from streamfw.private.psycopg import Driver, SentStatement, separate_settings, statement_of, text_of
from streamfw.unit_of_work import refuse_effect
from streamfw.unit_of_work.connection_locks import refuse_connection_lock

from .statement_effects import POSTGRES_WRITING_FUNCTIONS, Effect, parse_statement
from .uncommitted_work import AT_CLOSE, AT_ROLLBACK, UncommittedWork

_PARTLY_UNDONE: Final = (
    "nothing of the message is stored, because the handler's connection cannot be partly undone. It was rolled back "
    "after an error, a write or a publish, or it was closed after a write or a publish with using=conn. To keep the "
    "work, call commit() first. To undo a part, write `try: with conn.transaction(): ..`, and no rollback() after "
    "`except`"
)
_STATEMENT_FAILED: Final = (
    "nothing of the message is stored, because a statement has failed and the handler went on. Put what may fail "
    "inside `with conn.transaction():`. Leaving stream() or copy() early cancels its statement: read to the end, or "
    'use a named cursor, as in conn.cursor("rows")'
)
_OCCUPIED: Final = (
    "a publish needs the handler's connection of psycopg, which is busy with stream(), copy() or pipeline(). Read to "
    'the end and publish after that block, or read from a named cursor, as in conn.cursor("rows")'
)
# Another thread has the connection's lock for a moment before and after each wait. It is given that many seconds.
_LOCK_PATIENCE: Final = 0.05


async def refuse_if_occupied(driver: Driver, watch: StatementWatch) -> None:
    """Fail the attempt if a block of the handler keeps the connection, because a publish would wait for it for ever."""

    def is_occupied() -> bool:
        is_active = driver.pgconn.transaction_status == TransactionStatus.ACTIVE
        is_taken = driver.lock.locked() or is_active or bool(driver.pgconn.pipeline_status)
        return is_taken and watch.current_wait() is None

    if not driver.closed and is_occupied():
        await asyncio.sleep(_LOCK_PATIENCE)
        if not driver.closed and is_occupied():
            refuse_effect(_OCCUPIED)


def _has_changed_nothing(sent: SentStatement) -> bool:
    """Return whether a single update or delete has matched no row. In a pipeline, that is not known yet."""
    is_single = ";" not in sent.sql and len(sent.values) == 1
    has_no_rows = sent.cursor.statusmessage in ("UPDATE 0", "DELETE 0")
    return is_single and has_no_rows and parse_statement(sent.sql, "postgresql").verb in ("update", "delete")


class Handle:
    """What the blocking and the async handle share. It takes over the attributes of `driver`, without connecting."""

    def __init__(self, driver: Driver, watch: StatementWatch) -> None:
        vars(self).update(vars(driver))
        vars(self).pop("wait", None)  # the wrapper of `StatementWatch.follow_driver` would hide the method
        assert isinstance(self, psycopg.Connection | psycopg.AsyncConnection)
        self._restore_settings = separate_settings(self, driver)
        self._driver: Any = driver
        self._watch = watch
        self.begin_call()
        self._is_rolled_back: Callable[[], bool] = bool  # True from then on, until middleware undoes the call
        self._is_revoked = False

    def __del__(self, _warn: object = None, /) -> None:
        """Do not warn that the connection is still open."""

    def begin_call(self) -> None:
        """Start to follow a call of the handler. In a test app, one handle serves all calls of a transaction."""
        self.uncommitted = UncommittedWork(self._watch)
        self._known_steps = len(self._watch.steps)

    def revoke(self) -> None:
        """Refuse all further statements, and undo the handler's settings, because the handler has ended."""
        self._is_revoked = True
        self._restore_settings()
        self.uncommitted.end()

    def refuse_if_rolled_back(self) -> None:
        """Raise `BrokerRefused` if a rollback or a close has failed the attempt."""
        if self._is_rolled_back():
            raise BrokerRefused(_PARTLY_UNDONE)

    async def before_publish(self) -> None:
        """Record a publish in a test app, or refuse it where a worker would."""
        await refuse_if_occupied(self._driver, self._watch)
        self.uncommitted.record_other_work()

    def refuse_success(self) -> None:
        """Raise `BrokerRefused` if the work of a handler that has succeeded cannot be stored."""
        self.refuse_if_rolled_back()
        if self._driver.pgconn.transaction_status == TransactionStatus.INERROR:
            raise BrokerRefused(_STATEMENT_FAILED) from self._watch.error

    def _refuse_if_revoked(self) -> None:
        if self._is_revoked:
            raise outlived_handler_error()

    def _record_steps(self) -> None:
        if len(self._watch.steps) != self._known_steps:
            self._known_steps = len(self._watch.steps)
            self.uncommitted.record_other_work()

    @contextmanager
    def _watched(self, steps: object) -> Generator[None]:
        """Wrap one wait for the server."""
        self._refuse_if_revoked()
        self._record_steps()
        sent = statement_of(steps)
        if sent is not None:
            self.refuse_if_rolled_back()
            refuse_connection_lock(sent.sql, "postgresql")
        try:
            with self._watch.statement() if sent is None else self._watch.statement(sent.sql, sent.values):
                yield
        except BaseException:
            self.uncommitted.record_other_work()
            raise
        if sent is not None and not _has_changed_nothing(sent):
            self.uncommitted.record_statement(parse_statement(sent.sql, "postgresql"))

    def _note_commit(self) -> None:
        self._refuse_if_revoked()
        self.refuse_if_rolled_back()
        self._watch.cleaned("commit")  # only reports that the handler has tried to commit
        self._record_steps()
        self.uncommitted.clear()

    def _discard(self, weakest: Effect) -> bytes | None:
        """Apply the rule to a rollback or a close. It raises nothing, as an error may be on its way.

        If the answer depends on whether a function writes, return the query that finds such functions.
        """
        if self._is_revoked or self._is_rolled_back():
            return None
        self._record_steps()
        standing = self.uncommitted.standing()
        self.uncommitted.clear()
        follows_error = weakest is AT_ROLLBACK and self.uncommitted.is_failure(sys.exception())
        if follows_error or any(statement.effect >= weakest for statement in standing):
            self._fail_attempt()
        elif names := {f"'{name}'" for statement in standing for name in statement.calls}:  # only word characters
            pgconn = self._driver.pgconn
            is_free = not self._driver.lock.locked() and not pgconn.pipeline_status
            if is_free and pgconn.transaction_status == TransactionStatus.INTRANS:
                return POSTGRES_WRITING_FUNCTIONS.format(", ".join(names)).encode(self._driver.info.encoding)
            self._fail_attempt()  # the server cannot be asked
        return None

    def _fail_attempt(self) -> None:
        self._is_rolled_back = self._watch.point()

    def _cleaned(self, query: Query, has_params: bool, cursor: AdaptContext) -> Query:
        """Return the query without the handler's own ``BEGIN`` or ``COMMIT``."""
        if has_params or isinstance(query, Template):
            return query
        text = text_of(query, cursor)
        cleaned_text = self._watch.cleaned(text, scripts=True)
        return query if cleaned_text is text else cleaned_text.encode(self._driver.info.encoding)

    @contextmanager
    def _savepoint(self, is_forced_back: Callable[[], bool]) -> Generator[None]:
        """Report a block of ``transaction()`` to the watch, so that its rollback also undoes publishes and steps."""
        name = f"psycopg_{self._watch.uses}"
        self._watch.note(f"savepoint {name}")
        is_kept = False
        try:
            yield
            is_kept = not is_forced_back()
        finally:
            self._record_steps()
            is_kept |= self._is_rolled_back()  # the block must not undo the failure of the attempt
            self._watch.note(f"release {name}" if is_kept else f"rollback to {name}; release {name}")


class _Cursor(psycopg.Cursor[Any]):
    def execute(self, query: Query, params: Params | None = None, **options: bool | None) -> Self:
        assert isinstance(self.connection, Handle)
        query = self.connection._cleaned(query, params is not None, self)
        return super().execute(query, params, **options)  # type: ignore[arg-type]


class _AsyncCursor(psycopg.AsyncCursor[Any]):
    async def execute(self, query: Query, params: Params | None = None, **options: bool | None) -> Self:
        assert isinstance(self.connection, Handle)
        query = self.connection._cleaned(query, params is not None, self)
        return await super().execute(query, params, **options)  # type: ignore[arg-type]


class BlockingHandle(Handle, psycopg.Connection[Any]):
    """The handle of a `def` handler."""

    def __init__(self, driver: psycopg.Connection[Any], watch: StatementWatch) -> None:
        super().__init__(driver, watch)
        self.cursor_factory = _Cursor

    def wait[T](self, gen: PQGen[T], *args: object, **kwargs: object) -> T:
        with self._watched(gen):
            result: T = self._driver.wait(gen, *args, **kwargs)
        return result

    def commit(self) -> None:
        self._note_commit()

    def rollback(self) -> None:
        self._end_work(AT_ROLLBACK)

    def close(self) -> None:
        self._end_work(AT_CLOSE)

    def _end_work(self, weakest: Effect) -> None:
        if (query := self._discard(weakest)) and self._driver.execute(query, prepare=False).rowcount:
            self._fail_attempt()

    @contextmanager
    def transaction(
        self, savepoint_name: str | None = None, force_rollback: bool = False
    ) -> Generator[psycopg.Transaction]:
        with (
            super().transaction(savepoint_name, force_rollback) as block,
            self._savepoint(lambda: block.force_rollback),
        ):
            yield block


class AsyncHandle(Handle, psycopg.AsyncConnection[Any]):
    """The handle of an `async def` handler."""

    def __init__(self, driver: psycopg.AsyncConnection[Any], watch: StatementWatch) -> None:
        super().__init__(driver, watch)
        self.cursor_factory = _AsyncCursor

    async def wait[T](self, gen: PQGen[T], *args: object, **kwargs: object) -> T:
        with self._watched(gen):
            result: T = await self._driver.wait(gen, *args, **kwargs)
        return result

    async def commit(self) -> None:
        self._note_commit()

    async def rollback(self) -> None:
        await self._end_work(AT_ROLLBACK)

    async def close(self) -> None:
        await self._end_work(AT_CLOSE)

    async def _end_work(self, weakest: Effect) -> None:
        if (query := self._discard(weakest)) and (await self._driver.execute(query, prepare=False)).rowcount:
            self._fail_attempt()

    @asynccontextmanager
    async def transaction(
        self, savepoint_name: str | None = None, force_rollback: bool = False
    ) -> AsyncGenerator[psycopg.AsyncTransaction]:
        async with super().transaction(savepoint_name, force_rollback) as block:
            with self._savepoint(lambda: block.force_rollback):
                yield block


def new_handle(driver: Driver, watch: StatementWatch) -> BlockingHandle | AsyncHandle:
    """Return a handle for a connection whose transaction is open."""
    return BlockingHandle(driver, watch) if isinstance(driver, psycopg.Connection) else AsyncHandle(driver, watch)
