"""Notes beside a queue: pauses and attempts of returned messages, the larger prefetch of an order, and give-backs."""

import asyncio
import time
from contextlib import AsyncExitStack
from typing import Any
from unittest.mock import AsyncMock

import pytest

from streamfw import App, Message, Retry, subscriber
from streamfw.broker import Settlement
from streamfw.brokerkit.suspects import ALONE
from streamfw.message import ERROR, ERROR_TYPE
from streamfw.outcome import ACK
from streamfw_rabbit import RabbitBroker, RabbitQueue
from streamfw_rabbit.connection import RabbitConnection
from streamfw_rabbit.consume.attempt_log import AttemptLog, AttemptRecord
from streamfw_rabbit.consume.consumer import PrefetchWindow
from streamfw_rabbit.consume.delivery import return_count
from streamfw_rabbit.consume.prefetch_tuner import PrefetchTuner
from streamfw_rabbit.consume.recovery import record_name_of
from streamfw_rabbit.topology.declarations import queue_ladder
from tests.brokers.rabbit.consume.test_rabbit_source import lose_the_data
from tests.brokers.rabbit.rabbit_broker_kit import Raw, connected, member, new_name, outgoing, send
from tests.helpers import eventually, pumps_of
from tests.services.rabbit import Rabbit


def notebook(connection: RabbitConnection, queue: str) -> AttemptLog:
    return AttemptLog(queue_ladder(queue), connection.consuming, connection.publisher)


def app_of(rabbit: Rabbit, handler: Any) -> App:
    return App(handler, name="default", brokers={"default": RabbitBroker(rabbit.url)}, drain_timeout=0.1)


def prefetch_of(app: App) -> float:
    return pumps_of(app)[0].source.gauges()["prefetch"]


def test_a_clock_that_is_ahead_makes_no_pause_longer() -> None:
    assert AttemptRecord(2, pause=600, written=time.time() + 86_400).remaining_delay() == 600
    assert 0 < AttemptRecord(2, pause=600, written=time.time() - 100).remaining_delay() <= 500
    assert AttemptRecord(2, pause=600, written=time.time() - 700).remaining_delay() == 0


async def test_readers_at_the_same_time_find_all_notes(
    rabbit: Rabbit, connection: RabbitConnection, other: Raw, caplog: pytest.LogCaptureFixture
) -> None:
    queue = new_name()
    async with connected(rabbit) as second:
        books = [notebook(one, queue) for one in (connection, connection, second)]
        assert await books[0].read() == {}
        assert not await other.exists(f"{queue}.retry.1"), "it is created with the first note"
        for number, book in enumerate(books):
            book.put(f"kept{number}", AttemptRecord(number + 2))
            book.put(f"gone{number}", AttemptRecord(2))
            assert await book.flush()
            book.remove(f"gone{number}")
            assert await book.flush()
        await other.publish(f"{queue}.retry.1", "", b"of another program")
        await other.publish(f"{queue}.retry.1", "", b"\x81\xa1\xff\x91\x01")  # its name is not UTF-8
        too_deep = b"\x81\xa1a\x99\1\0\0\0\0\xa0\xa0\xa0" + b"\x91" * 20_000
        await other.publish(f"{queue}.retry.1", "", too_deep)
        for notes in await asyncio.gather(*(book.read() for book in books)):
            assert {name: note.count for name, note in notes.items()} == {"kept0": 2, "kept1": 3, "kept2": 4}
        await other.left(f"{queue}.retry.1", 1)
        assert caplog.text.count("is no page of notes") == 3
        for book in books:
            await book.close()


@pytest.mark.sampled
@pytest.mark.parametrize("ordered_by", [None, "key"])
async def test_orderly_stops_use_no_attempt_and_leave_no_note(connection: RabbitConnection, ordered_by: Any) -> None:
    name = new_name()
    for stop in range(4):
        async with member(connection, name, attempts=2, ordered_by=ordered_by) as taker:
            if not stop:
                await send(connection, *(outgoing(name, b"%d" % number, key="key") for number in range(3)))
            taken = await taker.take(3)
            assert [(one.body, one.attempt) for one in taken] == [(b"0", 1), (b"1", 1), (b"2", 1)]
    book = notebook(connection, f"{name}.shop")
    assert set(await book.read()) == ({"prefetch"} if ordered_by else set())
    await book.close()


