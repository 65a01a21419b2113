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
