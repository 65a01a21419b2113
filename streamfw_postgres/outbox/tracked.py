"""Tracked messages, in their table."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import TypeAlias

from streamfw.brokerkit.combining import Combined
from streamfw.contracts.store.tracked import TRACKED, StoreTransaction, TrackedMessages, TrackedStore
from streamfw.errors import BrokerRefused
from streamfw.message import Message, Outgoing
from streamfw_postgres.access import Access
from streamfw_postgres.publish.encoding import text_mistake
from streamfw_postgres.schema.headers import encode, readable
from streamfw_postgres.schema.identifiers import placed
from streamfw_postgres.sessions.dedicated import DedicatedConnection

from .tracked_tables import TRACKED as TABLES
from .tracked_tables import TrackedStatements

__all__ = ["PostgresTrackedMessages", "PostgresTrackedStore"]

Row: TypeAlias = tuple[str, str, float, "str | None", "bytes | None", bytes, str]
Receipt: TypeAlias = tuple[str, "str | None"]


def _rows(broker: str, messages: Sequence[Outgoing], again: float) -> list[Row]:
    """Raises `BrokerRefused` for text that the table cannot hold, so that a transaction stays usable."""
    for message in messages:
        if mistake := text_mistake(message.message_id) or text_mistake(message.key or ""):
            raise BrokerRefused(mistake)
    try:
        return [
            (m.message_id, broker, again, m.key, encode(m.headers), m.body, m.headers.get(TRACKED, "1"))
            for m in messages
        ]
    except UnicodeEncodeError:
        raise BrokerRefused("a header's name has lone surrogates, which are no text") from None


def _columns(rows: Sequence[Row | Receipt]) -> list[list[object]]:
    return [list(column) for column in zip(*rows, strict=True)]


class PostgresTrackedMessages(TrackedMessages):
    """See `TrackedMessages`. `ready` checks the table before the first statement. The statements of concurrent callers
    are combined."""

    def __init__(self, role: DedicatedConnection, schema: str, ready: Callable[[], Awaitable[None]]) -> None:
        self._role = role
        self._ready = ready
        names = ("ADD", "END", "DUE", "OVERDUE", "WAITING")
        self._sql = {name: placed(getattr(TrackedStatements, name), schema) for name in names}
        self._add = Combined[Row, None](self._added)
        self._end = Combined[Receipt, None](self._ended)

    async def add(self, broker: str, messages: Sequence[Outgoing], again: float) -> None:
        """See `TrackedMessages.add`."""
        await self._ready()
        await self._add(_rows(broker, messages, again))

    async def add_in(self, unit: StoreTransaction, broker: str, messages: Sequence[Outgoing], again: float) -> None:
        """See `TrackedMessages.add_in`."""
        await self._ready()
        await unit.execute(self._sql["ADD"], _columns(_rows(broker, messages, again)))

    async def acknowledge(self, receipts: Sequence[tuple[str, str]]) -> None:
        """See `TrackedMessages.acknowledge`. Text that the table cannot hold names no row."""
        await self._ready()
        if storable := [one for one in receipts if not text_mistake("".join(one))]:
            await self._end(storable)

    async def overdue(self) -> Sequence[tuple[str, float]]:
        """See `TrackedMessages.overdue`."""
        await self._ready()
        return [(broker, seconds) for broker, seconds in await self._role.fetch(self._sql["OVERDUE"])]

    async def end(self, ids: Sequence[str]) -> None:
        """See `TrackedMessages.end`."""
        await self._ready()
        await self._end([(one, None) for one in ids])

    async def due(self, broker: str, again: float, limit: int) -> Sequence[Message]:
        """See `TrackedMessages.due`."""
        await self._ready()
        rows = await self._role.fetch(self._sql["DUE"], broker, again, limit)
        rows.sort(key=lambda row: (row[4], row[0]))
        return [
            Message(
                name=broker,
                body=body,
                message_id=identity,
                key=key,
                timestamp=made.timestamp(),
                raw_headers=readable(headers),
            )
            for identity, key, headers, body, made in rows
        ]

    async def waiting(self) -> tuple[int, float]:
        """See `TrackedMessages.waiting`."""
        await self._ready()
        count, oldest = await self._role.row(self._sql["WAITING"])
        return count, oldest

    async def _added(self, rows: Sequence[Row]) -> Sequence[None]:
        await self._role.fetch(self._sql["ADD"], *_columns(rows))
        return [None] * len(rows)

    async def _ended(self, ids: Sequence[Receipt]) -> Sequence[None]:
        await self._role.fetch(self._sql["END"], *_columns(ids))
        return [None] * len(ids)


class PostgresTrackedStore(TrackedStore):
    """See `TrackedStore`."""

    def __init__(self, access: Access) -> None:
        self._access = access
        self._schema = access.settings.schema
        self._tracked: PostgresTrackedMessages | None = None

    def tracked(self) -> TrackedMessages:
        """See `TrackedStore.tracked`."""
        self._access.check_open()
        if self._tracked is None:
            self._tracked = PostgresTrackedMessages(
                self._access.shared("tracked messages"), self._schema, partial(self._access.require, TABLES)
            )
        return self._tracked