async def test_returned_messages_need_few_writes_even_if_fetched_one_by_one(
    connection: RabbitConnection, monkeypatch: pytest.MonkeyPatch
) -> None:
    name, store, waits = new_name(), AttemptLog.flush, []
    async with member(connection, name, ordered_by="key") as taker:
        await send(connection, *(outgoing(name, b"%d" % number) for number in range(64)))
        await taker.take(64)
    async with member(connection, name, ordered_by="key", workers=1) as taker:
        await eventually(lambda: taker.source.gauges()["open"] == 64)
        monkeypatch.setattr(AttemptLog, "flush", lambda book: waits.append(book) or store(book))
        for number in range(64):
            (delivery,) = await taker.source.fetch(1, 1_000_000)
            assert (delivery.body, delivery.attempt) == (b"%d" % number, 1)
            assert not await taker.source.settle([Settlement(delivery, ACK)])
        assert len(waits) < 12, "each write covers twice as many messages"


async def test_one_read_serves_all_returned_messages_and_later_notes_count(
    rabbit: Rabbit, connection: RabbitConnection, other: Raw, monkeypatch: pytest.MonkeyPatch
) -> None:
    name, read, reads = new_name(), AttemptLog._read_and_compact, []
    source = RabbitQueue(name, prefetch=1)
    async with member(connection, name, source=RabbitQueue(name, prefetch=20)) as taker:
        await send(connection, *(outgoing(name, b"%d" % number) for number in range(20)))
        *_, last = await taker.take(20)
    monkeypatch.setattr(AttemptLog, "_read_and_compact", lambda *given: reads.append(1) or read(*given))
    attempts = {}
    async with connected(rabbit) as second, member(connection, name, source=source) as taker:
        for turn in range(20):
            (delivery,) = await taker.take(1)
            attempts[delivery.body] = delivery.attempt
            if turn == 0:  # another process writes after our read
                book = notebook(second, name)
                book.put(record_name_of(last), AttemptRecord(5))
                await book.close()
            await taker.acknowledge([delivery])
    assert attempts == {b"%d" % number: 1 for number in range(19)} | {last.body: 5}
    assert len(reads) == 1


async def test_a_short_retry_without_an_order_keeps_its_count(rabbit: Rabbit) -> None:
    """It waits in the process, and not in the retry queues."""
    name, attempts = new_name(), []

    @subscriber(name, group="shop")
    async def handle(message: Message) -> None:
        attempts.append(message.attempt)
        raise Retry(after=0.9)

    for start in range(3):
        async with app_of(rabbit, handle).running() as app:
            if not start:
                await app.publish(name, 1)
            await eventually(lambda start=start: len(attempts) > start)
    assert attempts == list(range(1, len(attempts) + 1))


async def test_notes_that_may_not_be_stored_stop_no_message(
    rabbit: Rabbit, other: Raw, caplog: pytest.LogCaptureFixture
) -> None:
    name, attempts = new_name(), []
    await other.declare(f"{name}.shop.retry.1", delivery_limit=5)

    @subscriber(name, group="shop", ordered_by="key")
    async def handle(message: Message) -> None:
        attempts.append(message.attempt)
        if message.attempt < 3:
            raise Retry(after=0.01)

    async with app_of(rabbit, handle).running() as app:
        await app.publish(name, 1)
        await eventually(lambda: attempts == [1, 2, 3])
    assert caplog.text.count("delays end with the process") == 1


async def test_damaged_notes_stop_no_message(rabbit: Rabbit) -> None:
    """Reading them may end the connection, which returns the messages, for which they are read again."""
    name, handled, go_on = new_name(), [], asyncio.Event()

    @subscriber(name, group="shop", ordered_by="key")
    async def handle(number: int) -> None:
        handled.append(number)
        await go_on.wait()

    async with app_of(rabbit, handle).running() as app:
        await app.publish(name, 1)
        await eventually(lambda: handled)
        await asyncio.to_thread(lose_the_data, rabbit, f"{name}.shop.retry.1")
        await asyncio.to_thread(rabbit.close_connections)
        go_on.set()
        await eventually(lambda: handled == [1, 1])


