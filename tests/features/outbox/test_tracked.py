"""Tracked messages: stored until their consumer has acknowledged them."""

import asyncio
from collections import Counter
from collections.abc import Sequence

import pytest

from streamfw import App, Backoff, Batch, DeadLetter, Message, Outgoing, PublishError, Retry, subscriber
from streamfw.broker import Connection
from streamfw.cli.guarantees import notable_guarantees
from streamfw.contracts.store.tracked import TrackedStore
from streamfw.errors import BrokerUnavailable, Unavailable
from streamfw.inbox import Inbox
from streamfw.memory.broker import MemoryBroker, MemoryConnection
from streamfw.memory.marks import MemoryMarks
from streamfw.memory.tracked import MemoryTrackedMessages
from streamfw.outbox import Tracked
from streamfw.testing import TestApp
from tests.helpers import eventually, pumps_of, worked_off


class Forgetful(MemoryBroker):
    """Accepts messages and loses the first `losing`, or does not accept them while it is `away`."""

    losing = 0
    away = False
    lost: Sequence[Outgoing] = ()

    def new_connection(self) -> Connection:
        return ForgetfulConnection(self, self._store)


class ForgetfulConnection(MemoryConnection):
    async def publish(self, messages: Sequence[Outgoing]) -> Sequence[PublishError | None]:
        broker = self._broker
        assert isinstance(broker, Forgetful)
        if broker.away:
            return [Unavailable("away", name=one.name, message_id=one.message_id) for one in messages]
        lost, broker.losing = broker.losing, max(0, broker.losing - len(messages))
        broker.lost = [*broker.lost, *messages[:lost]]
        return await super().publish(messages[lost:]) or [None] * len(messages)


async def waiting(app: App) -> int:
    return (await TrackedStore.of(app.connection("db")).tracked().waiting())[0]


async def test_a_message_that_the_broker_has_lost_comes_again() -> None:
    seen: Counter[int] = Counter()
    events = Forgetful()
    events.losing = 3
    tracked = Tracked("db", ["orders"], again=1, in_memory=True)

    @subscriber("orders", middleware=[tracked])
    async def handle(order: int) -> None:
        seen[order] += 1

    app = App(handle, brokers={"default": events, "db": MemoryBroker()}, publish_middleware=[tracked])
    async with app.running():
        for number in range(10):
            await app.publish("orders", number, key=str(number % 3))
        await eventually(lambda: len(seen) == 7)
        assert await waiting(app) >= 3
        await eventually(lambda: len(seen) == 10)
        assert set(seen.values()) == {1}

        async def empty() -> bool:
            return await waiting(app) == 0

        await eventually(empty)


async def test_publishing_works_while_the_broker_is_away() -> None:
    seen: list[int] = []
    events = Forgetful()
    events.away = True
    tracked = Tracked("db", ["orders"], in_memory=True)

    @subscriber("orders", middleware=[tracked])
    async def handle(order: int) -> None:
        seen.append(order)

    brokers = {"default": events, "db": MemoryBroker()}
    async with App(handle, brokers=brokers, publish_middleware=[tracked]).running() as app:
        answers = await app.publish_many("orders", range(5))
        assert not [one for one in answers if isinstance(one, PublishError)]
        with pytest.raises(Unavailable):
            await app.publish("others", 1)
        await asyncio.sleep(0.05)
        events.away = False
        await eventually(lambda: sorted(seen) == [0, 1, 2, 3, 4])


async def test_a_dead_letter_ends_a_message_and_a_retry_does_not() -> None:
    attempts: list[int] = []
    tracked = Tracked("db", ["orders"], again=3600, in_memory=True)

    @subscriber("orders", attempts=2, backoff=Backoff(first=0.01), middleware=[tracked])
    async def handle(message: Message) -> None:
        attempts.append(await waiting(app))
        raise DeadLetter("broken") if message.attempt == 2 else ValueError("not yet")

    app = App(handle, brokers={"default": MemoryBroker(), "db": MemoryBroker()}, publish_middleware=[tracked])
    async with app.running():
        await app.publish("orders", 1)
        await eventually(lambda: len(attempts) == 2)
        await worked_off(lambda: waiting(app))
        assert attempts == [1, 1]


async def test_nothing_is_tracked_in_a_test_unless_asked_for() -> None:
    @subscriber("orders")
    async def handle(order: int) -> None: ...

    for in_memory in (False, True):
        tracked = Tracked("db", ["orders"], in_memory=in_memory)
        brokers = {"default": "amqp://localhost", "db": "postgres://localhost/shop"}
        app = App(handle, brokers=brokers, middleware=[tracked], publish_middleware=[tracked])
        async with TestApp(app) as tb:
            await tb.publish("orders", 1)
            assert await waiting(app) == in_memory
            await tb.settle()


