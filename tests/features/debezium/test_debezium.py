"""Events that Debezium 3.7 wrote, with and without schema."""

import base64
import datetime as dt
import enum
import gzip
import json
import uuid
from collections import Counter
from decimal import Decimal
from pathlib import Path
from typing import Any

import msgspec
import pytest

from streamfw import App, subscriber
from streamfw.change import Change
from streamfw.debezium import DebeziumEnvelope
from streamfw.testing import TestApp

EVENTS = [
    json.loads(line)
    for line in gzip.decompress((Path(__file__).parent / "debezium-events.jsonl.gz").read_bytes()).splitlines()
]


class Mood(enum.Enum):
    SAD = "sad"
    OK = "ok"
    HAPPY = "happy"


class Everything(msgspec.Struct):
    id: int
    n: Decimal
    ts: dt.datetime
    ts3: dt.datetime
    tstz: dt.datetime
    d: dt.date
    t: dt.time
    u: uuid.UUID
    j: dict[str, Any]
    ia: list[int | None]
    b: bytes
    ok: bool
    f8: float
    e: Mood
    nul: str | None
    big: str | msgspec.UnsetType = msgspec.UNSET


def bodies(topic: str) -> list[bytes]:
    return [event["value"].encode() for event in EVENTS if event["topic"] == topic and event["value"]]


@pytest.mark.parametrize("form", ["plain", "schema"])
def test_every_operation(form: str) -> None:
    class Row(msgspec.Struct):
        id: int
        k: str
        v: dict[str, Any] | None

    decode = DebeziumEnvelope().decoder(Change[Row])
    changes = [decode(body) for body in bodies(f"{form}.public.evt_full")]
    assert {one.operation for one in changes} <= {"insert", "update", "delete", "truncate", "snapshot"}
    assert Counter(one.operation for one in changes)["update"] >= 1
    (updated,) = [one for one in changes if one.operation == "update"][:1]
    assert (updated.table, updated.before, updated.after) == (
        "evt_full",
        Row(1, "k1", {"v": 1}),
        Row(1, "k1", {"v": 2}),
    )
    assert updated.committed_at.year == 2026
    assert updated.lsn
    assert updated.xid


@pytest.mark.parametrize("form", ["plain", "schema"])
def test_values_of_many_types(form: str) -> None:
    decode = DebeziumEnvelope(columns={"ts3": "timestamp(3)"} if form == "plain" else {}).decoder(Change[Everything])
    found = [json.loads(body) for body in bodies(f"{form}.public.evt_types")]
    whole = next(one for one in found if (one.get("payload", one)["after"] or {}).get("e"))
    change = decode(json.dumps(whole).encode())
    row = change.after
    assert row == Everything(
        id=row.id,
        n=Decimal("12345678901234567890.123456789"),
        ts=dt.datetime(2024, 2, 29, 12, 34, 56, 789_012),
        ts3=dt.datetime(2024, 2, 29, 12, 34, 56, 789_000),
        tstz=dt.datetime(2024, 2, 29, 9, 34, 56, 789_012, dt.UTC),
        d=dt.date(2024, 2, 29),
        t=dt.time(23, 59, 59, 999_999),
        u=uuid.UUID("123e4567-e89b-12d3-a456-426614174000"),
        j={"a": [1, 2, None], "b": 1, "s": 'é\x07"x"'},
        ia=[1, None, 3],
        b=base64.b64decode("3q2+7w=="),
        ok=True,
        f8=1e300,
        e=Mood.HAPPY,
        nul=None,
    )


def test_a_scale_that_is_only_in_the_schema() -> None:
    class Row(msgspec.Struct):
        n2: Decimal | None

    with_schema = next(body for body in bodies("schema.public.evt_types") if b"/h3G" in body)
    assert DebeziumEnvelope().decoder(Row)(with_schema) == Row(Decimal("-1234.50"))
    without = next(body for body in bodies("plain.public.evt_types") if b"/h3G" in body)
    with pytest.raises(ValueError, match=r"set decimal\.handling\.mode=string"):
        DebeziumEnvelope().decoder(Row)(without)


def test_what_is_no_change() -> None:
    decode = DebeziumEnvelope().decoder(Change)
    for topic in ("plain.transaction", "schema.transaction", "plain.message"):
        with pytest.raises(ValueError, match="no change of a row"):
            decode(bodies(topic)[0])
    deleted = next(body for body in bodies("plain.public.evt_types") if b'"after":null' in body)
    with pytest.raises(ValueError, match="a delete has no new row"):
        DebeziumEnvelope().decoder(dict)(deleted)


async def test_a_subscriber() -> None:
    seen: list[Change[dict[str, Any]] | None] = []

    @subscriber("plain.public.evt_full", codec=DebeziumEnvelope())
    async def follow(change: Change[dict[str, Any]] | None) -> None:
        seen.append(change)

    async with TestApp(App(follow, broker="kafka://localhost")) as tb:
        await tb.publish("plain.public.evt_full", msgspec.Raw(bodies("plain.public.evt_full")[0]))
        await tb.settle()
    assert seen[0] is not None
    assert seen[0].operation == "snapshot"
