"""The work of a `TestApp` grows linearly with the number of subscribers. These tests count calls."""

import sys
from collections import Counter

import pytest
from pydantic import BaseModel

from streamfw import App, Router, subscriber
from streamfw.jobs import Jobs
from streamfw.testing import TestApp


class Order(BaseModel):
    id: int


def new_handler(name, returns=None):
    async def handle(order: Order) -> returns: ...

    handle.__qualname__ = name
    return handle


def plain(size):
    return App(*(subscriber(f"q{n}")(new_handler(f"h{n}")) for n in range(size)), name="shop")


def publishing(size):
    return App(*(subscriber(f"q{n}", publishes=f"r{n}")(new_handler(f"h{n}", int)) for n in range(size)), name="shop")


def with_letter_handlers(size):
    marks = [subscriber(f"q{n}", attempts=2, on_dead_letter=new_handler(f"d{n}")) for n in range(size)]
    return App(*(mark(new_handler(f"h{n}")) for n, mark in enumerate(marks)), name="shop")


def publishing_router(size):
    router = Router(publishes="results")
    for n in range(size):
        router.subscriber(f"q{n}")(new_handler(f"h{n}", int if n == size - 1 else None))
    return App(router, name="shop")


def jobs(size):
    handlers = [subscriber(f"q{n}")(new_handler(f"h{n}")) for n in range(size)]
    return App(*handlers, name="shop", components=[Jobs(*handlers)])


async def calls_of_a_test(app):
    """Return the number of calls of each of streamfw's functions."""
    calls = Counter()

    def count(frame, event, value):
        if event in ("call", "c_call") and frame.f_globals.get("__name__", "").startswith("streamfw."):
            calls[frame.f_code.co_qualname if event == "call" else f"{frame.f_code.co_qualname}: {value.__name__}"] += 1

    sys.setprofile(count)
    try:
        async with TestApp(app) as tb:
            await tb.publish("q0", Order(id=1))
            await tb.settle()
    finally:
        sys.setprofile(None)
    return calls


@pytest.mark.slow
@pytest.mark.parametrize("new_app", [plain, publishing, with_letter_handlers, publishing_router, jobs])
async def test_no_function_is_called_for_each_pair_of_subscribers(new_app):
    few, many = [await calls_of_a_test(new_app(size)) for size in (4, 24)]
    # Six times the subscribers make 6 times the calls of a linear step, and at least 30 times those of a quadratic one.
    assert {name: count for name, count in many.items() if count > 15 * few[name] and count > 200} == {}


@pytest.mark.slow
async def test_equal_work_is_done_once_for_all_subscribers():
    await calls_of_a_test(plain(1))  # fills the caches of the process
    one = await calls_of_a_test(plain(1))
    calls = await calls_of_a_test(plain(5))
    assert calls["JsonCodec.decoder"] == 1
    assert calls["_models_in"] == one["_models_in"] > 0
    assert calls["hints_of"] == 2 * 5  # for the parameters and the result, whose functions a decorator can make differ
    assert calls["signature_of"] == 5
    assert calls["faststream_mistake"] == 5
    assert calls["option_mistakes"] == 5


async def test_a_subscriber_without_limits_makes_no_parts_for_them():
    assert (await calls_of_a_test(plain(1)))["Reservations.__init__"] == 0


async def test_the_promises_of_the_broker_are_not_worked_out_for_each_subscriber():
    one, five = [await calls_of_a_test(plain(size)) for size in (1, 5)]
    assert five["standing_of"] == one["standing_of"]
