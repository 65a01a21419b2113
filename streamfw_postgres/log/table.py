"""`LogTable`: appends to one log, and deletes from it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import Final, Protocol

import asyncpg
import msgspec

from streamfw.brokerkit.combining import Combined
from streamfw.contracts.logs import Removed
from streamfw.errors import BrokerError, Rejected
from streamfw.message import Outgoing
from streamfw_postgres.publish.encoding import Item, columns, prepared, text_mistake
from streamfw_postgres.schema.content import CONTENT
from streamfw_postgres.schema.identifiers import placed
from streamfw_postgres.sessions.dedicated import DedicatedConnection
from streamfw_postgres.settings import Settings

ONCE = 300.0
"""Seconds for which the token of an append is remembered."""
# Of one statement.
_MOST = 1000
_MOST_BYTES = 8 * 1024 * 1024
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND: Final = timedelta(microseconds=1)
# The log, the columns of the content, delays, tokens, and `ONCE`.
_PARAMETERS = ", ".join([f"${number}" for number in range(1, len(CONTENT) + 5)])
_APPEND = f"call {{schema}}.log_append({_PARAMETERS}, null, null, null, null)"
_TRIM = "select {schema}.log_trim($1, $2)"
_ENDS = "select {schema}.log_find($1, 'infinity')"
_EMPTY_INTAKE = """
with l as materialized (select intake from {schema}.log_locked($1)),
ready as (delete from {schema}.message where consumer = (select intake from l) and run_at is null)
delete from {schema}.message where consumer = (select intake from l) and run_at is not null"""

statement = lru_cache(maxsize=256)(placed)


class LogHost(Protocol):
    """The parts of a connection that logs and journals need."""

    settings: Settings

    def shared(self, name: str, timeout: float | None = None) -> DedicatedConnection:
        """Return access to the connections of the process."""

    def watch(self, name: str, woken: Callable[[], None], intake: int | None = None) -> Callable[[], None]:
        """Call `woken` when the subscribers of a name are woken. Return the function that ends this."""

    def available(self, queue: str) -> None:
        """Wake the subscribers of a name."""


class Appended(msgspec.Struct, gc=False):
    """A stored message. If it is `repeated`, these are the values of the first one with its token.

    `sequence` is its time in microseconds. It grows with each message, unless the server's clock is set back.
    """

    message_id: str
    sequence: int
    repeated: bool = False


class LogTable:
    """One log. A log that is created again under its name has another `id`. Methods raise `BrokerError`, which is
    `Removed` after the log was dropped."""

    def __init__(self, host: LogHost, number: int, name: str, partitions: int, intake: int) -> None:
        self.host = host
        self.id = number
        self.name = name
        self.partitions = partitions
        self.identity = f"log:{number}"
        self.intake = intake
        self._appends = Combined(self._append_all)

    async def fetch(self, sql: str, *values: object, role: DedicatedConnection | None = None) -> list[asyncpg.Record]:
        """Execute a statement whose first parameter is the log."""
        try:
            role = role or self.host.shared("using a log table")
            return await role.fetch(statement(sql, self.host.settings.schema), self.id, *values)
        except BrokerError as error:
            if isinstance(error.__cause__, asyncpg.NoDataFoundError):
                raise Removed(f"Postgres: log {self.name!r} was dropped") from None
            raise

    async def append(self, messages: Sequence[Outgoing], tokens: Sequence[str | None] = ()) -> list[Appended]:
        """Store messages durably and in order. Concurrent calls share a statement.

        A message whose token was used in the last five minutes is not stored again. Raises `PublishError` before
        anything is stored if the table cannot hold a message.
        """
        entries = []
        for message, token in zip(messages, tokens or [None] * len(messages), strict=True):
            error, content = prepared(message, self.host.settings.max_body)
            if error is not None:
                raise error
            if token is not None and (text_mistake(token) or len(token) > 500):
                why = "a token is text of at most 500 characters, without NUL"
                raise Rejected(why, name=self.name, message_id=message.message_id)
            entries.append(((message, content), token))
        stored = []
        for answer in await self._appends(entries):
            if isinstance(answer, BrokerError):
                raise answer
            stored.append(answer)
        return stored

    async def _append_all(self, entries: Sequence[tuple[Item, str | None]]) -> list[Appended | BrokerError]:
        answers: list[Appended | BrokerError] = []
        size = 0
        for end, ((message, content), _) in enumerate(entries, 1):
            headers = content[2]
            size += len(message.body) + len(headers or b"")
            if end == len(entries) or size >= _MOST_BYTES or end - len(answers) >= _MOST:
                items, tokens = zip(*entries[len(answers) : end], strict=True)
                try:
                    at, repeats, ids, times = await self.store(items, tokens if any(tokens) else None)
                except BrokerError as error:
                    return answers + [error] * (len(entries) - len(answers))
                first = (at - _EPOCH) // _MICROSECOND + 1
                some = [Appended(item[0].message_id, sequence) for sequence, item in enumerate(items, first)]
                for place, message_id, time in zip(repeats, ids or (), times or (), strict=True):
                    some[place - 1] = Appended(message_id, (time - _EPOCH) // _MICROSECOND, True)
                answers += some
                size = 0
                self.host.available(self.name)
        return answers

    async def store(
        self, items: Sequence[Item], tokens: Sequence[str | None] | None = None, role: DedicatedConnection | None = None
    ) -> asyncpg.Record:
        """Append with one statement, and wake no reader."""
        delays = [message.delay for message, _ in items]
        values = (*columns(items)[:-1], delays if any(delays) else None, tokens, ONCE)
        return (await self.fetch(_APPEND, *values, role=role))[0]

    async def trim(self, before: Sequence[int] | None = None) -> None:
        """Delete the records before these addresses, or those beyond the retention, in short transactions."""
        role = self.host.shared("trimming a log table", 120.0)
        while (await self.fetch(_TRIM, before, role=role))[0][0]:
            pass

    async def purge(self) -> None:
        """Delete all messages, also delayed ones, for all groups."""
        await self.fetch(_EMPTY_INTAKE, role=self.host.shared("purging a log table", 120.0))
        await self.trim((await self.fetch(_ENDS))[0][0])
        self.host.available(self.name)
