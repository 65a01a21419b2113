"""The page of waiting messages with its search, and a stuck key, on each broker."""

import asyncio
import threading
from contextlib import asynccontextmanager
from uuid import uuid4

import httpx
import pytest

from streamfw import App, Backoff, subscriber
from streamfw.contracts.administration import Administration
from streamfw.contracts.store.processes import ProcessStore
from streamfw.engine.runtime import pump_diagnosis
from streamfw.memory import MemoryBroker
from streamfw.observe import message_search
from streamfw.observe.http.server import SingleProcess, serving
from streamfw.observe.messages import error_of
from streamfw.observe.request_rows import RequestRow
from tests.helpers import eventually

from .kit import HOSTILE_TEXT, TOKEN, letters_of, links_of, shop, text_of, visiting
from .test_broker_watcher import KAFKA

pytestmark = pytest.mark.slow
LONG_LEASE = "lease=900"  # so that a retry with a delay that no test outlasts waits in the process


@pytest.fixture(params=["memory", "sqlite", "database", "mysql", "kafka", "rabbit", "own_redis", "own_nats"])
def broker(request, tmp_path):
    if request.param == "memory":
        return MemoryBroker()
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/shop.db?{LONG_LEASE}"
    server = request.getfixturevalue(request.param)
    if request.param == "database":
        return f"{server.dsn}&auto_migrate=true&{LONG_LEASE}"
    options = {"kafka": KAFKA, "rabbit": "", "mysql": f"?auto_migrate=true&{LONG_LEASE}"}
    return server.url + options.get(request.param, f"?{LONG_LEASE}")


def is_rabbit(broker):
    return str(broker).startswith("amqp")


def bank(broker, name):
    """An ordered app. It fails for the payments in `app.failing`, and hangs for "hang"."""
    handled = []
    failing = {"pay-0"}

    @subscriber(name, ordered_by="key", workers=4, backoff=Backoff(first=600, max=600))
    async def book(payment: str) -> None:
        if payment == "hang":
            await asyncio.Event().wait()
        if payment in failing:
            raise ValueError("the ledger is closed")
        handled.append(payment)

    app = App(book, name=name, broker=broker, drain_timeout=0.1)
    app.handled = handled
    app.failing = failing
    return app


@asynccontextmanager
async def incident(broker, first="pay-0", with_port=True, **options):
    """Yield an app whose key "anna" is stuck, a visitor of a dashboard apart from it, and the query of its queue."""
    name = f"payments-{uuid4().hex[:8]}"
    app = bank(broker, name)
    shown = app if isinstance(broker, MemoryBroker) else bank(broker, name)
    with serving("127.0.0.1:0", SingleProcess(app, asyncio.get_running_loop()), TOKEN) as port:
        processes = [str(port)] if with_port else []
        async with app.running(), visiting(shown, processes=processes, interval=0.2, **options) as visitor:
            for number, payment in enumerate([first, "pay-1", "pay-2", "pay-3"]):
                await app.publish(name, payment, key="anna", message_id=f"id-{number}")
            app.port = port
            yield app, visitor, f"name={name}&group={name}"


@pytest.mark.repetition
async def test_waiting_messages_are_paged_searched_and_deleted(broker):
    name = f"orders-{uuid4().hex[:8]}"
    waiting = f"/waiting?name={name}&group={name}"
    async with shop(broker, name, group=name).running() as app, visiting(app, interval=0.2) as visitor:
        await app.pause("ship")
        await app.publish_many(name, [f"item-{number:03}" for number in range(119)])
        await app.publish(name, f"Needle {HOSTILE_TEXT}", key="anna", message_id="the-id")
        await visitor.sees("/", name)
        if is_rabbit(broker):
            page = await visitor.sees(f"{waiting}&q=needle", "may count towards their delivery limit")
            assert "the-id" not in page.text
            return
        page = await visitor.sees(waiting, "120 messages", "Page 1 of 3")
        seen = []
        for _ in range(3):
            seen += links_of(page, "Delete…")
            page = await visitor.get([*links_of(page, "Next"), waiting][0])
        assert len(seen) == len(set(seen)) == 120
        for query in ("q=needle", "q=THE-ID", "q=ann", "key=anna", "id=the-id"):
            page = await visitor.sees(f"{waiting}&{query}", "Found 1 message", "Needle")
            assert "<script>[" not in page.text
        await visitor.sees(f"{waiting}&key=ann", "No message matches", "Searched all 120 in the broker")

        confirmation = await visitor.get(links_of(page, "Delete…")[0])
        assert "Needle" in text_of(confirmation)
        assert "The message was deleted" in text_of(await visitor.submit(confirmation, "discard"))
        await app.resume("ship")
        await eventually(lambda: len(app.handled) == 119)
        assert all(order.startswith("item") for order in app.handled)


@pytest.mark.repetition
@pytest.mark.parametrize("action", ["retry", "discard", "deadletter"])
async def test_a_key_behind_a_retry_is_seen_and_freed(broker, action):
    async with incident(broker) as (app, visitor, queue):
        page = await visitor.sees(f"/queue?{queue}", "the ledger is closed", "Retry now")
        bodies = [f'"pay-{number}"' for number in range(4)]
        page = await visitor.sees(links_of(page, "anna")[0], "Found 4 messages", "retrying", *bodies)
        if action == "retry":
            app.failing.clear()
            assert (await visitor.submit(page, "retry")).status_code == 200
            await eventually(lambda: app.handled == ["pay-0", "pay-1", "pay-2", "pay-3"])
            return
        assert "The message was" in text_of(
            await visitor.submit(await visitor.get(links_of(page, "Delete…")[0]), action)
        )
        await eventually(lambda: app.handled == ["pay-1", "pay-2", "pay-3"])
        if action == "deadletter":
            (letter,) = await eventually(lambda: letters_of(app, f"{app.settings.name}.dead"))
            assert letter.message_id == "id-0" and "the ledger is closed" in error_of(letter)


