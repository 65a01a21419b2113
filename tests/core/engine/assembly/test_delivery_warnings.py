"""Warnings of mistakes that only the messages show."""

import pytest

from streamfw import App, Router
from streamfw.testing import TestApp


async def take(order: int) -> None: ...


@pytest.mark.parametrize(
    ("ordered_by", "keyed", "warnings"), [("key", None, 1), ("key", 5, 0), (None, None, 0), ("partition", None, 0)]
)
async def test_an_order_without_keys(ordered_by, keyed, warnings, caplog):
    router = Router()
    router.subscriber("orders", ordered_by=ordered_by)(take)
    async with TestApp(App(router)) as tb:
        for number in range(30):
            await tb.publish("orders", number, key="a" if number == keyed else None)
            await tb.settle()
    assert caplog.text.count("came without a key") == warnings
