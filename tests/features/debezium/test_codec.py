"""`DebeziumEnvelope` without a schema: the value, or an error that names the declaration."""

import dataclasses
import datetime as dt
import json
from decimal import Decimal

import pydantic
import pytest

from streamfw import App, Batch, subscriber
from streamfw.change import Change
from streamfw.debezium import DebeziumEnvelope
from streamfw.testing import TestApp


def event(op, **rows):
    return json.dumps({"op": op, "source": {"schema": "public", "table": "orders"}, **rows}).encode()


def read(value, hint, **columns):
    row = dataclasses.make_dataclass("Row", [("v", hint)])
    return DebeziumEnvelope(columns=columns).decoder(row)(event("c", after={"v": value})).v


@pytest.mark.parametrize(
    ("value", "declared", "expected"),
    [
        (253402214400000, "timestamp(3)", dt.datetime(9999, 12, 31)),
        (31536000000000, "TIMESTAMP without time zone", dt.datetime(1971, 1, 1)),
        (31536000000, "timestamp(3) with time zone", dt.datetime(1971, 1, 1, tzinfo=dt.UTC)),
        (43200000, "time(3)", dt.time(12)),
        ("AeJA", "numeric(12, 2)", "1234.56"),
        ("/h3G", "money", "-1234.50"),
        ("1234", "numeric(12,2)", Decimal("-26588.24")),
        ("1234", "numeric(12,2)", -26588.24),
        ("1234", "numeric(9)", -2658824),
        ("12345678", "numeric", 12345678),
        ("AIA=", "decimal(5)", "128"),
        ("eBay", "text", "eBay"),
        ("eBay", "char(4)", "eBay"),
        ("00ff" * 4, "hex", b"\0\xff" * 4),
    ],
)
def test_an_ambiguous_value_needs_its_type(value, declared, expected):
    with pytest.raises(ValueError, match=r"column 'v': .*DebeziumEnvelope\(columns=\{'v': "):
        read(value, type(expected))
    assert read(value, type(expected), v=declared) == expected


@pytest.mark.parametrize(
    ("text", "declared", "expected"),
    [
        ("12345678901234567.89", None, Decimal("12345678901234567.89")),
        ("9007199254740993.00", None, 9007199254740993),
        ("1.10", "numeric(5,2)", "1.10"),
        ("12", "numeric(5)", "12"),
        ("4.9E-324", None, 5e-324),
        ('"-_-_"', None, b"\xfb\xff\xbf"),
        ('"+/+/"', None, b"\xfb\xff\xbf"),
        ('"P0Y1M3DT4H5M-6.78S"', None, dt.timedelta(33, hours=4, minutes=5, seconds=-6.78)),
        ('"2019-07-09Z"', None, dt.date(2019, 7, 9)),
        ('"2019-07-09T02:00:00Z"', "timestamp", dt.datetime(2019, 7, 9, 2)),
        ('"13:00:00Z"', "timetz", dt.time(13, tzinfo=dt.UTC)),
        ("5", "bigint", 5),
    ],
)
def test_other_modes_of_the_connector(text, declared, expected):
    row = dataclasses.make_dataclass("Row", [("v", type(expected))])
    decode = DebeziumEnvelope(columns=declared and {"v": declared}).decoder(row)
    assert decode(event("c", after={"v": "?"}).replace(b'"?"', text.encode())).v == expected


def test_only_digits_that_are_no_base64_show_the_mode_of_the_connector():
    decode = DebeziumEnvelope().decoder(dict[str, Decimal])
    assert decode(event("c", after={"v": "NAN"}))["v"].is_nan()
    with pytest.raises(ValueError, match="may be Base64"):
        decode(event("c", after={"v": "1234"}))
    assert [decode(event("c", after={"v": text}))["v"] for text in ("12", "1234")] == [12, 1234]


@pytest.mark.parametrize(
    "value",
    [
        b"1e999999999",
        b'"1.e999999999"',
        b'{"scale":999999999,"value":"AQ=="}',
        pytest.param(b"[" * 2_000_000, id="deep"),
    ],
)
def test_a_value_that_would_fill_the_memory(value):
    with pytest.raises(ValueError, match=r"range of Postgres|RecursionError|nested"):
        DebeziumEnvelope().decoder(dict[str, int])(event("c", after={"v": "?"}).replace(b'"?"', value))


