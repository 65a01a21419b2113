"""The replication stream with its rows, or one value. The first byte selects which, and the type of all fields."""

import asyncio
from contextlib import suppress
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import msgspec

from streamfw.change import Change
from streamfw.codec.row_types import RowType
from streamfw_postgres.wal.pgoutput import ChangedRow, PgoutputDecoder, Relation
from streamfw_postgres.wal.rows import RowDecoder, change_as_json, key_of
from streamfw_postgres.wal.stream import ReplicationStream
from streamfw_postgres.wal.values import TEXT, built_in_types

from .debezium import FIELDS
from .inputs import recorded

TYPES = built_in_types()
OIDS = list(TYPES)
WANTED = [RowType(dict[str, field]).accepted_types("") for field in FIELDS]
ROWS = Change, msgspec.defstruct("Row", [("id", Any, None), ("n", int | None, None), ("big", str, "")])
TRANSPORT = SimpleNamespace(**dict.fromkeys(("pause_reading", "resume_reading", "close", "abort"), lambda: None))
TRANSPORT.set_protocol, TRANSPORT.is_closing = lambda _: None, lambda: True
CONNECTION = Mock(_transport=TRANSPORT)


def seeds():
    values = {}
    for stream in recorded("pgoutput"):
        yield b"\xff" + stream
        for row in PgoutputDecoder().read(stream, 0)[0]:
            for column, raw in (
                zip(row.relation.columns, row.images()[1] or (), strict=False) if type(row) is ChangedRow else ()
            ):
                if isinstance(raw, bytes) and len(raw) < 200:
                    values[bytes([OIDS.index(column.type_oid if column.type_oid in TYPES else 25)]) + raw] = None
    yield from values


def parse(data):
    if data and data[0] < len(OIDS):
        _value(TYPES[OIDS[data[0]]], data[1:])
    else:
        asyncio.run(_stream(data[1:]))


def _value(kind, raw):
    for convert in kind.json, *map(kind.converter, WANTED):
        with suppress(ValueError, OverflowError):  # the caller names the column
            convert(raw)


async def _stream(data):
    stream = ReplicationStream(CONNECTION, 1 << 20, 60)
    stream.data_received(data[: len(data) // 2])
    stream.data_received(data[len(data) // 2 :])
    for event in stream.take(20):
        if isinstance(event, Relation):
            event.types = tuple(TYPES.get(column.type_oid, TEXT) for column in event.columns)
        elif isinstance(event, ChangedRow):
            for read in key_of, change_as_json, *map(RowDecoder, ROWS):
                with suppress(ValueError, msgspec.DecodeError):
                    read(event)
