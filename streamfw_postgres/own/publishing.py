"""Publishes into a service's tables outside of transactions. Concurrent calls share a statement. If the server refuses
its values, it is repeated in halves until the bad row is alone."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import asyncpg

from streamfw.brokerkit.combining import Combined
from streamfw.brokerkit.own_tables import QueueTable
from streamfw.brokerkit.own_tables.publishing import rejected
from streamfw.brokerkit.own_tables.routes import Answers
from streamfw.errors import BrokerClosed, BrokerError, BrokerRefused, PublishError, Unavailable
from streamfw.errors.publishes import caused
from streamfw.message import Outgoing
from streamfw_postgres.errors import is_data_error
from streamfw_postgres.publish.notifications import address_of
from streamfw_postgres.publish.publisher import failure
from streamfw_postgres.sessions.shared import SessionPool, SharedConnection

from .inserts import Insert, NewRow, TableInserts


class TablePublisher:
    """`published` is called after a commit with the addresses to wake, and whether some of their rows are delayed."""

    def __init__(
        self, inserts: TableInserts, sessions: SessionPool, published: Callable[[dict[str, bool]], None]
    ) -> None:
        self._inserts = inserts
        self._sessions = sessions
        self._published = published
        self._tables: dict[QueueTable, Combined[Outgoing, PublishError | None]] = {}

    def publish(self, table: QueueTable, messages: Sequence[Outgoing]) -> Awaitable[Answers]:
        """Return one answer per message. Raises `BrokerClosed`."""
        if table not in self._tables:
            role = SharedConnection(f"publishing into table {table.table!r}", self._sessions)
            self._tables[table] = Combined(partial(self._stored, role, table), gathers=True)
        return self._tables[table](messages)

    async def _stored(self, role: SharedConnection, table: QueueTable, messages: Sequence[Outgoing]) -> Answers:
        try:
            insert, rows, answers = await self._inserts.prepared(
                lambda sql, values: role.value(sql, *values), table, messages
            )
        except BrokerClosed:
            raise
        except BrokerError as error:
            return [caused(Unavailable(str(error), name=m.name, message_id=m.message_id), error) for m in messages]
        failed: dict[int, BrokerError] = {}
        for run in insert.runs(rows):
            if outage := next((error for error in failed.values() if error.transient and not _of_a_row(error)), None):
                for row in run:  # each one would wait for the same timeout, and might overtake the others
                    one = messages[row.place]
                    answers[row.place] = Unavailable(str(outage), name=one.name, message_id=one.message_id)
            else:
                failed |= await self._inserted(role, insert, run)
        for place, why in failed.items():
            self._inserts.forget(table)
            cause = why.__cause__
            message = messages[place]
            answer = (
                rejected(table, message, str(cause).partition("\n")[0]) if _of_a_row(why) else failure(message, why)
            )
            answers[place] = answer
            answer.__cause__ = why
        fresh: dict[str, bool] = {}
        for message in (one for one, answer in zip(messages, answers, strict=True) if answer is None):
            address = address_of(table, message.name)
            fresh[address] = fresh.get(address, False) or message.delay > 0
        self._published(fresh)
        return answers

    async def _inserted(self, role: SharedConnection, insert: Insert, run: list[NewRow]) -> dict[int, BrokerError]:
        sql, values = insert.statement(run)
        try:
            await role.value(sql, *values)
        except BrokerClosed:
            raise
        except BrokerError as error:
            if _of_a_row(error) and (half := len(run) // 2):
                return await self._inserted(role, insert, run[:half]) | await self._inserted(role, insert, run[half:])
            return dict.fromkeys([row.place for row in run], error)
        return {}


def _of_a_row(error: BrokerError) -> bool:
    """Return whether a value, a constraint, a trigger or a policy has refused a row. Class 42 concerns all rows."""
    cause = error.__cause__
    if not isinstance(error, BrokerRefused) or not isinstance(cause, asyncpg.PostgresError):
        return is_data_error(cause)
    by_policy = getattr(cause, "server_source_function", None) == "ExecWithCheckOptions"
    state = cause.sqlstate or ""
    by_trigger = bool(getattr(cause, "context", None))
    if by_trigger and not state.startswith(("42", "28", "3D", "3F")):
        return True
    return by_policy or state.startswith(("21", "22", "23", "27", "44", "54"))
