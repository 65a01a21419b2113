"""0, False and an empty text are values, which nothing may take for a missing one."""

import asyncio
import enum
from typing import Annotated, Any

import pytest

from streamfw import App, Backoff, Batch, DeadLetter, Drop, Header, Message, Retry, Switch, subscriber
from streamfw.errors import PartialFailure
from streamfw.testing import TestApp

VALUES = [0, 0.0, "", False, [], {}, None]
AN_HOUR = Backoff(first=3600, max=3600, jitter=False)


class Version(enum.Enum):
    FIRST = 0


async def test_a_body_and_a_reply():
    batched = []

    @subscriber("echo")
    async def echo(value: Any) -> Any:
        return value

    @subscriber("batches", batch=Batch(3))
    async def collect(values: list[Any]) -> None:
        batched.extend(values)

    async with TestApp(App(echo, collect)) as tb:
        replies = [await tb.app.request("echo", value, Any) for value in VALUES]
        await tb.app.publish_many("batches", VALUES)
        await tb.settle()
    assert repr(replies) == repr(batched) == repr(VALUES)


async def test_a_header_and_its_default():
    seen = []

    @subscriber("orders")
    async def ship(
        order: int,
        note: Annotated[str, Header("note")] = "none",
        count: Annotated[int, Header("count")] = 1,
        signature: Annotated[bytes | None, Header("signature")] = None,
        missing: Annotated[int, Header("missing")] = 0,
    ) -> None:
        seen.append((note, count, signature, missing))

    async with TestApp(App(ship)) as tb:
        await tb.publish("orders", 1, headers={"note": "", "count": "0", "signature": b""})
        await tb.settle()
    assert seen == [("", 0, b"", 0)]


@pytest.mark.parametrize("order", [None, "key"])
@pytest.mark.parametrize("ending", [Retry(after=0), Retry(after=0.0, counted=False), KeyError()], ids=repr)
async def test_a_retry_without_a_pause_does_not_get_the_backoff(ending, order):
    endings = [None, ending, ending]

    @subscriber("orders", ordered_by=order, backoff=AN_HOUR, on_error={KeyError: Retry(after=0)})
    async def ship(order: int) -> object:
        return endings.pop()

    async with TestApp(App(ship), raise_errors=False) as tb:
        await tb.publish("orders", 1, key="ada")
        await tb.advance(1)
    tb.assert_acked(ship, times=1)


@pytest.mark.parametrize("key", ["", 0])
async def test_a_key_keeps_its_order(key):
    done = []

    @subscriber("orders", ordered_by="key", workers=3)
    async def ship(seconds: int, message: Message) -> None:
        await asyncio.sleep(seconds)
        if seconds == 3 and message.attempt == 1:
            raise Retry(after=5)
        done.append(seconds)

    async with TestApp(App(ship)) as tb:
        await tb.app.publish_many("orders", [3, 2, 1], key=key)
        await tb.advance(20)
    assert done == [3, 2, 1]


async def test_the_first_message_of_a_batch_can_fail_alone_and_without_a_reason():
    @subscriber("prices", batch=Batch(3, wait=60))
    async def check(prices: list[int]) -> None:
        raise PartialFailure({0: DeadLetter("")})

    async with TestApp(App(check)) as tb:
        await tb.app.publish_many("prices", [0, 1, 2])
        await tb.settle()
    assert [one.value for one in tb.dead_letters(check)] == [0]
    tb.assert_acked(check, times=2)


@pytest.mark.parametrize(
    ("by", "case", "value"),
    [
        (Header("type"), "", ""),
        *[("type", value, value) for value in ("", 0, False)],
        ("type", Version.FIRST, 0),
        *[(lambda message, value=value: value, value, value) for value in ("", 0, False)],
        (lambda message: Version.FIRST, 0, 0),
    ],
)
async def test_the_type_of_an_event(by, case, value):
    orders = Switch("orders", by=by, otherwise=Drop, publishes="others")

    @orders.case(None)
    async def without_type(event: dict) -> int:
        return 1

    @orders.case(case, publishes=None)
    async def with_type(event: dict) -> int:
        return 1

    async with TestApp(App(orders)) as tb:
        await tb.publish("orders", {"type": value}, headers={"type": ""})
        await tb.settle()
    tb.assert_acked(with_type, times=1)
    assert not tb.published("others")
