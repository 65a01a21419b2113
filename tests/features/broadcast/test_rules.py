"""The rules of broadcasts that are the same on every broker."""

import asyncio
import cProfile
import re
import subprocess
import sys
from pathlib import Path
from typing import Annotated

import pytest
from sqlalchemy.ext.asyncio import AsyncSession

from benchmarks.listeners import listening
from streamfw import (
    App,
    Backoff,
    Broadcast,
    DeadLetter,
    DeliveryField,
    Drop,
    Header,
    Limit,
    Message,
    Retry,
    Router,
    Switch,
    subscriber,
)
from streamfw.administration import Administration
from streamfw.asyncapi import document_of
from streamfw.broker import Connection
from streamfw.cli.output import CommandError
from streamfw.cli.pause import set_paused
from streamfw.errors import DecodeError, MessagesMissed, NotRunning, Rejected, Unsupported
from streamfw.inbox import Inbox
from streamfw.memory import MemoryBroker
from streamfw.outbox import Tracked
from streamfw.testing import TestApp
from streamfw_kafka import Topic
from tests.helpers import eventually

PRICES = Broadcast("prices")


def noting(handled, **options):
    @subscriber(PRICES, **options)
    async def note(number: int, after_gap: Annotated[bool, DeliveryField("after_gap")]) -> None:
        handled.append((number, after_gap))
        assert number >= 0

    return note


def run_the_page():
    page = (Path(__file__).parents[3] / "docs/handlers/broadcast.md").read_text()
    names = {}
    exec("\n".join(re.findall(r"```python\n(.*?)```", page, re.DOTALL)), names)
    return names


def test_the_page_of_the_manual(capsys):
    run_the_page()
    assert capsys.readouterr().out == "tea has a new price\n"


async def test_the_cache_of_the_manual_is_cleared_when_listening_resumes():
    page = await asyncio.to_thread(run_the_page)
    cache = page["cache"]
    cache["old"] = 1
    async with asyncio.TaskGroup() as tasks, page["app"].running() as app:
        tasks.create_task(page["follow_prices"]())
        await eventually(lambda: not cache)
        cache.update(tea=3, milk=2)
        await app.publish(PRICES, "tea")
        await eventually(lambda: cache == {"milk": 2})
        await app._current_run.connections.hubs["default"]._feeds[PRICES]._source.stop()
        await eventually(lambda: not cache)


async def test_a_new_listener_has_room_for_the_traffic_of_a_reload():
    async def traffic(prices):
        await app.publish_many(PRICES, prices)
        assert [await anext(witness) for _ in prices] == prices

    async with App(broker="memory://").running() as app, app.listen("prices", int) as witness:
        async with app.listen("prices", int, buffer=3) as prices:
            await traffic([1, 2, 3, 4])
            with pytest.raises(MessagesMissed, match="listen again, and then reload"):
                await anext(prices)
            assert await anext(prices) == 2
        async with app.listen("prices", int, buffer=3) as prices:
            await traffic([5, 6, 7])
            assert [await anext(prices) for _ in range(3)] == [5, 6, 7]


async def test_a_listener_can_take_the_whole_message():
    async with App(broker="memory://").running() as app, app.listen("prices", Message) as prices:
        await app.publish(PRICES, 3, key="tea", headers={"shop": "north"})
        message = await anext(prices)
    assert (message.body, message.key, message.headers["shop"]) == (b"3", "tea", "north")


@pytest.mark.parametrize("name", ["", "a b", "a.*", "a..b", "a.", "é", "a\n", "x" * 65, None])
def test_a_name_must_suit_every_broker(name):
    with pytest.raises(ValueError, match="up to 64"):
        Broadcast(name)


@pytest.mark.parametrize(
    ("option", "value"),
    [
        ("transactional", True),
        ("group", "web"),
        ("attempts", 2),
        ("backoff", Backoff(max=77)),
        ("on_error", {KeyError: Retry(after=1)}),
        ("dead_letter", "failed"),
        ("middleware", [Inbox("default")]),
        ("limit", Limit(1)),
    ],
)
def test_the_build_refuses_the_options_of_queues(option, value, tmp_path):
    with pytest.raises(ExceptionGroup) as refused:
        App(noting([], **{option: value}), broker=f"sqlite:///{tmp_path}/q.db").build()
    assert re.search(f"{option}.*a broadcast reaches", str(refused.value.exceptions[0]).lower())