def test_mistakes() -> None:
    @subscriber("orders")
    async def handle(order: int) -> None: ...

    @subscriber("orders", group="other")
    async def also(order: int) -> None: ...

    nameless, unstored, twice = Tracked(), Tracked("db", ["orders"]), Tracked(names=["orders"], again=0.1)
    for handlers, options, said in (
        ([handle], {"publish_middleware": [nameless]}, "it needs the queues to track"),
        ([handle], {"publish_middleware": [unstored]}, "there is no broker 'db'"),
        ([handle, also], {"middleware": [twice]}, "several groups of 'orders' have it"),
        ([handle], {"middleware": [twice]}, "at least 1 second is needed"),
    ):
        with pytest.raises(ExceptionGroup) as caught:
            App(*handlers, **options).build()  # type: ignore[arg-type]
        assert said in str(caught.value)


@pytest.mark.parametrize("batch", [None, Batch(10)], ids=["single", "batch"])
async def test_an_original_that_arrives_behind_its_copy_does_not_run(batch) -> None:
    seen: list[int] = []
    events, tracked = Forgetful(), Tracked("db", ["orders"], again=1, in_memory=True)
    events.losing = 1

    async def one(order: int) -> None:
        seen.append(order)

    async def many(orders: list[int]) -> None:
        seen.extend(orders)

    handler = subscriber("orders", ordered_by="key", batch=batch, middleware=[tracked])(many if batch else one)
    app = App(handler, brokers={"default": events, "db": MemoryBroker()}, publish_middleware=[tracked])
    async with app.running():
        await app.publish("orders", 1, key="a")
        await eventually(lambda: seen == [1])
        await app.publish("orders", 2, key="a")
        await eventually(lambda: seen == [1, 2])
        await app.forward(events.lost)
        await app.publish("orders", 3, key="a")
        await eventually(lambda: 3 in seen)
    assert seen == [1, 2, 3]


async def test_an_original_that_is_sent_behind_its_copy_does_not_run_without_an_order(monkeypatch) -> None:
    seen, add = [], MemoryTrackedMessages.add
    tracked = Tracked("db", ["orders"], again=1, in_memory=True)

    async def answer_when_the_copy_has_ended(self, *arguments):
        await add(self, *arguments)
        while await waiting(app):  # noqa: ASYNC110
            await asyncio.sleep(0.05)

    @subscriber("orders", middleware=[tracked])
    async def handle(order: int) -> None:
        seen.append(order)

    monkeypatch.setattr(MemoryTrackedMessages, "add", answer_when_the_copy_has_ended)
    app = App(handle, brokers={"default": MemoryBroker(), "db": MemoryBroker()}, publish_middleware=[tracked])
    async with app.running():
        await app.publish("orders", 1)
        await eventually(lambda: pumps_of(app)[0].counters.settled >= 2)
    assert seen == [1]


async def test_a_retry_runs_although_middleware_failed_only_after_the_handler() -> None:
    attempts: list[int] = []
    tracked = Tracked("db", ["orders"], in_memory=True)

    async def commit(message, call_next):
        result = await call_next(message)
        if message.attempt == 1:
            raise ConnectionError("the commit has failed")
        return result

    @subscriber("orders", ordered_by="key", backoff=Backoff(first=0.01), middleware=[commit, tracked])
    async def handle(message: Message) -> None:
        attempts.append(message.attempt)

    app = App(handle, brokers={"default": MemoryBroker(), "db": MemoryBroker()}, publish_middleware=[tracked])
    async with app.running():
        await app.publish("orders", 1, key="a")
        await eventually(lambda: attempts == [1, 2])


def test_check_says_that_a_lost_message_comes_late() -> None:
    @subscriber("orders", ordered_by="key", middleware=[Tracked("db")])
    async def handle(order: int) -> None: ...

    built = App(
        handle, name="default", brokers={"default": "redis://localhost", "db": "postgres://localhost/shop"}
    ).build()
    order = notable_guarantees(built.subscribers[0], built.brokers["default"], None)["order"]
    assert "its copy comes after later messages" in order


