"""`publish_many` raises what `publish` would, with the result of each payload."""

import pickle
import sqlite3
from contextlib import closing
from itertools import permutations
from typing import Annotated

import pytest

from streamfw import App, Backoff, Message, Publisher, SyncPublisher, subscriber
from streamfw.errors import Blocked, OutcomeUnknown, Rejected, TooLarge, Unavailable, Unroutable
from streamfw.integrations.sync import SyncApp
from streamfw.jobs import Jobs
from streamfw.memory import MemoryBroker
from tests.helpers import eventually, pumps_of
from tests.local_brokers import waiting


async def test_each_payload_has_its_own_result_and_only_accepted_ones_are_jobs():
    ids = {}

    async def refuse_two(message, call_next):
        ids[int(message.body)] = message.message_id
        if message.body == b"2":
            raise Unavailable("not now")
        return await call_next(message)

    jobs = Jobs("orders")
    async with App(
        broker=MemoryBroker(max_body=3), components=[jobs], publish_middleware=[refuse_two]
    ).running() as app:
        with pytest.raises(Unavailable, match="not now") as refused:
            await app.publish_many("orders", [1000, 1, 2, 3])
        results = refused.value.results
        assert [type(result) for result in results] == [TooLarge, str, Unavailable, str]
        assert [results[1], results[3]] == [ids[1], ids[3]]
        assert [number for number, id in ids.items() if await jobs.get(id) is not None] == [1, 3]
    copy = pickle.loads(pickle.dumps(refused.value))  # as between a handler's process and its parent
    assert list(map(repr, copy.results)) == list(map(repr, results))


async def test_nothing_is_sent_if_a_payload_cannot_be_encoded():
    async with App(broker="memory://").running() as app:
        with pytest.raises(Rejected, match="cannot be encoded") as refused:
            await app.publish_many("orders", [1, object(), 3])
        assert [type(result) for result in refused.value.results] == [Unavailable, Rejected, Unavailable]
        assert not await waiting(app, "orders")
        (broker,) = app.snapshot().brokers
    assert (broker.published, broker.refused) == (0, 3)


@pytest.mark.parametrize(
    "classes",
    [(Unavailable, Unroutable, Rejected), (Blocked, TooLarge), (Unroutable, Rejected), (OutcomeUnknown, Unavailable)],
)
async def test_the_error_that_a_retry_helps_most_is_raised(classes):
    async def refuse(message, call_next):
        raise classes[int(message.body)]("no")

    async with App(broker="memory://", publish_middleware=[refuse]).running() as app:
        for order in permutations(range(len(classes))):
            with pytest.raises(classes[0]) as refused:
                await app.publish_many("orders", order)
            assert [type(result) for result in refused.value.results] == [classes[index] for index in order]


async def test_an_error_of_the_whole_send_is_the_result_of_each_payload(monkeypatch):
    async def away(messages):
        raise Unavailable("away")

    async with App(broker="memory://").running() as app:
        monkeypatch.setattr(app.connection(), "publish", away)
        with pytest.raises(Unavailable) as refused:
            await app.publish_many("orders", [1, 2])
    assert refused.value.results == [refused.value] * 2


@pytest.mark.parametrize("blocking", [False, True])
async def test_an_outage_fails_a_handler_that_ignores_the_result_and_uses_no_attempt(blocking):
    outages = [Unavailable("away"), Unavailable("away")]

    async def fail_twice(message, call_next):
        if message.name == "receipts" and outages:
            raise outages.pop()
        return await call_next(message)

    async def in_loop(message: Message, receipts: Annotated[Publisher[int], "receipts"]) -> None:
        await receipts.publish_many([1])

    def in_thread(message: Message, receipts: Annotated[SyncPublisher[int], "receipts"]) -> None:
        receipts.publish_many([1])

    ship = subscriber("orders", attempts=1, backoff=Backoff(first=0.01))(in_thread if blocking else in_loop)
    async with App(ship, broker="memory://", publish_middleware=[fail_twice]).running() as app:
        await app.publish("orders", 1)
        counters = pumps_of(app)[0].counters
        await eventually(lambda: counters.acked or counters.dead)
        assert (counters.dead, len(await waiting(app, "receipts"))) == (0, 1)


def test_the_error_rolls_back_the_callers_transaction(tmp_path):
    app = App(broker=f"sqlite:///{tmp_path}/queue.db?max_body=3", name="shop")
    with closing(SyncApp(app)) as events, closing(sqlite3.connect(tmp_path / "queue.db")) as connection:
        events.publish("others", 1)
        connection.execute("begin")
        with pytest.raises(TooLarge) as refused, connection:
            events.publish_many("receipts", [1, 1000], using=connection)
        assert [type(result) for result in refused.value.results] == [str, TooLarge]
        assert not events.call(waiting, app, "receipts")
