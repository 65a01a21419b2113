"""The inbox and the outbox: every way in which a handler can end, and what a target may answer."""

import asyncio
import time
from collections.abc import Sequence
from functools import partial
from typing import Any

import pytest

from streamfw import Ack, App, Backoff, Batch, DeadLetter, Drop, Message, Outgoing, PublishError, Retry, subscriber
from streamfw.administration import Administration
from streamfw.broker import Connection
from streamfw.contracts.store.marks import Marks, MarkStore
from streamfw.errors import BrokerRefused, BrokerUnavailable, Unavailable
from streamfw.inbox import Inbox, InboxMode
from streamfw.memory.broker import MemoryBroker, MemoryConnection
from streamfw.outbox import Outbox
from streamfw.testing import TestApp
from tests.helpers import eventually

QUICK = Backoff(first=0.001, jitter=False)


async def returns_nothing() -> None: ...


async def returns_a_value() -> Any:
    return 1


async def returns_ack() -> Any:
    return Ack


async def raises_ack() -> None:
    raise Ack


async def raises_an_error() -> None:
    raise ValueError("no stock")


async def asks_for_a_retry() -> Any:
    return Retry(after=0.001)


async def drops() -> Any:
    return Drop()


async def gives_up() -> None:
    raise DeadLetter("no")


