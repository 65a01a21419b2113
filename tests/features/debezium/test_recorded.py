"""`capture` and `Wal` against the records that Debezium 3.7 made of the same writes."""

import dataclasses
import datetime as dt
import uuid
from collections import defaultdict
from decimal import Decimal
from typing import Any, TypedDict

import msgspec
import pydantic
import pytest

from streamfw import App, Message, subscriber
from streamfw.change import Change
from streamfw.debezium import DebeziumEnvelope
from streamfw.memory import MemoryBroker
from streamfw_postgres import Wal
from streamfw_postgres.wal.rows import RowDecoder
from tests.brokers.postgres.wal.kit import app_of
from tests.features.debezium.oracle import FORMS, RECORDED_WRITES, capturing, differences, record, recorded
from tests.features.debezium.writes import BEFORE, LARGE, TABLES, column
from tests.helpers import eventually

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("migrated")]


class WithTombstones(MemoryBroker):
    capabilities = msgspec.structs.replace(MemoryBroker.capabilities, tombstones=True)


@pytest.mark.sampled
@pytest.mark.postgres
@pytest.mark.parametrize("form", FORMS)
async def test_capture_writes_what_debezium_wrote(database, sql, monkeypatch, form):
    ours = defaultdict(list)

    async def forward(self, messages, **options):
        for one in messages:
            ours[one.name.removeprefix("our.")].append(record(one.key, one.body, one.headers.pairs))
        return [None] * len(messages)

    monkeypatch.setattr(App, "forward", forward)
    theirs = {f"{form}.{table}": recorded()[f"{form}.{table}"] for table in TABLES}
    await database.administer("create extension vector")
    await sql.execute(";".join(BEFORE))
    async with capturing(database, sql, WithTombstones(), form):
        for statement in RECORDED_WRITES:
            await sql.execute(statement)
        await eventually(lambda: all(len(ours[topic]) >= len(theirs[topic]) for topic in theirs))
    assert [topic + one for topic in theirs for one in differences(theirs[topic], ours[topic], same_run=False)] == []


FIELDS = {
    **dict.fromkeys(("timestamp", "timestamp(0)", "timestamp(3)"), (dt.datetime, str, Any)),
    **dict.fromkeys(("time", "time(3)"), (dt.time, str)),
    "timestamptz": (dt.datetime,),
    "date": (dt.date, str, Any),
    "numeric": (Decimal, int),
    "numeric(20,2)": (Decimal, int, float, str, Any),
    "numeric(5)": (int, str),
    "money": (Decimal, float),
    "jsonb": (Any, dict[str, Any], str),
    "json": (Any,),
    "hstore": (dict[str, str | None],),
    "bytea": (bytes, str),
    "bit(17)": (str,),
    "numeric(20,2)[]": (list[Decimal | None],),
    "timestamp(3)[]": (list[dt.datetime | None],),
    "jsonb[]": (list[dict[str, Any] | None],),
    "bytea[]": (list[bytes | None],),
}
UNAMBIGUOUS = {
    "uuid": (uuid.UUID,),
    "point": (str,),
    "bit(1)": (bool, str),
    "vector(2)": (list[float],),
    "float8": (float,),
    "text": (str,),
    "timetz(3)": (dt.time,),
    "int4[]": (list[int | None],),
}


def _row_types(name, hint):
    yield msgspec.defstruct("Row", [(name, hint)])
    yield dataclasses.make_dataclass("Row", [(name, hint)])
    yield pydantic.create_model("Row", __config__={"allow_inf_nan": True}, **{name: (hint, ...)})
    yield TypedDict("Row", {name: hint})


def _field(decode, body, name):
    try:
        row = decode(body)
    except (ValueError, msgspec.ValidationError) as error:
        return "declare it" if "columns=" in str(error) else "no value"
    value = row[name] if isinstance(row, dict) else getattr(row, name)
    return "NaN" if value != value else value


def _events(form, table):
    return [(one["value"].encode(), one["key"]) for one in recorded()[f"{form}.public.{table}"] if one["value"]]


@pytest.mark.long
@pytest.mark.postgres
async def test_a_handler_sees_equal_values_from_both_sources(database, sql):
    counts = {
        "scalars": 20,
        "arrays": 3,
        "whole": 4,
        "required": 2,
        "defaults": 3,
        "long_key": 3,
        "included": 3,
        "keyless": 3,
    }
    logged = defaultdict(list)

    async def note(message: Message) -> None:
        logged[message.name].append(message.body)

    for table in counts:
        subscriber(Wal(table, slot=database.database), ordered_by="partition")(note)
    await database.administer("create extension vector")
    await sql.execute(";".join(BEFORE))
    async with app_of(database, note).running():
        for statement in RECORDED_WRITES:
            await sql.execute(statement)
        await eventually(lambda: {table: len(rows) for table, rows in logged.items()} == counts)
    for kind, hints in (FIELDS | UNAMBIGUOUS).items():
        table = "arrays" if kind.endswith("[]") else "scalars"
        for hint in hints:
            _compare_values(kind, hint, table, logged[table])
    for table in list(counts)[2:]:
        for form in ("plain", "schema"):
            decode = DebeziumEnvelope().decoder(Change | None)
            theirs = [decode(*event) for event in _events(form, table)]
            ours = [RowDecoder(Change | None)(row) for row in logged[table]]
            for place in (0, 1, -1):
                one, other = ((side[place].operation, side[place].key, side[place].before) for side in (theirs, ours))
                assert one == other, (table, form)


def _compare_values(kind, hint, table, rows):
    name, first = column(kind), None
    for row_type in _row_types(name, hint | None):
        wal = RowDecoder(row_type)
        ours = [_field(wal, row, name) for row in rows]
        first = first or ours
        assert ours == first, (kind, hint, row_type.__mro__)
        assert any(one not in (None, "no value") for one in ours), (kind, hint)
        declared = {name: kind} if kind in FIELDS else {}
        for form, columns in (("schema", {}), ("string", {}), ("plain", declared), ("plain", None)):
            if columns is None and (hint is Any or (hint is str and kind == "bit(17)")):
                continue  # nothing says what the value means
            decode = DebeziumEnvelope(columns=columns).decoder(row_type)
            for (body, _), expected in zip(_events(form, table), ours, strict=True):
                found = _field(decode, body, name)
                # Debezium has no NaN or infinity in precise decimals.
                lost = found in (None, "NAN") and str(expected) in ("NaN", "Infinity", "-Infinity", "no value")
                assert (
                    found == expected or (lost and "numeric" in kind) or (columns is None and found == "declare it")
                ), (kind, hint, form, columns)


@pytest.mark.parametrize("form", ["plain", "schema"])
def test_no_placeholder_arrives_as_data(form):
    after = DebeziumEnvelope().decoder(dict)(_events(form, "large")[1][0])
    assert [kind for kind in LARGE if after.get(column(kind)) is not None] == []
