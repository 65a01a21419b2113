"""A service's own tables in memory, where their rows are messages."""

from __future__ import annotations

import itertools
from collections.abc import Set
from datetime import UTC, datetime
from uuid import UUID

import msgspec

from streamfw.brokerkit.own_tables.decoding import RowBodies
from streamfw.brokerkit.own_tables.options import QueueTable
from streamfw.brokerkit.own_tables.publishing import fields_of
from streamfw.brokerkit.own_tables.routes import TableRoutes
from streamfw.codec.frozen_time import encode_date
from streamfw.codec.row_types import ANY
from streamfw.message import Outgoing

_encode = msgspec.json.Encoder(decimal_format="number", enc_hook=encode_date).encode


class MemoryRows:
    """Makes messages look as they would after a way through their table. `decoders`: by the name of a subscriber."""

    def __init__(self, routes: TableRoutes) -> None:
        self.routes = routes
        self._ids = itertools.count(1)
        self.decoders: dict[str, RowBodies] = {}

    def arrived(self, message: Outgoing) -> Outgoing:
        """Return a message with the name of its table's subscriber, and with values for the id and the roles."""
        if (table := self.routes.table_of(message.name)) is None:
            return message
        names = [one.name for one in self.routes.readers() if one.table.table == table.table]
        name = message.name if table.queue or message.name in names else names[0]
        if table.payload is not None:
            return msgspec.structs.replace(message, name=name)
        row = self._stored_row(table, name, message)
        key = None if table.key is None or row.get(table.key) is None else str(row[table.key])
        return msgspec.structs.replace(message, name=name, key=key, body=_encode(row))

    def _stored_row(self, table: QueueTable, name: str, message: Outgoing) -> dict[str, object]:
        """Return the fields of a message, the columns for its options, and the defaults that a database would add."""
        row = fields_of(table, message)
        number = next(self._ids)
        now = datetime.now(UTC)
        fields = self.decoders[name].fields if name in self.decoders else {}
        identity = _id_as(fields.get(table.ids[-1], ANY), number)
        options = {table.queue: message.name, table.key: message.key, table.priority: message.priority or None}
        row |= {column: value for column, value in options.items() if column and value is not None}
        usual = {table.attempts: 0, table.priority: 0, table.due: now, table.created: now, table.order: number}
        defaults: dict[str | None, object] = {column: value for column, value in usual.items() if column in fields}
        defaults |= {table.ids[-1]: identity, table.message_id: message.message_id, table.status: table.status_pending}
        row |= {column: value for column, value in defaults.items() if column and row.get(column) is None}
        return row


def _id_as(types: Set[object], number: int) -> UUID | str | int:
    """Return the number of a row in one of the types that its handler accepts."""
    if UUID in types:
        return UUID(int=number)
    return str(number) if types == {str} else number
