"""Publishes in the caller's own transaction: ``publish(.., using=connection)``."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final, TypeVar

from streamfw.brokerkit.own_tables.routes import Answers
from streamfw.brokerkit.sql.addresses import SqlAddresses
from streamfw.brokerkit.sql.callers import ELSEWHERE, Elsewhere, SqlCallerUnit
from streamfw.brokerkit.sql.changes import Changes
from streamfw.brokerkit.sql.connection import check_format
from streamfw.brokerkit.sql.database import Record, Work
from streamfw.brokerkit.sql.inserts import Inserts
from streamfw.brokerkit.sql.jobs import SqlRecords
from streamfw.brokerkit.store.callers import may_trust, needs_transaction, no_transaction
from streamfw.contracts.store.jobs import Records
from streamfw.errors import BrokerError, BrokerRefused, PublishError
from streamfw.message import Outgoing
from streamfw.util.waiting import with_loop

from .database import MySqlDatabase
from .dialect import MySqlDialect
from .drivers import DRIVERS, send_on
from .errors import number
from .queues import PacketQueues
from .schema import migrated
from .session import NOW, MySqlSession, checks_snapshots
from .settings import Settings
from .transaction import IDENTITY, around_ours

T = TypeVar("T")
# Whether the session's variables would disturb the statements for the standard tables.
_UNUSUAL: Final = """find_in_set('ORACLE', @@sql_mode) or find_in_set('EMPTY_STRING_IS_NULL', @@sql_mode)
  or @@sql_safe_updates or @@sql_select_limit < 1e9 or coalesce(@@character_set_results, 'utf8mb4') <> 'utf8mb4'"""
_FACTS: Final = f"select {IDENTITY}, @@version, {NOW}, @@autocommit, @@max_allowed_packet, {_UNUSUAL}"
# The session's and the global value of innodb_snapshot_isolation. MariaDB 10.6.18 has added the variable, but some
# releases with a higher number still lack it.
_SWITCHES: Final = (
    "0 /*M!100618 + @@session.innodb_snapshot_isolation */, 0 /*M!100618 + @@global.innodb_snapshot_isolation */"
)
_NO_TABLE: Final = 1146
_NO_ACCESS = (1142, 1143, 1146)  # no right on a table or a column, no such table
_NO_VARIABLE: Final = 1193
_without_switch: set[str] = set()  # addresses of brokers whose server lacks innodb_snapshot_isolation


async def _at_once(session: MySqlSession, work: Work[T]) -> T:
    result = await work(session)
    await session.flush()
    return result


class CallerTransaction(SqlCallerUnit):
    """A caller's transaction in the broker's MySQL database.

    `accepted` has the values of `IDENTITY` that are known to mean the broker's database. All transactions of a broker
    share this set. So the broker's server is asked only at the first use, and missing tables are created then.
    """

    def __init__(self, connection: object, settings: Settings, inserts: Inserts, accepted: set[object]) -> None:
        super().__init__(connection, DRIVERS)
        self._settings = settings
        self._inserts = inserts
        self._accepted = accepted

    def _address(self) -> str:
        return self._settings.address

    async def publish(self, messages: Sequence[Outgoing]) -> Sequence[PublishError | None]:
        """See `UnitOfWork.publish`."""

        async def store(session: MySqlSession, packet: int) -> Answers:
            queues = PacketQueues(MySqlDialect(packet), self._settings.max_body, lambda names: None, self._inserts)
            answers = await queues.in_long_transaction(partial(self._write_apart, session)).store(session, messages)
            if (record := self.record_with(messages)) is not None and answers[0] is None:
                run = partial(_at_once, session)
                await SqlRecords(queues.dialect, run, run).add_first(record)
                self.has_record = True
            return answers

        own_tables = any(self._inserts.routes.table_of(one.name) for one in messages)
        return await self._in_our_database(partial(self._run_on, store, own_tables))

    async def _write_apart(self, session: MySqlSession, work: Work[T]) -> T:
        """Commit work on a connection of the broker. The caller's transaction must not depend on that connection."""

        async def write() -> T:
            database = MySqlDatabase(self._settings)
            try:
                return await database.settle(work)
            finally:
                await database.close()

        try:
            return await with_loop(write())
        except BrokerError as error:
            MySqlDatabase.log.warning("other publishes to a new queue wait for the transaction of using=: %s", error)
            return await work(session)

    def jobs(self) -> Records:
        """See `CallerUnit.jobs`."""
        return SqlRecords(MySqlDialect(), self._run, self._run)

    def _waiting_messages(self) -> Changes:
        return Changes(MySqlDialect(), self._run)

    def addresses(self) -> SqlAddresses:
        """See `CallerUnit.addresses`."""

        async def run(work: Work[T]) -> T:
            try:
                return await self._run(work)
            except Exception as error:  # from the caller's driver
                if number(error) in _NO_ACCESS:
                    raise BrokerRefused(f"MySQL: {error}: grant the right, or run `streamfw mysql migrate`") from error
                raise

        return SqlAddresses(MySqlDialect(), run, run)

    def _run(self, work: Work[T]) -> Awaitable[T]:
        return self._in_our_database(partial(self._run_on, lambda session, packet: work(session), False))

    async def _run_on(
        self, work: Callable[[MySqlSession, int], Awaitable[T]], own_tables: bool, driver: object
    ) -> T | Elsewhere:
        """Call `work` with a session on `driver` and with the server's ``max_allowed_packet``. `own_tables` says
        whether the work writes into tables of the service."""
        session = MySqlSession(partial(send_on, driver))
        identity, _, now, autocommit, packet, unusual, snapshots, by_default = await self._facts(session)
        session.note_time(now)
        if identity not in self._accepted and not await self._is_ours(session, identity):
            return ELSEWHERE
        if autocommit and needs_transaction():
            # An earlier error may have ended the transaction. The server sends no status flags with an error, so this
            # empty statement refreshes the driver's `server_status`.
            await session.flush("do 0")
            if not getattr(driver, "server_status", 0) & 1:
                raise no_transaction()
        to_ours, from_ours = around_ours(bool(snapshots))
        if switches := bool(unusual or own_tables or (snapshots and not by_default)):
            await session.flush(to_ours)
        elif snapshots:
            session.ignore_snapshot()  # this saves the round trips of `to_ours` and `from_ours`
        try:
            result = await work(session, packet)
            await session.flush()
        finally:
            await session.flush(*[from_ours] * switches)
        return result

    async def _facts(self, session: MySqlSession) -> Record:
        """Return `_FACTS` and `_SWITCHES`. That takes one statement, except at the first call for a server that lacks
        the variable of `_SWITCHES`, and at the first call after such a server has gained it."""
        address = self._settings.address
        if address not in _without_switch:
            try:
                return (await session.rows(f"{_FACTS}, {_SWITCHES} limit 1"))[0]
            except Exception as error:
                if number(error) != _NO_VARIABLE:
                    raise
        (facts,) = await session.rows(f"{_FACTS}, 0, 0 limit 1")
        if not checks_snapshots(facts[1].decode() if isinstance(facts[1], bytes) else facts[1]):
            _without_switch.add(address)
            return facts
        _without_switch.discard(address)
        return (await session.rows(f"{_FACTS}, {_SWITCHES} limit 1"))[0]

    async def _is_ours(self, session: MySqlSession, identity: str) -> bool:
        """Return whether `identity` means the broker's database. If the broker's server is unreachable and `may_trust`
        allows it, a database with the right name and with streamfw's tables counts as the broker's."""
        if identity.split()[0] != self._settings.database.encode().hex().upper():
            return False
        database = MySqlDatabase(self._settings)
        try:
            await database.begin()
            if (await database.rows(f"select {IDENTITY}"))[0][0] != identity:
                return False
            if self._settings.auto_migrate and await migrated(database):
                self._accepted.add(identity)
                return True
        except BrokerError as error:
            if not may_trust(len(self._callers), self.among_several):
                raise ValueError(f"using=: the broker cannot be asked whether this is its database: {error}") from error
        finally:
            await database.close()
        try:
            await check_format(session)
        except Exception as error:
            if number(error) != _NO_TABLE:
                raise
            why = f"MySQL: {self._settings.address} lacks our tables: run `streamfw mysql migrate`"
            raise BrokerRefused(why) from error
        self._accepted.add(identity)
        return True
