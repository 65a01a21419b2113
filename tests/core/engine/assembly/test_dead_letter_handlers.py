"""``on_dead_letter=`` at the build, under `TestApp`, and with tables."""

import asyncio
import sqlite3
from contextlib import closing
from datetime import datetime
from typing import Annotated

import msgspec
import pytest

from streamfw import App, Backoff, Batch, Broadcast, DeadLetter, Drop, Header, Message, Retry, Router, every, subscriber
from streamfw.administration.error_groups import group_by_error
from streamfw.inbox import Inbox
from streamfw.message import DUE, SEND_HEADER, STAMP_HEADER, Headers, Outgoing
from streamfw.testing import TestApp
from streamfw_kafka import Topic
from streamfw_nats import NatsConsumer
from streamfw_rabbit import RabbitQueue
from streamfw_sqlite import QueueTable
from tests.helpers import eventually

AT_ONCE = Backoff(first=0.001, max=0.001)


async def bill(order: int) -> None:
    raise ValueError("no such card")


async def refund(order: int) -> None: ...


async def take_all(orders: list[int]) -> None: ...


async def take_error(order: int, error: Exception) -> None: ...


def billing(source="orders", broker="memory://", handler=bill, **options):
    router = Router()
    router.subscriber(source, **{"attempts": 1, "backoff": AT_ONCE, "on_dead_letter": refund, **options})(handler)
    return App(router, name="billing", broker=broker)


async def letters_of(app, name="orders.dead"):
    return await (await app.connection().dead_letters(name)).list()


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"on_dead_letter": "refunds"}, "is not a function"),
        ({"on_dead_letter": Drop}, "is not a function"),
        ({"source": Broadcast("prices")}, "on_dead_letter=: a broadcast"),
        ({"source": QueueTable("job", id="id", dead="died")}, "dead rows stay in this table"),
        ({"source": RabbitQueue("q", type="classic", exclusive=True), "broker": "amqp://127.0.0.1:1"}, "temporary"),
        ({"broker": "kafka://127.0.0.1:1", "transactional": True}, "no inbox can remember"),
        ({"source": NatsConsumer("a.*", stream="A", durable="a"), "broker": "nats://127.0.0.1:1"}, "covers its own"),
        ({"source": Topic("a", retry_topic="a.dead"), "broker": "kafka://127.0.0.1:1"}, "its dead letter topic"),
        ({"handler": take_all, "batch": Batch(2), "on_dead_letter": take_all}, "one message at a time"),
        ({"on_dead_letter": take_error}, "streamfw-error"),
    ],
)
def test_refusals(options, words):
    with pytest.raises(ExceptionGroup, match=words):
        billing(**options).build()


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({}, None),
        ({"broker": "amqp://127.0.0.1:1"}, "no inbox can remember"),
    ],
)
def test_warnings(options, words):
    warnings = [text for text in billing(**options).build().warnings if "on_dead_letter" in text]
    assert [words in text for text in warnings] == ([True] if words else [])


def test_the_handler_follows_the_settings_of_its_subscriber(monkeypatch):
    monkeypatch.setenv("STREAMFW_SUBSCRIBERS__BILL__GROUP", "eu")
    monkeypatch.setenv("STREAMFW_SUBSCRIBERS__REFUND__ATTEMPTS", "50")
    monkeypatch.setenv("STREAMFW_ONLY", "bill")
    subscription = billing().build().subscribers[1].subscription
    assert (subscription.name, subscription.group, subscription.attempts) == ("on-dead-letter.eu.orders", "eu", 50)
    monkeypatch.setenv("STREAMFW_SUBSCRIBERS__REFUND__ENABLED", "false")
    with pytest.raises(ExceptionGroup, match="refund runs with its subscriber"):
        billing().build()


def test_no_two_groups_share_a_name():
    places = [("b.c", "a"), ("c", "a.b"), ("c", "a-b"), ("c", "a b")]
    assert len({billing(name, group=group).build().subscribers[1].subscription.name for name, group in places}) == 4


@pytest.mark.parametrize(("options", "errors"), [({}, ["Expired"]), ({"expired": Drop}, [])])
async def test_an_expired_message_becomes_a_letter(options, errors):
    seen = []

    def note(order: int, error: Annotated[str, Header("streamfw-error-type")]) -> None:
        seen.append(error)

    async with TestApp(billing(on_dead_letter=note, max_age=1, **options)) as tb:
        await tb.publish("orders", 1, headers={"streamfw-due": "1"})
        await tb.settle()
    assert seen == errors


