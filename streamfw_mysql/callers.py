"""Publishes in the caller's own transaction: ``publish(.., using=connection)``."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final, TypeVar

from streamfw.brokerkit.own_tables.routes import Answers
from streamfw.brokerkit.sql.connection import SqlConnection, check_format
from streamfw.brokerkit.sql.database import Record, Session, Work
from streamfw.brokerkit.sql.inserts import Inserts
from streamfw.brokerkit.sql.jobs import SqlRecords
from streamfw.brokerkit.store.caller_unit import CallerUnit, Committed
from streamfw.contracts.store.jobs import Records
from streamfw.contracts.store.transactions import Transactions
from streamfw.errors import BrokerError, BrokerRefused, PublishError
from streamfw.message import Outgoing
from streamfw.orm.drivers import needs_transaction, no_transaction
from streamfw.outcome import Outcome

from .database import MySqlDatabase
from .dialect import MySqlDialect
from .drivers import mysql_callers, send_on
from .errors import number
from .queues import PacketQueues
from .schema import migrated
from .session import NOW, MySqlSession, checks_snapshots
from .settings import Settings
from .transaction import IDENTITY, around_ours

__all__ = ["CallerTransaction"]

T = TypeVar("T")
# Whether the session's variables would disturb the statements for the standard tables.
_UNUSUAL: Final = """find_in_set('ORACLE', @@sql_mode) or find_in_set('EMPTY_STRING_IS_NULL', @@sql_mode)
  or @@sql_safe_updates or @@sql_select_limit < 1e9 or coalesce(@@character_set_results, 'utf8mb4') <> 'utf8mb4'"""
_FACTS: Final = f"select {IDENTITY}, @@version, {NOW}, @@autocommit, @@max_allowed_packet, {_UNUSUAL}"
# That of the session and the global one. Some later releases than this first one lack them too.
_SWITCHES: Final = (
    "0 /*M!100618 + @@session.innodb_snapshot_isolation */, 0 /*M!100618 + @@global.innodb_snapshot_isolation */"
)
_NO_TABLE: Final = 1146
_NO_VARIABLE: Final = 1193
_without_switch: set[str] = set()  # addresses of brokers


class CallerTransaction(CallerUnit):
    """The open transaction of a connection that does not belong to streamfw. The caller commits it or rolls it back.

    `accepted`: the identities of the broker's database. The broker is asked once, and creates its tables then.
    """

    publishes = True

    def __init__(self, connection: object, settings: Settings, inserts: Inserts, accepted: set[object]) -> None:
        self.connection, self._callers = connection, mysql_callers(connection)
        self._settings, self._inserts, self._accepted = settings, inserts, accepted

    async def publish(self, messages: Sequence[Outgoing]) -> Sequence[PublishError | None]:
        """See `UnitOfWork.publish`."""

        async def store(session: Session, packet: int) -> Answers:
            queues = PacketQueues(MySqlDialect(), self._settings.max_body, lambda names: None, packet, self._inserts)
            return await queues.store(session, messages)

        return await self._run(store, own_tables=any(self._inserts.routes.table_of(one.name) for one in messages))

    def jobs(self) -> Records:
        """See `CallerUnit.jobs`."""

        def run(work: Work[T]) -> Awaitable[T]:
            return self._run(lambda session, packet: work(session))

        return SqlRecords(MySqlDialect(), run, run)

    async def _run(self, work: Callable[[Session, int], Awaitable[T]], own_tables: bool = False) -> T:
        """Run work, which also gets the largest packet. Errors of the driver are raised as they are, like those of the
        caller's own statements."""
        for caller in self._callers:
            driver = await caller.driver()
            session = MySqlSession(partial(send_on, driver))
            identity, _, now, autocommit, packet, unusual, snapshots, by_default = await self._facts(session)
            session.note_time(now)
            if identity in self._accepted or await self._is_ours(session, identity):
                if autocommit and needs_transaction():
                    await session.flush("do 0")  # an error may have ended the transaction, and brings no status
                    if not getattr(driver, "server_status", 0) & 1:
                        raise no_transaction()
                to_ours, from_ours = around_ours(bool(snapshots))
                if switches := bool(unusual or own_tables or (snapshots and not by_default)):
                    await session.flush(to_ours)
                elif snapshots:
                    session.ignore_snapshot()  # saves both round trips
                try:
                    result = await work(session, packet)
                    await session.flush()
                finally:
                    await session.flush(*[from_ours] * switches)
                return result
        raise ValueError(
            f"using=: this transaction is in another database than {self._settings.address}: name the transaction's "
            "broker with broker=, or send the message on from there with App(outbox=)"
        )

    async def _facts(self, session: MySqlSession) -> Record:
        """Return `_FACTS` and `_SWITCHES`. That takes one statement, unless the server's release is a surprise."""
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
        """If the broker cannot be asked, an only connection to a database of its name is trusted."""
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
            if self.among_several or len(self._callers) > 1:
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

    async def witness(self, messages: Sequence[Outgoing], emitted: bool) -> Committed:
        """See `CallerUnit.witness`."""

        async def committed(connection: Transactions) -> set[str]:
            assert isinstance(connection, SqlConnection)
            return await connection.stored_ids(messages[0].name) & {one.message_id for one in messages}

        return committed

    async def finish(self, outcome: Outcome) -> None:
        """Never called, because the caller ends the transaction."""
        raise BrokerError("the caller ends this transaction")