async def ignore(number: int) -> None: ...


async def write(number: int, session: AsyncSession) -> None: ...


def switch(source=PRICES, handler=ignore, otherwise=Drop, **options):
    prices = Switch(source, by=Header("type"), otherwise=otherwise, **options)
    prices.case(None)(handler)
    return prices


@pytest.mark.parametrize(
    ("switches", "words"),
    [
        ([{"otherwise": Retry}], "otherwise=: a broadcast has neither"),
        ([{"otherwise": DeadLetter("new")}], "otherwise=: a broadcast has neither"),
        ([{"handler": write}], "a broadcast has none: open a session"),
        ([{"source": "orders", "dead_letter": PRICES}], "would lose the dead letters"),
        ([{"source": Topic(PRICES)}], "without Topic"),
        ([{}, {}], "give one another name"),
    ],
)
def test_a_mistake_gets_one_remedy_that_a_broadcast_allows(switches, words, tmp_path):
    with pytest.raises(ExceptionGroup) as refused:
        App(*(switch(**options) for options in switches), name="default", broker=f"sqlite:///{tmp_path}/q.db").build()
    (mistake,) = refused.value.exceptions
    assert words in str(mistake)


async def test_each_handler_of_a_process_gets_the_message():
    handled = []
    note = noting(handled)
    prices = switch()
    async with TestApp(App(prices, note)) as tb:
        await tb.publish(PRICES, 1)
        await tb.settle()
    tb.assert_acked(prices, times=1)
    tb.assert_acked(note, times=1)
    assert handled == [(1, False)]


async def test_the_prefix_of_a_router_leaves_it_a_broadcast():
    router = Router("eu.")
    router.include(switch())
    router.subscriber(Broadcast("rates"))(ignore)
    async with TestApp(App(router)) as tb:
        await tb.publish(Broadcast("eu.prices"), 1)
        await tb.publish(Broadcast("eu.rates"), 2)
        await tb.settle()
    tb.assert_acked(ignore, times=2)


async def test_a_switch_is_known_by_the_short_name():
    async with App(switch(), broker="memory://").running() as app:
        await app.pause("prices")
        assert app.build().subscribers[0].paused_here


async def test_a_pause_does_not_take_a_listener_for_a_group(tmp_path):
    url = f"sqlite:///{tmp_path}/q.db"
    async with App(noting([]), broker=url).running():
        with pytest.raises(CommandError, match="give --app"):
            await asyncio.to_thread(set_paused, PRICES, url, None, None, paused=True)


async def test_a_broker_without_broadcasts_says_so():
    broker = MemoryBroker()
    broker.connection_type = Connection
    with pytest.raises(ExceptionGroup) as refused:
        App(noting([]), broker=broker).build()
    assert "has no broadcasts" in str(refused.value.exceptions[0])
    async with App(broker=broker).running() as app:
        with pytest.raises(Unsupported, match="has no broadcasts"):
            await app.listen("prices", int).__aenter__()


async def test_wrong_calls():
    app = App(noting([]), broker="memory://")
    with pytest.raises(NotRunning):
        app.listen("prices", int)
    async with app.running():
        for option in ("delay", "expires", "priority"):
            with pytest.raises(Rejected, match=f"no {option}="):
                await app.publish(PRICES, 1, **{option: 1})
        with pytest.raises(Rejected, match="no replies"):
            await app.request(PRICES, 1, int)
        with pytest.raises(Rejected, match="no unique keys"):
            await app.publish_unique(PRICES, 1, "one")
        for option, wrong in (("key", 0.5), ("buffer", 0)):
            with pytest.raises(ValueError, match=f"{option}={wrong}"):
                await app.listen("prices", int, **{option: wrong}).__aenter__()


async def test_a_listener_outlives_a_wrong_body_and_ends_with_the_app():
    seen = []

    async def read():
        async with app.listen("prices", int) as prices:
            await app.publish_many(PRICES, ["text", 1])
            with pytest.raises(DecodeError):
                await anext(prices)
            async for price in prices:
                seen.append(price)

    async with asyncio.TaskGroup() as tasks, App(broker="memory://").running() as app:
        tasks.create_task(read())
        await eventually(lambda: seen)
    assert seen == [1]


