"""The connection of psycopg that a transactional handler gets as a parameter.

A *handle* is a second Python object for an open connection, and serves one call of a handler. So an attribute that the
handler sets, such as ``row_factory``, does not reach the next message, and neither does a task that keeps the handle.

The transaction is already open, so ``with connection.transaction():`` is a savepoint. ``commit()`` does nothing.
``rollback()`` and ``close()`` roll the whole transaction back, which fails the attempt, unless nothing has happened
since the last ``commit()``.

psycopg waits for every reply in the connection's method ``wait``, so the `StatementWatch` sees each statement there.
It gets the text only from ``execute`` of the connection's own cursors.
"""

from collections.abc import AsyncGenerator, Callable, Generator
from contextlib import asynccontextmanager, contextmanager
from string.templatelib import Template
from typing import Any, Self

import psycopg
from psycopg.abc import Params, PQGen, Query
from psycopg.sql import Composable

from streamfw.contracts.store.watch import StatementWatch, outlived_handler_error
from streamfw.unit_of_work.connection_locks import refuse_connection_lock

type Driver = psycopg.Connection[Any] | psycopg.AsyncConnection[Any]


class Handle:
    """What the blocking and the async handle share. It takes over the attributes of `driver`, without connecting."""

    def __init__(self, driver: Driver, watch: StatementWatch) -> None:
        vars(self).update(vars(driver))
        vars(self).pop("wait", None)  # the wrapper of `StatementWatch.follow_driver` would hide the method
        self._driver: Any = driver
        self._watch = watch
        self._uses_at_commit = watch.uses
        self._is_revoked = False

    def __del__(self, _warn: object = None, /) -> None:
        """Do not warn that the connection is still open."""

    def revoke(self) -> None:
        """Refuse all further statements, because the handler has ended."""
        self._is_revoked = True

    def _refuse_if_revoked(self) -> None:
        if self._is_revoked:
            raise outlived_handler_error()

    def _note_commit(self) -> None:
        self._refuse_if_revoked()
        self._watch.cleaned("commit")  # only reports that the handler has tried to commit
        self._uses_at_commit = self._watch.uses

    def _has_work_to_undo(self) -> bool:
        return not self._is_revoked and self._watch.uses != self._uses_at_commit and self._watch.is_open()

    @contextmanager
    def _checked(self, query: Query, has_params: bool) -> Generator[Query]:
        """Yield the query without the handler's own ``BEGIN`` or ``COMMIT``, unless it is refused."""
        self._refuse_if_revoked()
        text = self._text_of(query)
        refuse_connection_lock(text, "postgresql")
        if self._watch.check_sql is not None:
            self._watch.check_sql(text)
        has_values = has_params or isinstance(query, Template)
        if not has_values and (cleaned_text := self._watch.cleaned(text, scripts=True)) is not text:
            query = cleaned_text.encode(self._driver.info.encoding)
        yield query
        self._watch.note(text)

    def _text_of(self, query: Query) -> str:
        match query:
            case bytes():
                return query.decode(errors="replace")
            case Composable():
                return query.as_string(self._driver)
            case Template():
                return "?".join(query.strings)
            case _:
                return query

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
            self._watch.note(f"release {name}" if is_kept else f"rollback to {name}; release {name}")


class _Cursor(psycopg.Cursor[Any]):
    def execute(self, query: Query, params: Params | None = None, **options: bool | None) -> Self:
        assert isinstance(self.connection, Handle)
        with self.connection._checked(query, params is not None) as checked_query:
            return super().execute(checked_query, params, **options)  # type: ignore[arg-type]


class _AsyncCursor(psycopg.AsyncCursor[Any]):
    async def execute(self, query: Query, params: Params | None = None, **options: bool | None) -> Self:
        assert isinstance(self.connection, Handle)
        with self.connection._checked(query, params is not None) as checked_query:
            return await super().execute(checked_query, params, **options)  # type: ignore[arg-type]


class BlockingHandle(Handle, psycopg.Connection[Any]):
    """The handle of a `def` handler."""

    def __init__(self, driver: psycopg.Connection[Any], watch: StatementWatch) -> None:
        super().__init__(driver, watch)
        self.cursor_factory = _Cursor

    def wait[T](self, gen: PQGen[T], *args: object, **kwargs: object) -> T:
        self._refuse_if_revoked()
        with self._watch.statement():
            result: T = self._driver.wait(gen, *args, **kwargs)
        return result

    def commit(self) -> None:
        self._note_commit()

    def rollback(self) -> None:
        if self._has_work_to_undo():
            super().rollback()

    def close(self) -> None:
        self.rollback()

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
        self._refuse_if_revoked()
        with self._watch.statement():
            result: T = await self._driver.wait(gen, *args, **kwargs)
        return result

    async def commit(self) -> None:
        self._note_commit()

    async def rollback(self) -> None:
        if self._has_work_to_undo():
            await super().rollback()

    async def close(self) -> None:
        await self.rollback()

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