async def test_a_killer_ends_before_the_delivery_limit_ends_all(rabbit: Rabbit, connection: RabbitConnection) -> None:
    """Without attempts=. The note is that of a process that died while the first message ran alone."""
    name, handled = new_name(), []

    @subscriber(name, group="shop", ordered_by="key")
    async def handle(number: int) -> None:
        handled.append(number)

    async with (
        connected(rabbit, delivery_limit=20) as first,
        member(first, name, ordered_by="key", dead_letter=f"{name}.dead"),
    ):
        pass  # the queue now exists with that limit
    for stop in range(10):
        async with member(connection, name, ordered_by="key", dead_letter=f"{name}.dead") as taker:
            if not stop:
                await send(connection, *(outgoing(name, b"%d" % number) for number in range(3)))
            killer, *_ = await taker.take(3)
    assert return_count(killer.raw) == 9
    book = notebook(connection, f"{name}.shop")
    book.put(record_name_of(killer), AttemptRecord(4, ALONE + 3))
    await book.close()
    async with app_of(rabbit, handle).running():
        await eventually(lambda: len(handled) == 2)
    (letter,) = await (await connection.dead_letters(f"{name}.dead")).list()
    assert (handled, letter.body, letter.headers[ERROR_TYPE]) == ([1, 2], b"0", "ProcessDied")
    assert "delivery limit is near" in letter.headers[ERROR]


async def test_all_consumers_of_an_order_agree_on_a_larger_prefetch(rabbit: Rabbit) -> None:
    """A consumer with a smaller one would take a part of the returned messages, and change their order."""
    name, waits = new_name(), True
    attempts: list[int] = []
    handled: dict[str | None, list[int]] = {"hot": [], "other": []}

    def new_app() -> App:
        @subscriber(name, group="shop", ordered_by="key", max_bytes=1_000_000, on_error={OSError: Retry(after=600)})
        async def handle(number: int, message: Message) -> None:
            if message.key == "hot" and not number and waits:
                attempts.append(message.attempt)
                raise OSError("it is away")
            handled[message.key].append(number)

        return app_of(rabbit, handle)

    first, second, third = new_app(), new_app(), new_app()
    async with first.running(), second.running():
        assert prefetch_of(first) == 100
        await first.publish_many(name, range(300), key_of=lambda _: "hot")
        await first.publish(name, 0, key="other")
        await eventually(lambda: handled["other"])
        # Either may be the first to have a new channel, and the other one may still be opening its own.
        await eventually(lambda: prefetch_of(first) == prefetch_of(second) > 300)
    async with third.running():
        assert prefetch_of(third) > 300
        await third.publish(name, 1, key="other")
        await eventually(lambda: len(handled["other"]) == 2)
        for _ in range(2):  # listing changes nothing
            (listed,) = await third.connection("default").retries(pumps_of(third)[0].plan.subscription)
            assert (listed.key, listed.attempt, listed.holds_key) == ("hot", 2, True)
            assert time.time() < listed.due <= time.time() + 600
        assert "OSError: it is away" in listed.error
        assert pumps_of(third)[0].lanes.most_held_key()[0].last_error == listed.error
    assert (attempts, handled["hot"]) == ([1], [])
    async with connected(rabbit) as connection:
        book = notebook(connection, f"{name}.shop")
        for note in (await book.read()).keys() - {"prefetch"}:
            book.remove(note)
        await book.close()
    waits = False
    async with new_app().running():
        await eventually(lambda: len(handled["hot"]) == 300)
    assert handled["hot"] == list(range(300))
    async with new_app().running() as app:
        assert prefetch_of(app) == 100, "the queue was short and had no consumer"


async def test_a_prefetch_of_ones_own_that_a_key_fills_fails_health(rabbit: Rabbit) -> None:
    name = new_name()

    @subscriber(RabbitQueue(name, prefetch=5), ordered_by="key")
    async def handle(number: int) -> None:
        raise Retry(after=600)

    async with app_of(rabbit, handle).running() as app:
        await app.publish_many(name, range(6), key_of=lambda _: "hot")
        await eventually(lambda: not app.health().ok)
        assert "RabbitMQ's prefetch of 5); key 'hot' has 5" in pumps_of(app)[0].health().detail