async def test_listeners_share_one_source_although_the_first_is_cancelled(tmp_path):
    async with App(broker=f"sqlite:///{tmp_path}/q.db").running() as app:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0), app.listen("prices", int):
                pass
        async with app.listen("prices", int), app.listen("prices", int, key="tea"):
            assert [queue.name for queue in await Administration.of(app.connection()).queues()] == [PRICES]


async def test_a_number_is_a_key_as_in_a_publish():
    async with App(broker="memory://").running() as app, app.listen("prices", int, key=7) as prices:
        await app.publish(PRICES, 1, key=8)
        await app.publish(PRICES, 2, key=7)
        assert await anext(prices) == 2


async def test_a_handler_has_one_attempt_and_learns_of_a_gap():
    handled = []
    async with App(noting(handled), broker="memory://").running() as app, app.listen("prices", int, key="k") as late:
        await app.publish_many(PRICES, [-1, 1])
        await eventually(lambda: len(handled) == 2)
        await app.pause("note")
        await app.publish(PRICES, 2, key="k")
        await anext(late)
        await app.resume("note")
        await app.publish_many(PRICES, [3, 4])
        await eventually(lambda: len(handled) == 4)
        counters = app.snapshot().subscribers[0].counters
    assert handled == [(-1, False), (1, False), (3, True), (4, False)]
    assert (counters["retried"], counters["dead"]) == (0, 0)


@pytest.mark.parametrize("kind", [Inbox, Tracked])
async def test_middleware_of_the_app_that_keeps_state_skips_broadcasts(kind, tmp_path):
    handled = []
    layer = Tracked("db", ["orders"]) if kind is Tracked else Inbox("db")
    brokers = {"default": "memory://", "db": f"sqlite:///{tmp_path}/q.db"}
    publishing = [layer] if kind is Tracked else []
    async with App(
        noting(handled), brokers=brokers, middleware=[layer], publish_middleware=publishing
    ).running() as app:
        for _ in range(2):
            await app.publish(PRICES, 1, message_id="same")
        await eventually(lambda: len(handled) == 2)
        assert not await app.connection("db").database.read(lambda sql: sql.rows("select 1 from streamfw_tracked"))


async def test_descriptions_of_the_app_name_no_group():
    app = App(noting([]), broker="kafka://127.0.0.1:1")
    operation = document_of(app)["operations"]["note"]
    assert operation["x-streamfw-source"] == {"type": "Broadcast"}
    assert not {"bindings", "x-streamfw-group", "x-streamfw-dead-letter"} & set(operation)
    assert "at most once" in app.snapshot().subscribers[0].standing.exceptions["delivery"]
    (group,) = await App(noting([]), broker="memory://").create_groups()
    assert group.left_out == "a broadcast has no group"


def test_a_broadcast_cannot_be_tracked():
    with pytest.raises(ExceptionGroup, match="nobody acknowledges"):
        App(broker="memory://", publish_middleware=[Tracked("default", [PRICES])]).build()


@pytest.mark.long
async def test_the_commands(tmp_path):
    url = f"sqlite:///{tmp_path}/q.db"
    (tmp_path / "shop.py").write_text(
        "from streamfw import App, Broadcast, subscriber\n"
        "@subscriber(Broadcast('prices'))\n"
        "async def forget(number: int) -> None: ...\n"
        f"app = App(forget, name='shop', broker={url!r})"
    )

    def run(*arguments):
        return subprocess.check_output([sys.executable, "-m", "streamfw.cli", *arguments], cwd=tmp_path, text=True)

    assert "each listening process at most once" in " ".join(run("check", "shop:app").split())
    run("publish", PRICES, "1", "--broker", url)
    async with App(broker=url).running() as app:
        assert not await Administration.of(app.connection()).queues()
        async with app.listen("prices", int) as prices:
            await asyncio.to_thread(run, "publish", PRICES, "2", "--broker", url)
            assert await anext(prices) == 2


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize(("burst", "factor"), [(1, 1.05), (100, 2)])
async def test_calls_per_message_with_ten_thousand_listeners(burst, factor):
    """In a burst, a single listener wakes only once."""
    calls = []
    for listeners in (1, 10_000):
        async with listening("memory://", listeners, burst) as send:
            with cProfile.Profile() as profile:
                await send(500)
        calls.append(sum(entry.callcount for entry in profile.getstats()) / 500)
    assert calls[1] <= factor * calls[0]
