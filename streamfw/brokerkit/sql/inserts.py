"""Publishing into tables of the service. The async functions are work; see `database`."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final, TypeAlias

from streamfw.brokerkit.own_tables.options import QueueTable
from streamfw.brokerkit.own_tables.publishing import rejected
from streamfw.brokerkit.own_tables.routes import TableRoutes
from streamfw.errors import BrokerRefused, PublishError, Rejected
from streamfw.errors.publishes import caused
from streamfw.message import Outgoing

from .database import Session, slots
from .own_layout import OwnLayout

ReadLayout: TypeAlias = Callable[[Session, QueueTable], Awaitable[OwnLayout]]
_FRESH: Final = 60.0  # seconds for which a layout is trusted


class Inserts:
    """The routes of a broker, and what it knows about their tables. `read_layout` raises `BrokerRefused`."""

    def __init__(self, routes: TableRoutes, read_layout: ReadLayout) -> None:
        self.routes = routes
        self.read_layout = read_layout
        self._layouts: dict[QueueTable, tuple[float, OwnLayout]] = {}

    async def layout(self, session: Session, table: QueueTable, fresh: float | None = None) -> OwnLayout:
        """Return the layout of a table as it was at most `fresh` seconds ago, by default a minute."""
        known = self._layouts.get(table)
        if known is None or time.monotonic() - known[0] >= (_FRESH if fresh is None else fresh):
            known = time.monotonic(), await self.read_layout(session, table)
            self._layouts[table] = known
        return known[1]

    async def store(
        self,
        session: Session,
        refusal: Callable[[Outgoing], PublishError | None],
        table: QueueTable,
        messages: Sequence[Outgoing],
    ) -> list[PublishError | None]:
        """Insert a row for each message without a `refusal`. Return one answer per message."""
        began = time.monotonic()
        try:
            layout = await self.layout(session, table)
        except BrokerRefused as error:
            if error.transient:
                raise
            return [caused(rejected(table, one, str(error)), error) for one in messages]
        now = await session.now()
        answers = list[PublishError | None]()
        for message in messages:
            if (answer := refusal(message)) is None and (answer := await _insert(session, layout, message, now)):
                stale = layout
                layout = await self.layout(session, table, time.monotonic() - began)
                if layout.facts != stale.facts:  # the table was altered
                    answer = await _insert(session, layout, message, now)
            answers.append(answer)
        return answers


async def _insert(session: Session, layout: OwnLayout, message: Outgoing, now: int) -> PublishError | None:
    try:
        why = await insert_row(session, layout, layout.new_row(message, now))
    except Rejected as error:
        return error
    return None if why is None else rejected(layout.table, message, why)


async def insert_row(session: Session, layout: OwnLayout, values: Mapping[str, object]) -> str | None:
    """Insert a row. Return why the table refuses it, or None."""
    row = values or {layout.table.ids[0]: None}
    columns = layout.columns
    sql = f"insert into {layout.sql} ({', '.join([columns[name].sql for name in row])}) values ({slots(row)})"
    try:
        await session.run(sql, list(row.values()))
    except Exception as error:
        if (why := layout.blame(error)) is None:
            raise
        return why
    return None
