"""The step after the commit, and the inbox beside other features."""

import asyncio
from contextlib import asynccontextmanager
from typing import Annotated, Any

import pytest

from streamfw import App, Backoff, Router, UnitConnection, subscriber
from streamfw.administration import Administration
from streamfw.cli.check import _show_all_guarantees
from streamfw.contracts.store.marks import MarkStore
from streamfw.contracts.store.tracked import TrackedStore
from streamfw.inbox import Inbox
from streamfw.memory import MemoryBroker
from streamfw.outbox import Outbox, Tracked
from streamfw.testing import TestApp
from streamfw.unit_of_work import after_commit, current_unit
from tests.helpers import eventually
from tests.publish_results import results_of

QUICK = Backoff(first=0.001, jitter=False)
DB = {"db": "memory://"}


async def acked(app, count):
    await eventually(lambda: app.snapshot().subscribers[0].counters["acked"] == count)


@pytest.mark.parametrize("step", [lambda: 1 / 0, lambda: asyncio.Event().wait()])
async def test_a_step_that_fails_or_times_out_repeats_nothing(step, caplog):
    units = []

    @subscriber("orders", transactional="db", timeout=0.05, backoff=QUICK)
    async def handle(order: int) -> None:
        await after_commit(step)
        await after_commit(lambda: units.append(current_unit()))

    async with App(handle, broker="memory://", brokers=DB).running() as app:
        await app.publish_many("orders", [1, 2])
        await acked(app, 2)
    assert units == [None, None]
    assert caplog.text.count("a step after the commit did not finish") == 2


@pytest.mark.parametrize("mode", ["transactional", "done", "claim"])
@pytest.mark.parametrize("store", ["default", "db"])
async def test_the_commit_of_a_test_fails(store, mode):
    calls = []

    @asynccontextmanager
    async def transaction():
        yield object()
        if len(calls) == 1:
            raise ValueError("no commit")

    @subscriber("orders", transactional=store, backoff=QUICK)
    async def handle(order: int) -> None:
        calls.append(order)
        await app.publish("sold", order, broker=store)

    app = App(handle, brokers=DB, middleware=[Inbox(store, mode)])
    async with TestApp(app, transaction=transaction, raise_errors=False) as tb:
        for _ in range(3):
            await tb.publish("orders", 1, message_id="same")
        await eventually(lambda: app.snapshot().subscribers[0].counters["acked"] >= 2)
        assert calls == [1, 1]
        tb.assert_published("sold", 1, times=1)


async def test_a_publish_in_memory_is_rolled_back():
    @subscriber("orders", transactional="default", attempts=1)
    async def handle(order: int) -> None:
        await app.publish("sold", order)
        assert order == 2

    async with App(handle, broker="memory://").running() as app:
        await app.publish_many("orders", [1, 2])
        await acked(app, 1)
        assert [one.waiting for one in await Administration.of(app.connection()).queues() if one.name == "sold"] == [1]


async def test_a_publish_in_a_memory_transaction_is_answered_at_once():
    answers = []

    @subscriber("orders", transactional="default")
    async def handle(order: int) -> None:
        answers.extend([(await app.publish_unique("sold", order, key)).how for key in "abb"])
        answers.extend(type(one).__name__ for one in await results_of(app.publish_many("sold", ["much too long"])))

    async with App(handle, broker=MemoryBroker(max_body=5)).running() as app:
        await app.publish_unique("sold", 0, "a")
        await app.publish("orders", 1)
        await acked(app, 1)
        assert [one.waiting for one in await Administration.of(app.connection()).queues() if one.name == "sold"] == [2]
    assert answers == ["kept", "new", "kept", "TooLarge"]


async def test_a_claim_is_renewed_during_a_drain():
    db, inbox, began, renewed = MemoryBroker(), Inbox("db", "claim", lease=0.06), asyncio.Event(), []

    @subscriber("orders")
    async def handle(order: int) -> None:
        began.set()
        await eventually(lambda: inbox.stopping)
        (mark,) = MarkStore.of(db._store).marks.values()
        until = mark.claimed_until
        renewed.append(await eventually(lambda: mark.claimed_until > until + 0.1))

    async with App(handle, broker="memory://", brokers={"db": db}, middleware=[inbox]).running() as app:
        await app.publish("orders", 1)
        await began.wait()
    assert renewed


