"""Dates in bodies and headers while freezegun or time-machine stops the clock."""

import dataclasses
import datetime as dt
from contextlib import nullcontext
from typing import Annotated, TypedDict

import msgspec
import pydantic
import pytest
import time_machine
from freezegun import freeze_time

from streamfw import App, Header, subscriber
from streamfw.codec import JsonCodec, MsgpackCodec
from streamfw.testing import SyncTestApp, TestApp

NOON = dt.datetime(2030, 5, 17, 12, 0, 0, 250, tzinfo=dt.UTC)
CLOCKS = {"freezegun": lambda: freeze_time(NOON), "time-machine": lambda: time_machine.travel(NOON, tick=False)}

pytestmark = pytest.mark.slow  # freezegun searches all modules


@pytest.fixture(params=CLOCKS)
def frozen(request):
    return CLOCKS[request.param]


def new_classes():
    """Return classes that msgspec has not seen, because it remembers the annotations of each."""

    @dataclasses.dataclass
    class Plain:
        at: dt.datetime  # evaluated late, as with `from __future__ import annotations`
        days: list[dt.date]
        until: dt.datetime | None

    class Struct(msgspec.Struct):
        at: dt.datetime
        days: list[dt.date]
        until: dt.datetime | None

    class Typed(TypedDict):
        at: dt.datetime
        days: list[dt.date]
        until: dt.datetime | None

    return [Plain, Struct, Typed]


class Model(pydantic.BaseModel):
    at: dt.datetime
    days: list[dt.date]
    until: dt.datetime | None


def fields_at(now):
    return {"at": now, "days": [now.date()], "until": now + dt.timedelta(hours=1)}


@pytest.mark.sampled
@pytest.mark.parametrize("codec", [JsonCodec(), MsgpackCodec()], ids=["json", "msgpack"])
@pytest.mark.parametrize("defined", ["before", "while frozen"])
def test_a_body_is_the_same_with_a_frozen_clock_and_after_it(frozen, codec, defined):
    with frozen() if defined == "while frozen" else nullcontext():
        classes = [*new_classes(), Model]
    expected = [codec.encode(kind(**fields_at(NOON))) for kind in classes]
    with frozen():
        for kind, body in zip(classes, expected, strict=True):
            value = kind(**fields_at(dt.datetime.now(dt.UTC)))
            assert codec.encode(value) == body
            assert codec.decoder(kind)(body) == value
    for kind, body in zip(classes, expected, strict=True):
        assert codec.decoder(kind)(body) == kind(**fields_at(NOON))


def shop(received):
    order = new_classes()[0]

    @subscriber("orders", publishes="shipped")
    async def ship(body: order, due: Annotated[dt.date, Header("due")]) -> dt.datetime:
        received.append((body.at, due))
        return dt.datetime.now(dt.UTC)

    return App(ship, name="shop"), order


async def test_an_app_runs_under_a_frozen_clock(frozen):
    received = []
    with frozen():
        app, order = shop(received)
        async with TestApp(app) as tb:
            await tb.publish("orders", order(**fields_at(dt.datetime.now(dt.UTC))), headers={"due": "2030-05-18"})
            await tb.settle()
            tb.assert_published("shipped", dt.datetime.now(dt.UTC))
    assert received == [(NOON, dt.date(2030, 5, 18))]


def test_a_wrong_date_is_still_a_dead_letter(frozen):
    with frozen():
        app, _ = shop([])
        with SyncTestApp(app, raise_errors=False) as tb:
            tb.publish("orders", {"at": "noon", "days": [], "until": None}, headers={"due": "2030-05-18"})
            tb.settle()
            tb.assert_dead_lettered("orders", times=1, reason="$.at")
