"""Callers that share a statement each get their own answers, and no item is stored twice or left out."""

import asyncio

import pytest

from streamfw.brokerkit.combining import Combined
from streamfw.errors import BrokerRefused, BrokerUnavailable


async def test_callers_beyond_a_full_call_follow_in_order():
    calls = []

    async def store(items):
        calls.append(items)
        return items

    sent = [["a"] * 600, ["b"] * 1200, ["c"], ["d"]]
    assert await asyncio.gather(*map(Combined(store), sent)) == sent
    assert calls == [sent[0], sent[1], ["c", "d"]]


@pytest.mark.parametrize("error", [BrokerRefused("nothing is stored"), BrokerUnavailable("all may be stored")])
async def test_callers_are_tried_alone_only_after_a_refusal(error):
    async def store(items):
        if "bad" in items:
            raise error
        return items

    answers = await asyncio.gather(*map(Combined(store), [["a"], ["bad"], ["c"]]), return_exceptions=True)
    assert answers == ([["a"], error, ["c"]] if isinstance(error, BrokerRefused) else [error] * 3)


@pytest.mark.parametrize(("gathers", "calls"), [(False, 20), (True, 11)])
async def test_gathering_joins_callers_that_would_alternate(gathers, calls):
    groups = []

    async def turns(count):
        for _ in range(count):
            await asyncio.sleep(0)

    async def call(items):
        groups.append(items)
        await turns(10)
        return items

    async def caller(late):
        await turns(late)
        for number in range(10):
            assert await combined([number]) == [number]
            await turns(1)

    combined = Combined(call, gathers)
    await asyncio.gather(caller(0), caller(5))
    assert len(groups) == calls
