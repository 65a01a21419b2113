"""Turns rows into JSON, without Python values in between.

For inserts, a function is generated per table. It reads the columns one after another, and copies the server's text
where that is JSON already, as for integers.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from functools import cached_property
from typing import Any, Final, NamedTuple

import msgspec

from .pgoutput import UNCHANGED, ChangedRow, Relation
from .values import Writer, text_json

_LENGTH: Final = struct.Struct("!i").unpack_from
_TEXT: Final = 116
_encode: Final = msgspec.json.encode


class JsonColumn(NamedTuple):
    """A column in a JSON object. `name`: in JSON. `null`, `unchanged`: the JSON for those values. None leaves the
    column out."""

    place: int
    name: bytes
    write: Writer
    null: bytes = b"null"
    unchanged: bytes | None = None


def literal(value: object) -> bytes:
    """Return the JSON of a value as a part of a ``%`` template."""
    return _encode(value).replace(b"%", b"%%")


def committed_at(row: ChangedRow) -> bytes:
    """Return the time of the commit in JSON."""
    return _encode(datetime.fromtimestamp(row.transaction.committed_at, UTC))


def json_object(columns: Sequence[JsonColumn], image: list[Any] | None) -> bytes:
    """Return some columns of one of `ChangedRow.images`."""
    if image is None:
        return b"null"
    pairs = []
    for place, name, write, null, unchanged in columns:
        raw = image[place]
        value = null if raw is None else unchanged if raw is UNCHANGED else write(raw)
        if value is not None:
            pairs.append(b"%b:%b" % (name, value))
    return b"{%b}" % b",".join(pairs)


class RowJson:
    """Writes the rows of one table, and their keys."""

    def __init__(self, columns: Sequence[JsonColumn], key: Sequence[JsonColumn]) -> None:
        self.columns = columns
        self.key = key

    @classmethod
    def plain(cls, relation: Relation) -> RowJson:
        """Return the one for the values of `Change`."""
        every = [JsonColumn(at, _encode(one.name), relation.types[at].json) for at, one in enumerate(relation.columns)]
        return cls(every, [one for one in every if relation.columns[one.place].key])

    def parts(self, row: ChangedRow) -> tuple[bytes, bytes, bytes]:
        """Return ``after``, ``before`` and ``key`` of a `Change`."""
        old, new = row.images()
        before = json_object(self.columns, old) if old is not None and row.has_old_row else b"null"
        return json_object(self.columns, new), before, json_object(self.key, old or new) if old or new else b"{}"

    @staticmethod
    def template(row: ChangedRow) -> bytes:
        """Return a `Change` with places for its `parts`."""
        return (
            b'{"operation":"%b","table":%b,"after":%%b,"before":%%b,"key":%%b,"committed_at":%b,"lsn":%d,"xid":%d}'
        ) % (
            row.operation.encode(),
            literal(row.relation.name),
            committed_at(row),
            row.transaction.lsn,
            row.transaction.xid,
        )

    def change(self, row: ChangedRow) -> bytes:
        """Return a `Change`."""
        return self.template(row) % self.parts(row)

    @cached_property
    def inserted(self) -> Callable[[bytes], tuple[bytes, bytes]]:
        """The function from the data of an insert to its row and its key."""
        names: dict[str, Any] = {"length": _LENGTH, "encode": _encode}
        variables = {one: f"v{number}" for number, one in enumerate((*self.columns, *self.key))}
        inline: dict[Writer, str] = {bytes: "d[a:p]", text_json: "encode(d[a:p].decode())"}
        lines = ["def read(d):", " p = 8"]
        for place in range(max((one.place + 1 for one in variables), default=0)):
            here = [(one, name) for one, name in variables.items() if one.place == place]
            names |= {f"write_{name}": one.write for one, name in here}
            lines += [f" if d[p] == {_TEXT}:", "  a = p + 5", "  p = a + length(d, p + 1)[0]"]
            lines += [f"  {name} = {inline.get(one.write, f'write_{name}(d[a:p])')}" for one, name in here]
            lines += [" else:", "  p += 1", *(f"  {name} = {one.null!r}" for one, name in here)]

        def expression(columns: Sequence[JsonColumn]) -> str:
            template = b"{%b}" % b",".join(one.name.replace(b"%", b"%%") + b":%b" for one in columns)
            return f"{template!r} % ({''.join(f'{variables[one]},' for one in columns)})"

        lines.append(f" return {expression(self.columns)}, {expression(self.key)}")
        exec("\n".join(lines), names)
        read: Callable[[bytes], tuple[bytes, bytes]] = names["read"]
        return read