@pytest.mark.parametrize(("outcome", "has_failed"), [(Drop, False), (DeadLetter, True), ("a value", False)])
async def test_no_outcome_hides_the_letter(outcome, has_failed, caplog):
    async def end(order: int) -> object:
        return outcome

    async with TestApp(app := billing(on_dead_letter=end), raise_errors=False) as tb:
        await tb.publish("orders", 1, reply_to="answers")
        await tb.settle()
        (letter,) = await letters_of(app)
    assert letter.headers["streamfw-error"].startswith("on_dead_letter failed") == has_failed
    assert "answers" not in caplog.text


async def test_an_undecodable_body_is_listed():
    async with TestApp(app := billing(), raise_errors=False) as tb:
        await tb.publish("orders", b"{")
        await tb.settle()
        (letter,) = await letters_of(app)
    assert (letter.body, letter.headers["streamfw-origin"]) == (b"{", "orders")
    assert letter.headers["streamfw-error"].startswith("on_dead_letter failed: DecodeError")


async def test_each_message_of_a_batch_has_its_call_even_with_one_id():
    seen = []

    async def bill_all(orders: list[int]) -> None:
        raise DeadLetter("closed")

    async def note(order: int) -> None:
        seen.append(order)

    async with TestApp(billing(handler=bill_all, batch=Batch(3), on_dead_letter=note)) as tb:
        for order in (1, 2, 1):
            await tb.publish("orders", order, message_id="same")
        await tb.settle()
    assert seen == [1, 2]


async def test_periodic_work():
    async def alert(at: datetime) -> None: ...

    @every(hours=1, attempts=1, on_dead_letter=alert)
    async def close_books() -> None:
        raise DeadLetter("unbalanced")

    async with TestApp(App(close_books)) as tb:
        await tb.advance(3600)
        tb.assert_acked(alert, times=1)


async def test_a_row_is_known_after_a_requeue_and_differs_from_the_next_with_its_id(tmp_path):
    class Job(msgspec.Struct):
        card: str
        tries: int

    runs, seen = [], []

    async def fail(job: Job) -> None:
        runs.append(job.card)
        raise DeadLetter("closed") if len(runs) > 1 else ValueError

    async def note(job: Job, letter: Message) -> None:
        seen.append((job.card, letter.message_id))

    def sql(statement):
        with closing(sqlite3.connect(tmp_path / "a.db", timeout=60, isolation_level=None)) as file:
            file.execute(statement)

    sql(
        "create table job (id integer primary key, card text, tries int not null default 0, due real default 0, t real)"
    )
    sql("insert into job (card) values ('a')")
    table = QueueTable("job", id="id", attempts="tries", due="due", leased_until="t")
    app = billing(table, f"sqlite:///{tmp_path}/a.db", fail, on_dead_letter=note, attempts=3, transactional=True)
    async with app.running():
        await eventually(lambda: letters_of(app, "job.dead"))
        assert await (await app.connection().dead_letters("job.dead")).requeue() == 1
        await eventually(lambda: letters_of(app, "job.dead"))
        await asyncio.to_thread(sql, "insert into job (card) values ('b')")
        await eventually(lambda: len(seen) > 1)
    assert seen == [("a", "job:1"), ("b", "job:1")]


async def test_a_pattern_does_not_read_its_own_letters():
    runs = []

    async def archive(message: Message) -> None:
        runs.append(message.body)
        if len(runs) == 1:
            raise DeadLetter("the disk is full")

    async with TestApp(app := billing(Topic("all", pattern=r".+\.dead"), handler=archive)) as tb:
        await tb.publish("orders.dead", 1)
        await tb.settle()
        assert runs == [b"1"]
        assert len(await letters_of(app, "all.dead")) == 1


@pytest.mark.slow
@pytest.mark.parametrize("transactional", [False, True])
@pytest.mark.parametrize("keys", ["event", "id event", "event id", "event request"])
async def test_a_letter_without_the_key_of_its_inbox_has_one_call(keys, transactional, tmp_path):
    seen = []

    async def note(order: int) -> None:
        seen.append(order)

    def inbox(header):
        return Inbox() if header == "id" else Inbox(key=lambda message: message.headers.get(header))

    options = {"middleware": list(map(inbox, keys.split())), "transactional": transactional}
    async with billing(broker=f"sqlite:///{tmp_path}/a.db", on_dead_letter=note, **options).running() as app:
        await app.publish("orders", 1)
        await eventually(lambda: letters_of(app))
        assert await (await app.connection().dead_letters("orders.dead")).requeue() == 1
        await eventually(lambda: letters_of(app))
    assert seen == [1]


