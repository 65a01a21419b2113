"""Transactions that stay open while handlers run.

MySQL ends a transaction without telling its owner: a deadlock rolls it back, and DDL or ``BEGIN`` commit it. Later
statements then begin a new one. In an XA transaction, the server refuses all of those. So a handler has one, which is
committed in one phase, unless the option `xa` is off. A handler's part also begins with a savepoint, and its message is
not finished without that.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from functools import cache, partial
from typing import Any, Final, TypeVar

import asyncmy

from streamfw.brokerkit.sql.database import Work
from streamfw.brokerkit.store.orm_waits import OrmWatch
from streamfw.brokerkit.store.time_limits import limit_reached
from streamfw.contracts.store.sql import Lender, Loan
from streamfw.contracts.store.watch import StatementWatch
from streamfw.errors import BrokerError, BrokerRefused, BrokerUnavailable

from .drivers import LentLink
from .errors import DRIVER_ERRORS, KILLED, READ_ONLY, Lost, number, takes_no_writes
from .handle import Handle
from .handler_sessions import HandlerSessions
from .link import Link, new_token
from .pool import Pool
from .session import USUAL, MySqlSession, checks_snapshots

T = TypeVar("T")
UTC: Final = "time_zone = '+00:00'"
_TO_UTC: Final = f"set @streamfw_zone = @@time_zone, {UTC}"
_FROM_UTC: Final = "set time_zone = @streamfw_zone"
_LENT: Final = ("time_zone", "sql_mode", "character_set_results", "sql_safe_updates", "sql_select_limit")
IDENTITY: Final = "concat_ws(' ', hex(database()), @@hostname, @@port, @@server_id)"
_OF_MARIADB: Final = ("idle_transaction_timeout", "idle_readonly_transaction_timeout", "idle_write_transaction_timeout")
_LIMITS: Final = ("wait_timeout", *_OF_MARIADB)
# A proxy answers a plain connection_id() itself.
_SESSION: Final = f"""select connection_id() + 0, substring_index(user(), '@', 1),
  @@wait_timeout /*M! , @@{", @@".join(_OF_MARIADB)} */"""
_ENDED: Final = (1305, 1399, 1402, 1614)  # no savepoint; refused in an XA transaction; that was rolled back
_DETACHED_XA: Final = 4091
_NO_TEMPORARY_TABLES: Final = (
    "MySQL: the server refuses temporary tables in a handler's XA transaction: give the user the right "
    "session_variables_admin and restart the app, or set xa_detach_on_prepare=off on the server"
)
_NOT_YOURS: Final = (
    "the transaction of the message ended within its handler, by a deadlock or a statement: do not begin, commit, "
    "roll back or run DDL in it, and let the error of a deadlock leave the handler"
)
_MAY_BE_MARKED: Final = (
    ". Without XA, DDL or a commit stores the earlier writes and an inbox's mark. That inbox then skips the retry, so "
    "the later writes are lost"
)
_OF_OWNER: Final = ("begin", "commit", "rollback", "autocommit")  # methods of the driver
_CANCELLED: Final = "MySQL: a statement of the handler was cancelled, which has ended its transaction"


@cache
def around_ours(snapshots: bool) -> tuple[str, str]:
    """Return the statements before and after ours, on a connection that another program has set up. `snapshots`: also
    turn ``innodb_snapshot_isolation`` off."""
    switch = ["innodb_snapshot_isolation"] * snapshots
    saved = [f"@streamfw_{name} = @@{name}" for name in (*_LENT, *switch)]
    restored = [f"{name} = @streamfw_{name}" for name in (*_LENT, *switch)]
    ours = [UTC, USUAL, *[f"{name} = off" for name in switch]]
    return f"set {', '.join([*saved, *ours])}", f"set {', '.join(restored)}"


class LongTransaction:
    """A transaction on one connection of `pool`. `before`, `after`: the first and the last statements."""

    _commit: tuple[str, ...] = ("commit",)
    _rollback: tuple[str, ...] = ("rollback",)
    chain = "commit and chain"

    def __init__(self, pool: Pool, before: tuple[str, ...], after: tuple[str, ...] = ()) -> None:
        self._pool = pool
        self._before = before
        self._after = after
        self._link: Link | LentLink | None = None
        self._turn = asyncio.Lock()
        self._on_end: Callable[[object], None] | None = None
        self._committed = False
        self._failed: BrokerError | None = None
        self._around: tuple[tuple[str, ...], tuple[str, ...]] = (), ()

    async def connect(self, broke: Callable[[], None] | None = None) -> Link:
        """Take the connection. `broke` is called if it ends before `close`."""
        link = await self._pool.take()
        self._link = link
        if broke is not None:
            self._on_end = lambda _: broke()
            link.ended.add_done_callback(self._on_end)
        return link

    async def run(self, work: Work[T], first: tuple[str, ...] = (), last: tuple[str, ...] = ()) -> T:
        """Run work between statements. After an error, a part of it may have happened, so all later work fails."""
        async with self._turn:
            if self._link is None or self._failed is not None:
                raise self._failed or BrokerUnavailable("MySQL: the transaction has ended")
            session = MySqlSession(self._link.send, *self._before, *first, *self._around[0])
            self._before = ()
            try:
                result = await work(session)
                self._answer = await session.flush(*self._around[1], *last)
            except BaseException as error:
                self._failed = error if isinstance(error, BrokerError) else BrokerUnavailable(f"MySQL: {error!r}")
                raise
            return result

    async def commit(self, last: Work[None] | None, first: tuple[str, ...] = ()) -> None:
        """Run `last`, and commit."""
        await self.run(last or nothing, first, (*self._commit, *self._after))
        self._committed = True

    async def close(self) -> None:
        """Roll back unless it is committed, and give the connection back. May be called again."""
        link = self._link
        self._link = None
        if link is None:
            return
        if self._on_end is not None and isinstance(link, Link):
            link.ended.remove_done_callback(self._on_end)
        try:
            if self._turn.locked() or (not self._committed and (self._after or self._failed)):
                link.abort()  # a statement is under way, or the session may keep our variables
            elif not self._committed:
                await link.send(self._rollback)
        except BrokerError:
            link.abort()
        finally:
            if isinstance(link, Link):
                self._pool.give(link)


class HandlerTransaction(LongTransaction):
    """See `OpenTransaction`. The handler has the server's time zone, and our statements have UTC."""

    connection: object = None
    loan: Loan | None = None

    def __init__(self, handlers: HandlerSessions, lender: Lender | None, internal: bool = False) -> None:
        super().__init__(handlers.pool, (handlers.setup,))
        self._handlers = handlers
        self._lender = lender
        self.watch = StatementWatch()
        self._internal = internal
        self._session: Sequence[Any] = ()
        self._began = time.monotonic()
        self._token = new_token()
        if handlers.has_xa:
            name = f"'{self._token}'"
            self._before += (f"xa start {name}",)
            self._commit = f"xa end {name}", f"xa commit {name} one phase"
            self._rollback = f"xa end {name}", f"xa rollback {name}"
            self.chain = ";".join([*self._commit, self._before[-1]])
        if handlers.login.has_tokens:
            self._hold_locks(f"'{self._token}'", handlers.reaper.mark())
        if lender is not None:
            to_ours, from_ours = around_ours(checks_snapshots(handlers.login.version))
            self._around = (to_ours,), (from_ours,)
        elif not handlers.login.in_utc:
            self._around = (_TO_UTC,), (_FROM_UTC,)

    def _hold_locks(self, token: str, mark: str) -> None:
        """See `reaper`. Named locks outlast a transaction, and an ORM may use the session for something else next."""
        setup, *start = self._before
        self._before = (f"{setup}, @streamfw_locks = get_lock({token}, 0) + get_lock({mark}, 0)", *start)
        release = f"do release_lock({token}), release_lock({mark})"
        self._commit += (release,)
        self._rollback += (release,)
        self._handlers.reaper.leased.add(self._token)

    async def connect(self, broke: Callable[[], None] | None = None) -> Link:
        """See `LongTransaction.connect`."""
        link = await super().connect(broke)
        self.connection = Handle(link.driver, self.watch.refuse_if_over)
        return link

    def _orm_watch(self) -> OrmWatch:
        return OrmWatch(self._handlers.silence, lambda driver: LentLink(driver, self._handlers.timeout).abort())

    async def _borrow(self, lender: Lender) -> None:
        with self._orm_watch():
            loan = await lender.lend(self._handlers)
            self.loan = loan
        if not hasattr(loan.driver, "get_autocommit"):
            raise BrokerRefused(f"MySQL: the ORM uses {type(loan.driver).__module__}, which is no driver of MySQL")
        link = LentLink(loan.driver, self._handlers.timeout)
        self._link = link
        self.connection = loan.driver
        self.watch = loan.watch
        link.report_waits(self.watch)
        if lender not in self._handlers.lenders:
            own = await self._handlers.rows(f"select {IDENTITY}")
            if (await link.send([f"select {IDENTITY}"])).rows[0][0] != own[0][0]:
                raise BrokerRefused("MySQL: the ORM's connection does not lead to the broker's database")
            self._handlers.lenders.add(lender)
        # XA cannot continue what a listener of the engine has begun.
        self._before = (*["commit"] * link.in_transaction, *self._before)

    async def begin(self, first: Work[None] | None) -> None:
        """See `OpenTransaction.begin`. It may continue the transaction of a claim."""
        if self._lender is not None:
            await self._borrow(self._lender)
        elif self._link is None:
            await self.connect()
        self._began = time.monotonic()
        if self._handlers.read_only:
            await self.run(nothing, ("delete from streamfw_message where false",))
            self._handlers.read_only = False
        await self.run(first or nothing, ("savepoint streamfw",), (_SESSION,))
        self._session = self._answer.rows[0]
        self._handlers.silence.add(self.watch, self._probe)
        if isinstance(self._link, Link):
            driver = self._link.driver
            vars(driver)["query"] = partial(self._query, driver)
            if not self._handlers.has_xa:
                vars(driver).update(dict.fromkeys(_OF_OWNER, _refuse))

    def locks(self, file: str) -> bool:
        """See `OpenTransaction.locks`."""
        return False

    def _take_back(self) -> None:
        self.watch.end()
        if isinstance(self.connection, Handle):
            self.connection.close_cursors()

    async def _query(self, driver: asyncmy.Connection, sql: str | bytes, unbuffered: bool = False) -> object:
        """Every statement of a cursor passes here. Ours are bytes, and so are those of ``executemany``."""
        query = partial(type(driver).query, driver)
        if not isinstance(sql, str):
            with nullcontext() if self._turn.locked() else self.watch.statement():
                return await query(sql, unbuffered)
        with self.watch.statement(sql):
            return await query(self.watch.cleaned(sql), unbuffered)

    async def _probe(self, still_waits: Callable[[], bool]) -> None:
        """See `SilenceCheck`. The sessions of other users are not listed."""
        sql = "select substring_index(user(), '@', 1), (select command = 'Sleep' and time >= ? "
        sql += "from information_schema.processlist where id = ?)"
        session, user = self._session[:2]
        ((asking, idle),) = await self._handlers.rows(sql, [int(self._handlers.timeout / 2), session])
        if asking == user and idle != 0 and still_waits() and (link := self._link) is not None:
            link.abort()

    def _limit_reached(self) -> BrokerError | None:
        """Explain a lost connection. MySQL has only the first of the limits."""
        if self._link is None or not self._link.broken:
            return None
        limits = dict(zip(_LIMITS, self._session[2:], strict=False))
        return limit_reached("MySQL", limits, self._began, self._internal)

    def explained(self, error: BaseException) -> BrokerError | None:
        """See `OpenTransaction.explained`."""
        if self.watch.cancelled:
            return None
        error = self.watch.ungrouped(error)
        code = number(error.__cause__) or number(error)  # an ORM wraps the driver's error, and a driver the socket's
        failed = self.watch.error  # `error` may wrap it, or come from another server
        if self._link is not None and failed is not None and takes_no_writes(failed.__cause__ or failed):
            self._handlers.read_only = True
            self._link.abort()  # only a new connection leads to the next primary
            return BrokerUnavailable(f"MySQL: the server takes no writes at present: {failed!r:.300}")
        if self._link is not None and failed is not None and number(failed.__cause__ or failed) == KILLED:
            self._link.abort()  # the server says so just before it closes the connection
        from_driver = self.loan is not None or isinstance(error, DRIVER_ERRORS)
        if from_driver and (limit := self._limit_reached()):
            return limit
        if self._link is not None and self._link.broken and code:
            return BrokerUnavailable(f"MySQL: the connection of a handler's transaction was lost: {error!r:.300}")
        if code == _DETACHED_XA:
            return BrokerRefused(_NO_TEMPORARY_TABLES)
        return BrokerRefused(_NOT_YOURS) if code in _ENDED[1:] else None

    async def run(self, work: Work[T], first: tuple[str, ...] = (), last: tuple[str, ...] = ()) -> T:
        """See `LongTransaction.run`."""
        if self.watch.cancelled and self.was_ended():
            raise BrokerRefused(_CANCELLED)
        try:
            return await super().run(work, first, last)
        except BrokerUnavailable as error:
            self._handlers.read_only |= number(error) in READ_ONLY
            if limit := self._limit_reached():
                raise limit from error
            raise
        except BrokerRefused as error:
            if number(error) not in _ENDED:
                raise
        raise BrokerRefused(_NOT_YOURS if self._handlers.has_xa else _NOT_YOURS + _MAY_BE_MARKED)

    async def commit(self, last: Work[None] | None, first: tuple[str, ...] = ("release savepoint streamfw",)) -> None:
        """See `OpenTransaction.commit`."""
        self._take_back()
        await super().commit(last, first)

    async def close(self) -> None:
        """See `OpenTransaction.close`."""
        link = self._link
        loan = self.loan
        self.loan = None
        self._take_back()
        self._handlers.silence.remove(self.watch)
        if isinstance(link, Link):
            for name in ("query", *_OF_OWNER):
                vars(link.driver).pop(name, None)
        try:
            await super().close()
        finally:
            self._handlers.reaper.leased.discard(self._token)
            if link is not None and link.broken:
                self._handlers.login.abandon(self._token, *self._session[:1])
                if isinstance(self._failed, Lost):
                    self._pool.close_unused()  # each of them might cost another timeout
            if loan is not None:
                loan.lost = link is not None and link.broken
                loan._is_stale = isinstance(link, LentLink) and link.was_silent
                with self._orm_watch():
                    await loan.close(self._committed)

    async def undo(self) -> None:
        """Roll back to `begin`. Earlier locks stay."""
        self._take_back()
        await self.run(nothing, ("rollback to savepoint streamfw",))

    def was_ended(self) -> bool:
        """See `UnitOfWork.was_ended`."""
        return self._link is None or self._link.broken or self._failed is not None


async def _refuse(*arguments: object) -> None:
    raise BrokerRefused("MySQL: a handler must not begin, commit or roll back the transaction of its message")


async def nothing(session: object) -> None:
    """Empty work."""
