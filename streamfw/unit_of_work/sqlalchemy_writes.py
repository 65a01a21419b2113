"""Counts the writes that stand in the transaction of a SQLAlchemy connection.

The listeners of `orm.sqlalchemy_escapes` keep the count. It is read at a publish without ``using=``, and at a close
that discards a publish.
"""

from typing import Final
from weakref import ref

from sqlalchemy import Connection, RootTransaction
from sqlalchemy.orm import SessionTransaction

SAVEPOINT_STATEMENTS: Final = ("SAVEPOINT ", "RELEASE SAVEPOINT ", "ROLLBACK TO SAVEPOINT ")  # as SQLAlchemy sends them
_ATTRIBUTE: Final = "_streamfw_writes"  # where a connection keeps its newest `Writes`


class Writes:
    """The record of one transaction.

    - `count`: the writes that have neither failed nor been undone. Those of publishes do not count.
    - `is_aborted`: the server refuses all statements until a rollback.
    - `has_published`: the connection was passed as ``using=``.
    - `follows_work`: an earlier transaction of the connection has written or published.

    The transaction may enclose those of sessions, as in SQLAlchemy's recipe for tests. A session's commit is then not
    real, but its program takes it for real. So only the writes since a session last began or ended are *recent*.
    `is_fixture` says that the newest session has a savepoint to itself, as in that recipe.
    """

    count = 0
    is_aborted = False
    has_published = False
    follows_work = False
    is_fixture = False
    _earlier_count = 0
    _session: ref[SessionTransaction] | None = None

    def __init__(self, transaction: RootTransaction) -> None:
        self.transaction = ref(transaction)
        self._count_at_savepoint: dict[str, int] = {}

    @staticmethod
    def add(connection: Connection) -> RootTransaction | None:
        """Count a write, and return its transaction. Every write calls this, so the usual case makes no other call."""
        writes: Writes | None = vars(connection).get(_ATTRIBUTE)
        if writes is None or (transaction := writes.transaction()) is None or not transaction.is_active:
            if (transaction := connection.get_transaction()) is None:
                return None
            writes = writes_in(transaction)
        if writes._session is not None and writes._has_session_ended():
            writes._session, writes._earlier_count = None, writes.count
        writes.count += 1
        return transaction

    def follow_savepoint(self, sql: str) -> None:
        """Take note of one of the `SAVEPOINT_STATEMENTS`."""
        name = sql.rpartition(" ")[2]
        if sql.startswith("SAVEPOINT"):
            self._count_at_savepoint[name] = self.count
            return
        count = self._count_at_savepoint.pop(name, 0)  # An unknown savepoint is older than the first write.
        if sql.startswith("ROLLBACK"):
            self.count, self._earlier_count, self.is_aborted = count, min(count, self._earlier_count), False

    def enclose(self, transaction: SessionTransaction, is_fixture: bool) -> None:
        """Take note that the transaction of a session begins inside this one."""
        self._session, self._earlier_count, self.is_fixture = ref(transaction), self.count, is_fixture

    def has_recent(self) -> bool:
        """Return whether a recent write stands."""
        return self.count > self._earlier_count and not self._has_session_ended()

    def _has_session_ended(self) -> bool:
        return self._session is not None and ((transaction := self._session()) is None or not transaction.is_active)


def writes_in(transaction: RootTransaction) -> Writes:
    """Return the record of a connection's open transaction, and create it if necessary."""
    attributes = vars(transaction.connection)
    last: Writes | None = attributes.get(_ATTRIBUTE)
    if last is not None and last.transaction() is transaction:
        return last
    writes = attributes[_ATTRIBUTE] = Writes(transaction)
    writes.follows_work = last is not None and (last.count > 0 or last.has_published or last.follows_work)
    return writes


def has_written(connection: Connection) -> bool:
    """Return whether a write stands in the connection's open transaction."""
    transaction = connection.get_transaction()
    return transaction is not None and writes_in(transaction).count > 0
