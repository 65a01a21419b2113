"""What each option of `Inbox` and its default do, on a virtual clock."""

import asyncio
import inspect
from datetime import timedelta

import pytest

from streamfw import App, Batch, Router, subscriber
from streamfw.contracts.store.marks import MarkStore
from streamfw.inbox import Inbox
from streamfw.inbox.mark_ids import MarkScope
from streamfw.message import Message
from streamfw.testing import TestApp
from streamfw_kafka import Topic

modes = pytest.mark.parametrize("mode", ["transactional", "done", "claim"])


def shop(mode, handled, source="orders", batch=None, **options):
    async def ship(order: int) -> None:
        handled.append(order)

    async def ship_all(orders: list[int]) -> None:
        handled.extend(orders)

    mark = subscriber(
        source, batch=batch, transactional=mode == "transactional", middleware=[Inbox(mode=mode, **options)]
    )
    brokers = {"default": "kafka://127.0.0.1:1", "db": "sqlite:///never-opened.db"}
    return App(mark(ship_all if batch else ship), brokers=brokers, store="db")


def test_the_defaults_of_the_manual():
    parameters = inspect.signature(Inbox).parameters
    assert (parameters["keep"].default, parameters["lease"].default) == (timedelta(days=7), 60)


@modes
@pytest.mark.parametrize("batch", [None, Batch(4)])
async def test_a_key_decides_and_a_message_without_one_is_always_handled(mode, batch):
    keys = [None, "a", "", "b", None, "b", "", "a", 0, 0]
    handled = []
    async with TestApp(shop(mode, handled, batch=batch, key=lambda message: keys[int(message.body)])) as tb:
        await tb.app.publish_many("orders", range(len(keys)))
        await tb.settle()
    assert handled == [0, 1, 2, 3, 4, 6, 8]


@modes
async def test_one_batch_has_an_id_under_two_names(mode):
    handled = []
    async with TestApp(shop(mode, handled, Topic("orders", pattern=r"orders\..+"), Batch(4, wait=60))) as tb:
        for number, name in enumerate("ababbcca"):
            await tb.publish(f"orders.{name}", number, message_id="same")
        await tb.settle()
    assert handled == [0, 1, 5]


@modes
@pytest.mark.parametrize(("keep", "expected"), [(0, [0, 1, 2, 3, 4]), (150, [0, 2, 4]), (86_400, [0])])
async def test_a_copy_is_new_after_the_keep(mode, keep, expected, monkeypatch):
    """There are more marks than one step removes, and the next steps do not wait for the usual pause."""
    monkeypatch.setattr("streamfw.inbox.inbox._PRUNE_BATCH_SIZE", 1)
    monkeypatch.setattr(Inbox, "prunes_every", 30)
    handled = []
    async with TestApp(shop(mode, handled, keep=timedelta(seconds=keep))) as tb:
        for turn in range(5):
            for message_id in "abcd":
                await tb.publish("orders", turn, message_id=message_id)
            await tb.advance(100)
    assert handled == sorted(expected * 4)


async def test_each_group_and_each_name_handles_an_id():
    async def ship(order: int) -> None: ...

    router = Router()
    for name, group in [("orders", "billing"), ("orders", "shipping"), ("returns", "billing")]:
        router.subscriber(name, group=group)(ship)
    inbox = Inbox()
    async with TestApp(App(router, middleware=[inbox])) as tb:
        for duplicates in (0, 3):
            await tb.publish("orders", 1, message_id="same")
            await tb.publish("returns", 1, message_id="same")
            await tb.settle()
            assert inbox.gauges() == {"duplicates": duplicates}


@pytest.mark.slow
async def test_each_claim_is_renewed_for_its_lease_as_long_as_its_handler_runs():
    @subscriber("orders", workers=2, middleware=[Inbox(mode="claim", lease=300)])
    async def ship(order: int) -> None:
        await asyncio.sleep(1500)

    ids = [MarkScope("shop", "default", 0).mark_id(one, Message(name="orders", body=b"1")) for one in "ab"]
    async with TestApp(App(ship, name="shop")) as tb:
        marks = MarkStore.of(tb.app.connection()).marks()
        for message_id in "ab":
            await tb.publish("orders", 1, message_id=message_id)
        for seconds in (1, 500, 500):
            await tb.advance(seconds)
            left = await marks.claim("shop/orders", ids, "another process", 1)
            assert all(300 < left[one] < 401 for one in ids), left
        await tb.advance(500)
        assert await marks.claim("shop/orders", ids, "another process", 1) == {"a": 0, "b": 0}