async def test_two_inboxes_in_the_store_do_not_skip_a_message_without_a_key(tmp_path):
    brokers = {"default": "memory://", "db": f"sqlite:///{tmp_path}/a.db"}
    app = App(brokers=brokers, store="db", middleware=[Inbox()])
    seen = []

    @app.subscriber("orders", transactional=True, middleware=[Inbox(key=lambda message: message.key)])
    async def note(order: int) -> None:
        seen.append(order)

    async with app.running():
        await app.publish("orders", 1)
        await app.publish("orders", 2, key="last")
        await eventually(lambda: 2 in seen)
    assert seen == [1, 2]


UNCOUNTED = Retry(counted=False)


@pytest.mark.parametrize(
    ("rules", "outlasts"),
    [
        ({ConnectionError: UNCOUNTED}, True),
        ({KeyError: Drop, OSError: UNCOUNTED, Exception: Drop}, True),
        ({ConnectionResetError: Drop, ConnectionError: UNCOUNTED}, False),
        ({Exception: DeadLetter, ConnectionError: UNCOUNTED}, False),
        ({Exception: UNCOUNTED}, False),
        ({ConnectionError: lambda error: UNCOUNTED}, False),
        ({ConnectionError: Retry(after=3600)}, False),
    ],
)
async def test_only_an_uncounted_retry_that_matches_first_is_inherited(rules, outlasts):
    calls = []

    async def give_up(order: int) -> None:
        raise DeadLetter("closed")

    async def pay_back(order: int) -> None:
        calls.append(order)
        if len(calls) < 9:
            raise ConnectionResetError("the bank is away")

    async with billing(handler=give_up, on_dead_letter=pay_back, on_error=rules).running() as app:
        await app.publish("orders", 1)
        await eventually(lambda: letters_of(app))
    assert len(calls) == (9 if outlasts else 5)


async def test_failed_refunds_are_grouped_apart():
    async def fail(order: int) -> None:
        raise ValueError(f"no address for {'ABCDE'[order]}")

    async def pay_back(order: int) -> None:
        if order > 2:
            raise DeadLetter(f"account {order} is closed")

    async with TestApp(app := billing(handler=fail, on_dead_letter=pay_back), raise_errors=False) as tb:
        for order in range(5):
            await tb.publish("orders", order)
        await tb.settle()
        groups = group_by_error(await letters_of(app))
    assert [(group.kind, len(group.letters)) for group in groups] == [("ValueError", 3), ("on_dead_letter failed", 2)]
    assert "account … is closed" in groups[1].error


@pytest.mark.parametrize(
    ("inbox", "expected"),
    [
        (None, [2, 3]),
        ({}, [3]),
        ({"mode": "done"}, [1, 2, 3]),
        ({"key": lambda message: f"{message.name} {message.message_id}"}, [3]),
    ],
)
async def test_which_marks_keep_an_expired_copy_from_its_refund(inbox, expected, tmp_path):
    """Only order 1 has the stamp of an outbox. Order 3 has no original."""
    seen = []

    async def note(order: int) -> None:
        seen.append(order)

    def sent(order, label, **headers):
        if order == 1 and inbox is None:
            headers |= {STAMP_HEADER: "stamp", SEND_HEADER: label}
        return Outgoing(name="orders", body=b"%d" % order, message_id=str(order), headers=Headers(headers))

    async def are_listed():
        return len(await letters_of(app)) == 3

    options = {"middleware": [] if inbox is None else [Inbox(**inbox)], "transactional": True, "max_age": 3600}
    async with billing("orders", f"sqlite:///{tmp_path}/a.db", refund, on_dead_letter=note, **options).running() as app:
        await app.connection().publish([sent(order, "first") for order in (1, 2)])
        await app.connection().publish([sent(order, "second", **{DUE: "1"}) for order in (1, 2, 3)])
        await eventually(are_listed)
    assert sorted(seen) == expected


@pytest.mark.virtual_time
@pytest.mark.parametrize("further_iterations", range(3))
async def test_a_stop_ends_if_the_count_of_letters_returns_as_their_time_is_over(further_iterations, monkeypatch):
    is_refunding = asyncio.Event()

    async def refund(order: int):
        is_refunding.set()
        await asyncio.Event().wait()

    @subscriber("orders", on_dead_letter=refund)
    async def ship(order: int):
        return DeadLetter("no way")

    async def count_for_half_of_the_drain(self, subscriptions):
        await asyncio.sleep((stopped_at + 1 - clock()) / 2)
        for _ in range(further_iterations):
            await asyncio.sleep(0)
        return []

    clock = asyncio.get_running_loop().time
    async with App(ship, broker="memory://", drain_timeout=1).running() as app:
        await app.publish("orders", 1)
        await is_refunding.wait()
        monkeypatch.setattr(type(app.connection()), "queues", count_for_half_of_the_drain)
        stopped_at = clock()
    assert clock() - stopped_at < 10