async def test_the_relay_has_no_middleware_of_the_app():
    seen = []

    @subscriber("sold")
    @subscriber("paid")
    async def handle(name: str) -> None:
        seen.append(name)

    async with App(
        handle, broker="memory://", brokers=DB, outbox=Outbox("db", always=True), middleware=[Inbox("db")]
    ).running() as app:
        for name in ("sold", "paid"):
            await app.publish(name, name, message_id="same")
        await eventually(lambda: sorted(seen) == ["paid", "sold"])


async def test_a_duplicate_ends_its_tracking():
    db, tracked = MemoryBroker(), Tracked("db", ["orders"], in_memory=True)

    @subscriber("orders", middleware=[tracked])
    async def handle(order: int) -> None: ...

    app = App(handle, broker="memory://", brokers={"db": db}, middleware=[Inbox("db")], publish_middleware=[tracked])
    async with app.running():
        for count in (1, 2):
            await app.publish("orders", 1, message_id="same")
            await acked(app, count)
            await eventually(lambda: not TrackedStore.of(db._store).tracked)


@pytest.mark.parametrize("same", [True, False])
async def test_an_inbox_on_the_app_and_on_the_subscriber(same):
    seen, inbox = [], Inbox(mode="claim")

    @subscriber("orders", middleware=[inbox if same else Inbox(mode="claim")])
    async def handle(order: int) -> None:
        seen.append(order)

    async with App(handle, broker="memory://", middleware=[inbox]).running() as app:
        for order in (1, 2):
            await app.publish("orders", order, message_id="same")
        await acked(app, 2)
        assert len(app.health().components) == (1 if same else 2)
    assert seen == [1]


async def nothing(order: int) -> None: ...


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"components": [Inbox()]}, "write middleware=[Inbox(..)]"),
        ({"components": [Inbox]}, "Inbox is a class"),
        ({"components": [1]}, "1 is not a Component"),
        ({"components": Inbox()}, "a list is needed"),
        ({"middleware": [Inbox]}, "Inbox is a class"),
        ({"middleware": Inbox()}, "is not a list"),
        ({"publish_middleware": Inbox()}, "is not a list"),
        ({"publish_middleware": [Inbox()]}, "not for publishes"),
        ({"middleware": [Inbox(keep=3600)]}, "keep=3600: a timedelta"),
        ({"middleware": [Inbox(lease=0)]}, "lease=0: seconds"),
        ({"middleware": [Inbox(key="id")]}, "a function is needed"),
    ],
)
def test_mistakes(options, said):
    router = Router()
    router.subscriber("orders")(nothing)
    with pytest.raises(ExceptionGroup) as caught:
        App(router, **options).build()
    assert said in str(caught.value)


@pytest.mark.parametrize(("outer", "inner"), [((), Inbox()), ([Inbox()], Inbox()), (Inbox(), [Inbox()])])
def test_middleware_of_a_subscriber_without_a_list(outer, inner):
    router = Router(middleware=outer)
    router.subscriber("orders", middleware=inner)(nothing)
    with pytest.raises(ExceptionGroup, match="is not a list"):
        App(router).build()


async def test_memory_has_no_connection_for_a_handler():
    @subscriber("orders", transactional="db")
    async def handle(order: int, sql: Annotated[Any, UnitConnection]) -> None: ...

    with pytest.raises(ExceptionGroup, match="its Transaction needs a database"):
        App(handle, brokers=DB).build()
    with pytest.raises(ExceptionGroup, match="its Transaction needs a database"):
        await TestApp(App(handle, brokers={"db": "postgres://localhost/shop"})).__aenter__()


def test_check_shows_the_store_and_the_inbox(capsys):
    router = Router()
    router.subscriber("orders", transactional="db")(nothing)
    _show_all_guarantees(App(router, broker="memory://", brokers=DB, middleware=[Inbox("db")]).build())
    shown = " ".join(capsys.readouterr().out.split())
    assert "transactions in 'db'" in shown
    assert "inbox mode transactional, in 'db', kept for 7 days" in shown
