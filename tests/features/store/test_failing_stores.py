"""A message that does not reach its handler, because of a store or of a copy, uses no attempt."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from streamfw import App, Batch, Message, subscriber
from streamfw.contracts.store.marks import MarkStore
from streamfw.errors import BrokerUnavailable
from streamfw.inbox import Inbox
from streamfw.memory import MemoryBroker
from streamfw_sqlite import SqliteBroker
from tests.helpers import eventually, pumps_of


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch):
    monkeypatch.setattr("streamfw.inbox.state.InboxState.retry_after", 0.01)
    monkeypatch.setattr("streamfw.engine.runtime.outcome_dispatcher.NOT_BEGUN_DELAY_RANGE", (0.01, 0.02))


@pytest.fixture
def store(tmp_path):
    return SqliteBroker(f"sqlite:///{tmp_path}/store.db?synchronous=normal")


def noting(attempts, batch=None, **options):
    async def one(message: Message) -> None:
        attempts.append(message.attempt)

    async def many(messages: list[Message]) -> None:
        attempts.extend(message.attempt for message in messages)

    return subscriber("q", batch=batch, **options)(many if batch else one)


def fail_twice(monkeypatch, kind, method, failing):
    """Answer the next two calls of a method with `failing`. Return the list of failures that are left."""
    left, usual = [failing] * 2, getattr(kind, method)
    monkeypatch.setattr(kind, method, lambda *arguments: left.pop()() if left else usual(*arguments))
    return left


async def away():
    raise BrokerUnavailable("the store is away")


@asynccontextmanager
async def cannot_begin():
    yield await away()


@pytest.mark.parametrize("batch", [None, Batch(2, wait=0)], ids=["single", "batch"])
@pytest.mark.parametrize("where", ["source", "store"])
async def test_a_transaction_that_cannot_begin_uses_no_attempt(store, where, batch, monkeypatch):
    brokers = {"default": store} if where == "source" else {"default": MemoryBroker(), "db": store}
    handler = noting(attempts := [], batch, transactional=True if where == "source" else "db")
    async with App(handler, name="default", brokers=brokers).running() as app:
        owner = pumps_of(app)[0].source if where == "source" else app.connection("db")
        left = fail_twice(monkeypatch, type(owner), "transaction", cannot_begin)
        await app.publish("q", 1)
        await eventually(lambda: attempts)
    assert (attempts, left) == ([1], [])


@pytest.mark.parametrize(("mode", "method"), [("transactional", "add"), ("done", "known"), ("claim", "claim")])
async def test_an_outage_of_the_inbox_uses_no_attempt(store, mode, method, monkeypatch):
    handler = noting(attempts := [], transactional="db" if mode == "transactional" else False)
    app = App(handler, brokers={"default": MemoryBroker(), "db": store}, middleware=[Inbox("db", mode)])
    async with app.running():
        left = fail_twice(monkeypatch, type(MarkStore.of(app.connection("db")).marks()), method, away)
        await app.publish("q", 1)
        await eventually(lambda: attempts)
    assert (attempts, left) == ([1], [])


async def test_the_claim_of_another_process_uses_no_attempt(store, monkeypatch):
    async def claimed_by_another(self, consumer, ids, owner, lease):
        return dict.fromkeys(ids, left.pop()) if left else {}

    handler, left = noting(attempts := []), [0.01, 0.01]
    app = App(handler, brokers={"default": MemoryBroker(), "db": store}, middleware=[Inbox("db", "claim")])
    async with app.running():
        monkeypatch.setattr(type(MarkStore.of(app.connection("db")).marks()), "claim", claimed_by_another)
        await app.publish("q", 1)
        await eventually(lambda: attempts)
    assert (attempts, left) == ([1], [])


async def test_a_copy_that_waits_for_its_original_uses_no_attempt(store):
    arrivals, gate = [], asyncio.Event()

    async def arriving(message, call_next):
        arrivals.append(message.attempt)
        return await call_next(message)

    @subscriber("q", workers=2)
    async def slow(number: int) -> None:
        await gate.wait()

    app = App(slow, brokers={"default": MemoryBroker(), "db": store}, middleware=[arriving, Inbox("db", "done")])
    async with app.running():
        for _ in range(2):
            await app.publish("q", 1, message_id="same")
        await eventually(lambda: len(arrivals) >= 4)
        gate.set()
    assert set(arrivals) == {1}