@pytest.mark.parametrize("mode", ["transactional", "done", "claim"])
@pytest.mark.parametrize(
    ("way", "times"),
    [
        (returns_nothing, 1),
        (returns_a_value, 1),
        (returns_ack, 1),
        (raises_ack, 1),
        (raises_an_error, 4),  # two attempts for each of the two messages: it has never succeeded
        (asks_for_a_retry, 4),
        (drops, 2),
        (gives_up, 2),
    ],
)
async def test_only_success_is_remembered(mode: InboxMode, way: Any, times: int) -> None:
    called: list[int] = []

    @subscriber("orders", transactional="db" if mode == "transactional" else False, attempts=2, backoff=QUICK)
    async def handle(message: Message) -> Any:
        called.append(1)
        return await way()

    inbox = Inbox("db", mode)
    app = App(handle, brokers={"default": MemoryBroker(), "db": MemoryBroker()}, middleware=[inbox])

    def over(calls: int, duplicates: int) -> bool:
        busy = app.snapshot().subscribers[0].gauges["in_flight"]
        return (len(called), inbox.gauges()["duplicates"], busy) == (calls, duplicates, 0)

    async with app.running():
        for expected in (max(1, times // 2), times):
            await app.publish("orders", 1, message_id="same")
            duplicates = int(times == 1 == expected == len(called))
            await eventually(partial(over, expected, duplicates))
        await asyncio.sleep(0.02)
        assert len(called) == times
        assert inbox.gauges()["duplicates"] == (1 if times == 1 else 0)


class _Unreachable:
    """Marks whose store does not answer the first `calls` calls."""

    def __init__(self, marks: Marks, calls: int) -> None:
        self._marks, self.calls = marks, calls

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._marks, name)

        async def call(*values: Any) -> Any:
            self.calls -= 1
            if self.calls >= 0:
                raise BrokerUnavailable("the store is away")
            return await method(*values)

        return call


@pytest.mark.parametrize("mode", ["transactional", "done", "claim"])
@pytest.mark.parametrize("when", ["before", "after"])
async def test_a_store_that_is_away_costs_no_attempt_and_repeats_nothing(
    mode: InboxMode, when: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("streamfw.inbox.state.InboxState.retry_after", 0.001)
    called: list[int] = []
    inbox = Inbox("db", mode)

    @subscriber("orders", transactional="db" if mode == "transactional" else False, attempts=2, backoff=QUICK)
    async def handle(message: Message) -> None:
        called.append(message.attempt)
        if when == "after":
            marks.calls = 5

    app = App(handle, brokers={"default": MemoryBroker(), "db": MemoryBroker()}, middleware=[inbox])
    async with app.running():
        marks = _Unreachable(inbox._state.marks, 5 if when == "before" else 0)
        monkeypatch.setattr(inbox._state, "marks", marks)
        await app.publish("orders", 1)
        await eventually(lambda: app.snapshot().subscribers[0].counters["acked"] == 1)
    assert called == [1]


async def test_a_claim_of_another_process_defers_the_message() -> None:
    db, events = MemoryBroker(), MemoryBroker()
    seen: list[float] = []

    @subscriber("orders", attempts=1)
    async def handle(order: int) -> None:
        seen.append(time.monotonic())

    app = App(handle, name="shop", brokers={"default": events, "db": db}, middleware=[Inbox("db", "claim")])
    async with app.running():
        marks = MarkStore.of(app.connection("db")).marks()
        began = time.monotonic()
        assert not await marks.claim("shop/orders", ["1"], "another", 0.2)
        await app.publish("orders", 1, message_id="1")
        await eventually(lambda: seen, message="the claim has expired, and no attempt was counted")
    assert len(seen) == 1 and seen[0] - began >= 0.2


async def test_a_claim_of_a_handler_here_defers_the_message_too() -> None:
    """The message was published twice, and both copies are in this process."""
    running: list[int] = []
    most = 0

    @subscriber("orders", workers=5, attempts=1)
    async def handle(order: int) -> None:
        nonlocal most
        running.append(order)
        most = max(most, len(running))
        await asyncio.sleep(0.05)
        running.clear()

    inbox = Inbox(mode="claim")
    async with App(handle, broker="memory://", middleware=[inbox]).running() as app:
        for _ in range(3):
            await app.publish("orders", 1, message_id="1")
        await eventually(lambda: inbox.gauges()["duplicates"] == 2)
    assert most == 1


async def test_a_process_whose_name_another_one_has_ends() -> None:
    """Its messages are left to the other one, and no attempt is counted."""
    db, events = MemoryBroker(), MemoryBroker()
    seen: list[str] = []

    def member(name: str) -> App:
        @subscriber("orders", attempts=1)
        async def handle(order: int) -> None:
            seen.append(name)

        inbox = Inbox("db", "claim", owner="pod-1")
        return App(handle, name="shop", brokers={"default": events, "db": db}, middleware=[inbox])

    async def old() -> None:
        async with member("old").running() as first, member("new").running() as second:
            await second.pause("handle")
            await second.publish("orders", 1)
            await eventually(lambda: first.failure)
            await second.resume("handle")
            await eventually(lambda: seen == ["new"])

    with pytest.raises(BrokerRefused, match="a newer process uses the inbox owner 'pod-1'"):
        await old()


async def test_an_identity_of_the_users_own() -> None:
    seen: list[int] = []

    @subscriber("hooks")
    async def handle(order: int) -> None:
        seen.append(order)

    inbox = Inbox(mode="done", key=lambda message: message.headers.get("x-delivery"))
    app = App(handle, broker="memory://", middleware=[inbox])
    async with app.running():
        for number, delivery in enumerate(["a", "a", "b", None, None]):
            await app.publish("hooks", number, headers={} if delivery is None else {"x-delivery": delivery})
        await eventually(lambda: seen == [0, 2, 3, 4], message="without an identity, each is handled")


async def test_in_a_test_app() -> None:
    @subscriber("orders", transactional="db")
    async def sell(order: int) -> None:
        await app.publish("sold", order)

    brokers = {"default": "kafka://localhost", "db": "postgres://localhost/shop"}
    app = App(sell, brokers=brokers, middleware=[Inbox("db")], outbox="db")
    async with TestApp(app) as tb:
        for _ in range(2):
            await tb.publish("orders", 1, message_id="1")
        await tb.settle()
        tb.assert_published("sold", 1, times=1)


# -- the relay


class Moody(MemoryBroker):
    """Refuses what `mood` says."""

    def __init__(self) -> None:
        super().__init__()
        self.refuses: set[str | None] = set()
        self.stored: list[tuple[str | None, bytes]] = []

    def new_connection(self) -> Connection:
        return MoodyConnection(self, self._store)


class MoodyConnection(MemoryConnection):
    async def publish(self, messages: Sequence[Outgoing]) -> Sequence[PublishError | None]:
        broker = self._broker
        assert isinstance(broker, Moody)
        answers: list[PublishError | None] = []
        for message in messages:
            if message.key in broker.refuses:
                answers.append(Unavailable("not now", name=message.name, message_id=message.message_id))
            else:
                broker.stored.append((message.key, message.body))
                answers.append(None)
        return answers


def relaying(events: Moody, *handlers: Any, emit: bool = False) -> App:
    outbox = Outbox("db", backoff=QUICK, emit=emit)
    brokers = {"default": MemoryBroker(), "db": MemoryBroker(), "events": events}
    return App(*handlers, brokers=brokers, outbox=outbox)


@pytest.mark.parametrize("emit", [False, True])
async def test_a_key_that_fails_keeps_its_order_and_holds_no_other(emit: bool) -> None:
    """In memory there is no log, so `emit` makes no difference."""
    events = Moody()
    events.refuses = {"a"}

    @subscriber("orders", transactional="db")
    async def sell(order: int) -> None:
        await app.publish("sold", order, key="ab"[order % 2], broker="events")

    app = relaying(events, sell, emit=emit)
    async with app.running():
        for number in range(10):
            await app.publish("orders", number)
        await eventually(lambda: [body for _, body in events.stored] == [b"1", b"3", b"5", b"7", b"9"])
        events.refuses = set()
        await eventually(lambda: [body for key, body in events.stored if key == "a"] == [b"0", b"2", b"4", b"6", b"8"])


async def test_what_the_target_can_never_take_is_put_aside() -> None:
    seen: list[tuple[bytes, str | None, str | None]] = []

    @subscriber("orders", transactional="db")
    async def sell(text: str) -> None:
        await app.publish("sold", text, key="k", broker="events", headers={"tenant": "acme"}, delay=0.01)

    @subscriber("sold", broker="events")
    async def ship(message: Message) -> None:
        seen.append((message.body, message.key, message.headers.get("tenant")))

    brokers = {"default": MemoryBroker(), "db": MemoryBroker(), "events": MemoryBroker(max_body=10)}
    app = App(sell, ship, brokers=brokers, outbox="db")
    async with app.running():
        await app.publish("orders", "much too long")
        await app.publish("orders", "short")
        await eventually(lambda: seen == [(b'"short"', "k", "acme")])
        (letter,) = await (await Administration.of(app.connection("db")).dead_letters("outbox.events.dead")).list()
        assert (letter.headers.get("streamfw-error") or "").startswith("TooLarge: the body is too large")


async def test_everything_through_the_store_although_the_broker_is_away() -> None:
    events = Moody()
    events.refuses = {None}
    brokers = {"default": events, "db": MemoryBroker()}
    app = App(brokers=brokers, outbox=Outbox("db", always=True, backoff=QUICK))
    async with app.running():
        await app.publish("sold", 1)
        assert len(await app.publish_many("sold", [2, 3])) == 2
        await asyncio.sleep(0.02)
        assert events.stored == []
        events.refuses = set()
        await eventually(lambda: sorted(body for _, body in events.stored) == [b"1", b"2", b"3"])


def test_mistakes() -> None:
    @subscriber("orders", batch=Batch(2))
    async def handle(orders: list[int]) -> None: ...

    for options, said in (
        ({"outbox": "db"}, "there is no broker 'db'"),
        ({"outbox": "default"}, "there is no other broker"),
        ({"middleware": [Inbox("db")]}, "there is no broker 'db' that could store the marks"),
        ({"middleware": [Inbox(mode="transactional")]}, "does not run in a transaction of it: transactional=True"),
        ({"middleware": [Inbox(mode="twice")]}, "transactional, done or claim is needed"),  # type: ignore[arg-type]
    ):
        with pytest.raises(ExceptionGroup) as caught:
            App(handle, **options).build()
        assert said in str(caught.value)


def test_handlers_of_other_brokers_need_connections_too() -> None:
    @subscriber("orders", workers=20, transactional="db")
    async def handle(order: int) -> None: ...

    brokers = {"default": "memory://", "db": "postgres://localhost/shop"}
    with pytest.raises(ExceptionGroup, match=r"need 20 connections: set pool_size=20 \(10\)"):
        App(handle, brokers=brokers).build()
    App(handle, brokers={**brokers, "db": "postgres://localhost/shop?pool_size=20"}).build()
