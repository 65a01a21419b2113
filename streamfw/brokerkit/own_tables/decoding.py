"""Decodes a row that is its own message. Its body is a JSON object, with bytes in Base64."""

from __future__ import annotations

from base64 import b64decode
from collections.abc import Collection

import msgspec

from streamfw.codec import JsonCodec
from streamfw.codec.row_types import ANY, RowType, Wanted, json_value


class RowBodies:
    """The decoder for one handler. It is as lenient as the column's type requires, for example with 0 and 1 as `bool`.
    Raises `TypeError` if rows cannot have this type."""

    def __init__(self, annotation: object) -> None:
        self._strict = JsonCodec().decoder(annotation)
        self._row = RowType(annotation)
        self._bytes = [name for name, field in self._row.fields.items() if field.wanted == {bytes}]

    def __call__(self, body: bytes) -> object:
        if self._row.by_pydantic:  # in JSON, it would round decimals and take Base64 as text
            values = json_value(body)
            decoded = {name: b64decode(values[name]) for name in self._bytes if isinstance(values.get(name), str)}
            return self._row.build(values | decoded)
        try:
            return self._strict(body)
        except msgspec.DecodeError:
            return self._row.build(json_value(body))

    @property
    def fields(self) -> dict[str, Wanted]:
        """The classes that the handler wants, by column."""
        return {name: field.wanted for name, field in self._row.fields.items()}

    def wanted(self, column: str) -> Wanted:
        """Return the classes that the handler wants for a column that it `takes`."""
        return self._row.wanted(column) or ANY

    def takes(self, column: str) -> bool:
        """Return whether the handler gets this column."""
        return self._row.wanted(column) is not None

    def mistakes(self, columns: Collection[str]) -> list[str]:
        """Return a sentence for each column that the handler needs and that is not among these."""
        return [
            f"there is no column {name!r}, which {self._row.type.__name__} needs: give the field a default, or name "
            "the column of the body with payload="
            for name, field in self._row.fields.items()
            if field.required and name not in columns
        ]