async def test_the_retry_of_an_original_does_not_run_after_its_copy_has_succeeded() -> None:
    runs: list[int] = []
    tracked = Tracked("db", ["orders"], again=1, in_memory=True)

    @subscriber("orders", middleware=[tracked])
    async def handle(message: Message) -> None:
        runs.append(message.attempt)
        if len(runs) == 1:
            raise Retry(after=3600)

    app = App(handle, brokers={"default": MemoryBroker(), "db": MemoryBroker()}, publish_middleware=[tracked])
    async with app.running():
        identity = await app.publish("orders", 1)
        await eventually(lambda: runs == [1, 1])
        await worked_off(lambda: waiting(app))
        assert await app.reschedule("orders", message_id=identity, delay=0)
        await eventually(lambda: pumps_of(app)[0].counters.acked == 2)
    assert runs == [1, 1]


@pytest.mark.parametrize("marker", ["tracked", "inbox"])
async def test_a_wait_for_the_mark_of_a_success_is_no_timeout(marker, monkeypatch) -> None:
    runs, add = [], MemoryMarks.add
    tracked = Tracked("db", ["orders"], in_memory=True, acknowledged_elsewhere=["orders"] * (marker == "inbox"))

    async def slowly(self, *arguments):
        await asyncio.sleep(0.5)
        return await add(self, *arguments)

    layer = tracked if marker == "tracked" else Inbox("db")

    @subscriber("orders", ordered_by="key", timeout=0.2, attempts=1, middleware=[layer])
    async def handle(order: int) -> None:
        runs.append(order)

    monkeypatch.setattr(MemoryMarks, "add", slowly)
    app = App(handle, brokers={"default": MemoryBroker(), "db": MemoryBroker()}, publish_middleware=[tracked])
    async with app.running():
        await app.publish("orders", 1, key="a")
        await eventually(lambda: pumps_of(app)[0].counters.settled == 1)
        assert (runs, pumps_of(app)[0].counters.acked) == ([1], 1)


@pytest.mark.slow
async def test_a_busy_publisher_repeats_a_lost_message_after_an_outage(monkeypatch) -> None:
    seen: list[int] = []
    events, tracked = Forgetful(), Tracked("db", ["orders"], again=1, in_memory=True)
    publish, refusals = ForgetfulConnection.publish, iter([False, True])

    async def while_the_next_is_published(self, messages):
        events.away = next(refusals, False)
        if not seen.count(0):
            await app.publish("orders", 1)
        await asyncio.sleep(0.02)
        return await publish(self, messages)

    @subscriber("orders", middleware=[tracked])
    async def handle(order: int) -> None:
        seen.append(order)

    events.losing = 1
    monkeypatch.setattr(ForgetfulConnection, "publish", while_the_next_is_published)
    app = App(handle, brokers={"default": events, "db": MemoryBroker()}, publish_middleware=[tracked])
    async with app.running():
        await app.publish("orders", 0)
        await eventually(lambda: 0 in seen)


async def test_a_new_publish_does_not_inherit_the_stamp_of_a_tracked_message() -> None:
    inherited = {"streamfw-publish": "1", "streamfw-send": "2", "tenant": "a"}
    async with TestApp(App()) as tb:
        await tb.app.publish("orders", 1, headers=inherited)
        assert [dict(one.message.headers) for one in tb.published("orders")] == [{"tenant": "a"}]


async def test_health_returns_with_the_store_although_no_message_comes(monkeypatch) -> None:
    tracked = Tracked("db", ["orders"], in_memory=True)

    async def away(*arguments):
        raise BrokerUnavailable("away")

    @subscriber("orders", ordered_by="key", middleware=[tracked])
    async def handle(order: int) -> None:
        pass

    app = App(handle, brokers={"default": MemoryBroker(), "db": MemoryBroker()}, publish_middleware=[tracked])
    async with app.running():
        with monkeypatch.context() as outage:
            outage.setattr(MemoryMarks, "known", away)
            await app.publish("orders", 1, key="a")
            await eventually(lambda: not tracked.health().ok)
            await app.pause(handle)
        await eventually(lambda: tracked.health().ok)


async def test_a_copy_does_not_run_if_its_original_finishes_during_a_slow_look(monkeypatch) -> None:
    runs, looked, known = [], asyncio.Event(), MemoryMarks.known
    tracked = Tracked("db", ["orders"], again=1, in_memory=True)

    async def late(self, *arguments):
        answer = await known(self, *arguments)
        if runs:
            looked.set()
            await worked_off(lambda: waiting(app))
        return answer

    @subscriber("orders", workers=2, middleware=[tracked])
    async def handle(order: int) -> None:
        runs.append(order)
        await looked.wait()

    monkeypatch.setattr(MemoryMarks, "known", late)
    app = App(handle, brokers={"default": MemoryBroker(), "db": MemoryBroker()}, publish_middleware=[tracked])
    async with app.running():
        await app.publish("orders", 1)
        await eventually(lambda: pumps_of(app)[0].counters.acked >= 2)
    assert runs == [1]
