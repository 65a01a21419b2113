"""Warnings of mistakes that only the messages show."""

import pytest

from streamfw import App, DeadLetter, Router
from streamfw.testing import TestApp


async def take(order: int) -> None: ...


async def fail(order: int) -> None:
    raise DeadLetter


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


@pytest.mark.parametrize(
    ("group", "failed_in", "warnings"),
    [(None, "mail", 1), ("billing", "mail", 1), (None, "billing", 0), ("archive", "mail", 0)],
)
@pytest.mark.parametrize("name", ["orders.dead", "failures"])
async def test_the_letters_of_another_group(name, group, failed_in, warnings, caplog):
    router = Router()
    for reader in ("billing", "mail"):
        router.subscriber("orders", group=reader, dead_letter=name)(fail if reader == failed_in else take)
    router.subscriber(name, group=group)(take)
    async with TestApp(App(router, name="billing")) as tb:
        for number in range(3):
            await tb.publish("orders", number)
            await tb.settle()
    assert caplog.text.count("on_dead_letter=") == warnings