async def test_messages_go_back_only_for_another_consumer(rabbit: Rabbit, monkeypatch: pytest.MonkeyPatch) -> None:
    """A return counts towards the delivery limit."""
    name, asked = new_name(), []
    returns: dict[int, int] = {}

    def new_app() -> App:
        @subscriber(name, group="shop")
        async def handle(number: int, message: Message) -> None:
            returns[number] = message.raw.redelivered + return_count(message.raw)
            if number == 200:
                await asyncio.Event().wait()

        return app_of(rabbit, handle)

    async with AsyncExitStack() as apps:
        busy = await apps.enter_async_context(new_app().running())
        await busy.publish_many(name, range(200))
        await eventually(lambda: len(returns) == 200)
        source = pumps_of(busy)[0].source
        ask = source._prefetch_tuner.queue_counts
        monkeypatch.setattr(source._prefetch_tuner, "queue_counts", lambda: asked.append(None) or ask())
        await busy.publish_many(name, range(200, 206))
        await eventually(lambda: len(asked) >= 2)
        assert source.gauges()["open"] == 6
        await apps.enter_async_context(new_app().running())
        await eventually(lambda: len(returns) == 206)
    assert {returns[number] for number in range(201, 206)} in ({1}, {2}), "once; from 4.3 on it is not counted"


async def test_without_retry_queues_a_returned_message_does_not_go_back(rabbit, connection, other, monkeypatch):
    """Nothing could reset its count, so each return would bring it nearer to the delivery limit."""
    queue = RabbitQueue(new_name(), retry=False)

    @subscriber(queue, dead_letter=None)
    async def hangs(number: int) -> None:
        await asyncio.Event().wait()

    async with member(connection, queue.name, source=queue) as first:
        await first.send(queue.name, b"0", b"1")
        await first.take(2)
    await other.left(queue.name, 2)
    monkeypatch.setattr(PrefetchWindow, "start_channel", lambda window, _: setattr(window, "size", 4))
    async with app_of(rabbit, hangs).running() as busy:
        await busy.publish_many(queue.name, [2, 3])
        source = pumps_of(busy)[0].source
        await eventually(lambda: source.gauges()["open"] == 4)
        async with member(connection, queue.name, source=queue) as idle:
            assert {delivery.body for delivery in await idle.take(2)} == {b"2", b"3"}
            assert source.gauges()["open"] == 2


async def test_a_consumer_goes_on_if_it_was_done_before_it_could_give_back(rabbit, monkeypatch):
    name = new_name()
    asked = asyncio.Event()
    handled = []

    @subscriber(name)
    async def handle(number: int) -> None:
        await asked.wait()
        handled.append(number)

    async def late_answer(congestion):
        asked.set()
        await eventually(lambda: len(handled) == 3 and not pumps_of(app)[0].source.gauges()["open"])
        return 0, 2  # nothing is ready, and there is another consumer

    monkeypatch.setattr(PrefetchTuner, "queue_counts", late_answer)
    monkeypatch.setattr(PrefetchTuner, "is_passed_over", AsyncMock(return_value=False))  # it would ask too
    monkeypatch.setattr(PrefetchWindow, "start_channel", lambda window, _: setattr(window, "size", 3))
    async with app_of(rabbit, handle).running() as app:
        for number in range(3):
            await app.publish(name, number)
        await eventually(lambda: prefetch_of(app) == 1)
        for number in range(3, 7):
            await app.publish(name, number)
        await eventually(lambda: len(handled) == 7)


async def test_a_consumer_that_went_on_for_one_free_worker_also_serves_the_next_ones(rabbit):
    name = new_name()
    gates = []

    @subscriber(name, workers=4)
    async def handle(number: int) -> None:
        gates.append(asyncio.Event())
        await gates[-1].wait()

    async with app_of(rabbit, handle).running() as app:
        for number in range(8):
            await app.publish(name, number)
        await eventually(lambda: len(gates) == 4)
        consumer = pumps_of(app)[0].source._state.unsettled.consumer
        consumer.shrink(lambda: asyncio.sleep(0))
        await eventually(lambda: consumer.is_paused)
        gates[0].set()
        await eventually(lambda: len(gates) == 5 and not consumer.is_changing)
        for gate in gates[1:4]:
            gate.set()
        await eventually(lambda: len(gates) == 8)