@pytest.mark.repetition
async def test_a_hanging_handler_is_named_and_a_message_behind_it_is_deleted(broker, monkeypatch):
    monkeypatch.setattr(pump_diagnosis, "SLOW_HANDLER_SECONDS", 0)
    async with incident(broker, "hang", late=0.1) as (app, visitor, queue):
        line = f"{__file__}:{bank.__code__.co_firstlineno + 8}"
        page = await visitor.sees("/", "key 'anna' waits for it", "id-0", line, "timeout= frees the key")
        assert "do not catch up" not in page.text
        page = await visitor.sees(f"/waiting?{queue}&key=anna", "running", '"hang"', '"pay-1"', '"pay-3"')
        assert len(links_of(page, "Delete…")) == 3
        done = await visitor.submit(await visitor.get(links_of(page, "Delete…")[1]), "discard")
        assert "The message was deleted" in text_of(done)
        if not str(broker).startswith("kafka"):  # it lists a partition from the first unfinished message
            assert "pay-2" not in (await visitor.sees(f"/waiting?{queue}&key=anna", "Found 3 messages")).text
        assert not app.handled


@pytest.mark.sampled
@pytest.mark.parametrize("broker", ["sqlite", "database", "mysql"], indirect=True)
@pytest.mark.parametrize("action", ["retry", "deadletter"])
async def test_a_process_without_a_port_is_reached_through_its_database(broker, action):
    async with incident(broker, with_port=False) as (app, visitor, queue):
        page = await visitor.sees(f"/waiting?{queue}", "4 messages", "the ledger is closed", '"pay-0"', '"pay-3"')
        if action == "retry":
            app.failing.clear()
            assert (await visitor.submit(page, "retry")).status_code == 200
            await eventually(lambda: app.handled == ["pay-0", "pay-1", "pay-2", "pay-3"])
            assert len(await ProcessStore.of(app.connection()).processes()) == 1
        else:
            await visitor.submit(await visitor.get(links_of(page, "Delete…")[0]), action)
            (letter,) = await eventually(lambda: letters_of(app, f"{app.settings.name}.dead"))
            assert "the ledger is closed" in error_of(letter)


async def test_a_request_that_no_process_takes_is_withdrawn(tmp_path, monkeypatch):
    monkeypatch.setattr("streamfw.observe.request_rows.ANSWER_SECONDS", 0.1)
    async with App(name="shop", broker=f"sqlite:///{tmp_path}/shop.db").running() as app:
        assert not await RequestRow("retry", "orders", "shop", "gone").ask(ProcessStore.of(app.connection()))
        assert not await ProcessStore.of(app.connection()).processes()


async def test_the_port_shows_and_changes_nothing_without_the_token():
    async with incident(MemoryBroker()) as (app, visitor, queue), httpx.AsyncClient(trust_env=False) as client:
        await visitor.sees(f"/waiting?{queue}", "retrying")
        url = f"http://127.0.0.1:{app.port}/fetched"
        name = app.settings.name
        request = {"broker": "", "name": name, "group": name, "wanted": {"message_id": "id-0"}}
        for action in ("list", "retry", "delete"):
            for headers in ({}, {"authorization": "Bearer wrong"}):
                answer = await client.post(url, json=request | {"action": action}, headers=headers)
                assert answer.status_code == 401 and "id-0" not in answer.text
        signed = {"authorization": f"Bearer {TOKEN}"}
        assert (await client.post(url, content=b"{", headers=signed)).status_code == 400
        without_id = await client.post(url, json=request | {"action": "delete", "wanted": {}}, headers=signed)
        assert without_id.json()["changed"] == 0
        await visitor.sees(f"/waiting?{queue}", "4 messages")


async def test_the_line_of_a_thread_is_named(monkeypatch):
    monkeypatch.setattr(pump_diagnosis, "SLOW_HANDLER_SECONDS", 0)
    release = threading.Event()

    @subscriber("orders", workers=2, timeout=600)
    def ship(order: str) -> None:
        release.wait()

    line = f"{__file__}:{test_the_line_of_a_thread_is_named.__code__.co_firstlineno + 6}"
    async with App(ship, name="shop", broker="memory://").running() as app:
        try:
            await app.publish("orders", "tea")
            await eventually(lambda: line in app.snapshot().subscribers[0].diagnosis.reason)
            assert "timeout=" not in app.snapshot().subscribers[0].diagnosis.reason
        finally:
            release.set()


@pytest.mark.parametrize("bound", ["count", "bytes"])
async def test_a_search_says_how_far_it_has_read(app, visitor, monkeypatch, bound):
    if bound == "count":
        monkeypatch.setattr(Administration, "max_peeked", 150)
    else:
        monkeypatch.setattr(message_search, "_MAX_READ_BYTES", 150 * len('"item-000"'))
    await app.pause("ship")
    await app.publish_many("orders", [f"item-{number:03}" for number in range(300)])
    waiting = "/waiting?name=orders&group=shop"
    await visitor.sees(f"{waiting}&q=item-299", "No message matches", "Searched the first 150", "More messages wait")
    await visitor.sees(f"{waiting}&page=6", "About 300 messages", "Page 3 of 6", "reads only its first 150")


async def test_a_hanging_handler_is_the_cause_of_a_backlog(monkeypatch):
    monkeypatch.setattr(pump_diagnosis, "SLOW_HANDLER_SECONDS", 0)
    async with incident(MemoryBroker(), "hang", late=0.1) as (_, visitor, _):
        await visitor.sees("/", "is behind", "key 'anna' waits for it")
