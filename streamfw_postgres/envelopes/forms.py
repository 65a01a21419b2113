"""The envelopes ``change``, ``row`` and ``cloudevents``."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, Literal, TypeAlias, get_args
from urllib.parse import quote

import msgspec

from streamfw.change import Operation
from streamfw.message import CONTENT_TYPE, NO_HEADERS, TOMBSTONE, Headers, Message
from streamfw_postgres.wal.pgoutput import ChangedRow, Relation, Transaction
from streamfw_postgres.wal.row_json import RowJson, committed_at, json_object
from streamfw_postgres.wal.rows import key_of

Envelope: TypeAlias = Literal["change", "row", "cloudevents", "debezium"]
Part: TypeAlias = tuple[str | None, bytes, Headers]
"""The key, body and headers of a message."""
Form: TypeAlias = Callable[[ChangedRow, Message], Sequence[Part]]
"""Returns the messages of a change."""
INSERTS: Final = ("insert", "snapshot")
_OPERATION: Final = {name: Headers({"operation": name}) for name in get_args(Operation)}
_CLOUDEVENT: Final = Headers({CONTENT_TYPE: "application/cloudevents+json"})
_encode: Final = msgspec.json.encode


def id_suffix(row: ChangedRow) -> str:
    """Return the time of the commit for a message id, because a restored server uses positions again. A row that is
    copied again keeps its id."""
    return "" if row.operation == "snapshot" else f"@{round(row.transaction.committed_at * 10**6):x}"


class PlainForms:
    """The forms with the values of `Change`, for one table. `tombstones`: the target has them."""

    def __init__(self, relation: Relation, tombstones: bool) -> None:
        self._json = RowJson.plain(relation)
        self._inserted = self._json.inserted
        self._deleted = TOMBSTONE if tombstones else b"null"
        self._transaction: Transaction | None = None
        self._template = b""

    def change(self, row: ChangedRow, change: Message) -> Sequence[Part]:
        """Return a `Change`."""
        if row.operation not in INSERTS:
            return ((change.key, self._json.change(row), NO_HEADERS),)
        if row.transaction is not self._transaction:
            self._transaction = row.transaction
            self._template = self._json.template(row)
        after, key = self._inserted(row.data)
        return ((change.key, self._template % (after, b"null", key), NO_HEADERS),)

    def row(self, row: ChangedRow, change: Message) -> Sequence[Part]:
        """Return the new row. A new key becomes a delete and an insert, because consumers know the old one."""
        headers = _OPERATION[row.operation]
        if row.operation in INSERTS:
            return ((change.key, self._inserted(row.data)[0], headers),)
        old, new = row.images()
        if new is None:
            return () if old is None else ((change.key, self._deleted, headers),)
        after = json_object(self._json.columns, new)
        if old is not None and (old_key := key_of(row, old)) != change.key:
            return (old_key, self._deleted, _OPERATION["delete"]), (change.key, after, _OPERATION["insert"])
        return ((change.key, after, headers),)

    def cloudevent(self, row: ChangedRow, change: Message) -> Sequence[Part]:
        """Return an event of CloudEvents 1.0."""
        if row.operation in INSERTS:
            data = b'{"after":%b,"before":null,"key":%b}' % self._inserted(row.data)
        else:
            data = b'{"after":%b,"before":%b,"key":%b}' % self._json.parts(row)
        event = {
            "specversion": "1.0",
            "id": change.message_id + id_suffix(row),
            "source": f"/{quote(change.name, safe='$')}",
            "type": f"streamfw.{row.operation}",
            "subject": change.key or None,  # CloudEvents forbids an empty one
            "time": msgspec.Raw(committed_at(row)),
            "datacontenttype": "application/json",
            "data": msgspec.Raw(data),
        }
        return ((change.key, _encode(event), _CLOUDEVENT),)