def test_other_values_need_none():
    assert read(60_000_000, dt.timedelta) == dt.timedelta(minutes=1)
    assert read(1709210096000000, pydantic.NaiveDatetime) == dt.datetime(2024, 2, 29, 12, 34, 56)
    for text in ("milk", "Anna", "PAID", "2026", "McDonald", "+49301234567", "", "tea"):
        assert read(text, str) == text


@pytest.mark.parametrize("name", ["v", '"v"', "orders.v", "public.orders.v", '"public"."orders"."v"'])
def test_spellings_of_a_column(name):
    assert read(1000, dt.time, **{name: "time(3)"}) == dt.time(0, 0, 1)


@pytest.mark.parametrize(
    ("columns", "error"),
    [
        ({"vv": "date"}, "'vv', which 'public.orders' lacks; known are "),
        ({"ordrs.v": "date"}, "names table 'ordrs', and the event is from 'public.orders'"),
        ({"shop.orders.v": "date"}, "names table 'shop.orders'"),
        ({"orders.v": "date", "items.w": "date"}, "give each table its own codec"),
        ({"orders.v": "date", "v": "date"}, "declared twice"),
        ({"orders.": "date"}, "is none of column"),
        ({"v": "timestmp"}, "did you mean 'timestamp'"),
    ],
)
def test_no_declaration_is_ignored(columns, error):
    with pytest.raises(ValueError, match=error):
        read(1, int, **columns)


def test_a_declared_identity_decides_about_the_old_row():
    def before(identity, row):
        return DebeziumEnvelope(replica_identity=identity).decoder(Change)(event("d", before=row), '{"id":1}').before

    assert before("default", {"id": 1, "state": "new"}) is None
    assert before("full", {"id": 1, "state": ""}) == {"id": 1, "state": ""}
    assert before(None, {"id": 1, "item": "", "state": "new"}) is None


class Order(pydantic.BaseModel):
    id: int
    item: str


async def test_the_key_comes_from_the_message():
    seen = []

    @subscriber("orders", codec=DebeziumEnvelope())
    async def one(change: Change[Order] | None) -> None:
        seen.append(change)

    @subscriber("orders", codec=DebeziumEnvelope(), batch=Batch(5), group="many")
    async def many(changes: list[Change[Order] | None]) -> None:
        seen.extend(changes)

    async with TestApp(App(one, many)) as tb:
        await tb.publish("orders", event("c", after={"id": 0, "item": "tea"}), key='{"id":0}')
        await tb.publish("orders", event("d", before={"id": 0, "item": ""}), key='{"id":0}')
        await tb.settle()
        seen += [received.value for received in tb.received(one)]
    assert [(change.key, change.before) for change in seen] == [({"id": 0}, None)] * 6


@pytest.mark.parametrize(
    ("options", "text"),
    [({"replica_identity": "index"}, "'default' or 'full' is needed"), ({"columns": ["at"]}, "names with types")],
)
def test_wrong_options(options, text):
    with pytest.raises(ValueError, match=text):
        DebeziumEnvelope(**options)


def test_other_json_is_no_event_except_as_bytes():
    with pytest.raises(ValueError, match="no change of a row"):
        DebeziumEnvelope().decoder(dict)(b"[1]")
    assert DebeziumEnvelope().decoder(bytes)(b"[1]") == b"[1]"


def test_a_large_unchanged_column_needs_a_default():
    with pytest.raises(ValueError, match="column 'v' is large and unchanged, so the event lacks it"):
        read("__debezium_unavailable_value", str)


def test_the_old_row_of_a_delete_is_given_only_if_it_fits_its_type():
    row = dataclasses.make_dataclass("Row", [("id", int), ("item", str), ("count", int)])
    decode = DebeziumEnvelope().decoder(Change[row])
    assert decode(event("d", before={"id": 1, "item": "tea", "count": 2})).before == row(1, "tea", 2)
    partial = decode(event("d", before={"id": 1, "item": "tea", "count": None}))
    assert (partial.before, partial.key) == (None, {"id": 1, "item": "tea"})


def test_a_time_of_day_with_too_many_digits():
    with pytest.raises(ValueError, match=r"is no time\(3\): correct its type"):
        read(43_200_000_000, dt.time, v="time(3)")
