"""The headers that steer the handled message do not pass to the messages that its handler publishes."""

import asyncio
from contextvars import ContextVar

import pytest

from streamfw import App, Batch, DeadLetter, Message, subscriber
from streamfw.contracts.logs import ONLY_FOR
from streamfw.integrations.sync import SyncApp
from streamfw.jobs import Jobs
from streamfw.message import CORRELATION_ID, ERROR, EXPIRES, INBOX_HEADER, JOB_HEADER, REPLY_TO, Headers
from streamfw.testing import TestApp
from tests.helpers import eventually
from tests.local_brokers import waiting

DESCRIBING = {"tenant": "acme", CORRELATION_ID: "cart-3"}
STEERING = {JOB_HEADER: "1", ONLY_FOR: '["a", "b"]', "streamfw-tracked": "7", "Nats-Msg-Id": "7", "x-delay": "5"}
REQUEST = {REPLY_TO: "answers", INBOX_HEADER: "inbox"}


async def test_the_next_handler_does_not_answer_a_request(local_url):
    audited = asyncio.Event()

    @subscriber("price")
    async def price(message: Message) -> str:
        await app.publish("audit", 1, headers=message.headers)
        await audited.wait()
        return "price"

    @subscriber("audit")
    async def audit(message: Message) -> str:
        if message.reply_to is None:
            audited.set()
        return "audit"

    app = App(price, audit, name="shop", broker=local_url)
    async with app.running():
        assert await app.request("price", 1, str) == "price"


@pytest.mark.parametrize("form", ["async", "def", "batch"])
async def test_each_way_to_publish_keeps_only_the_describing_headers(form):
    async def pass_on(message: Message) -> None:
        await app.publish("next", 1, headers=message.headers)
        await app.publish("next", 2, headers=dict(message.headers))
        await app.publish_many("next", [3], headers=message.headers)
        await app.publish_unique("next", 4, "key", headers=message.headers)
        await jobs.publish_all("parts", [], then="next", headers=message.headers)

    def in_thread(message: Message) -> None:
        SyncApp(app).call(pass_on, message)

    async def in_batch(messages: list[Message]) -> None:
        await pass_on(messages[0])

    handler = {"async": pass_on, "def": in_thread, "batch": in_batch}[form]
    options = {"batch": Batch(1)} if form == "batch" else {}
    jobs = Jobs("parts")
    app = App(subscriber("orders", **options)(handler), broker="memory://", components=[jobs])

    async def all_published():
        messages = await waiting(app, "next")
        return len(messages) == 5 and messages

    async with app.running():
        await app.publish("orders", 1, headers=DESCRIBING | STEERING | REQUEST, expires=3600)
        for message in await eventually(all_published):
            assert {name: value for name, value in message.headers.items() if name != "content-type"} == DESCRIBING


async def test_what_the_handler_sets_itself_stays():
    @subscriber("orders")
    async def ship(message: Message) -> None:
        await app.publish("delegated", 1, headers=message.headers, reply_to=message.reply_to, expires=5)
        await app.publish("changed", 1, headers=message.headers.merged({REPLY_TO: "mine"}))
        await app.publish("answers", 1, headers=message.headers)

    app = App(ship)
    async with TestApp(app) as tb:
        await tb.publish("orders", 1, headers=REQUEST, expires=3600)
        await tb.settle()
        delegated, changed, reply = [tb.published(name)[0].message for name in ("delegated", "changed", "answers")]
    assert (REQUEST | {EXPIRES: "5"}).items() <= delegated.headers.items()
    assert changed.headers[REPLY_TO] == "mine"
    assert dict(reply.headers) == {INBOX_HEADER: "inbox"}


async def test_a_dead_letter_keeps_its_headers_and_an_event_about_it_only_the_error():
    @subscriber("orders")
    async def ship(message: Message) -> None:
        if ERROR not in message.headers:
            raise DeadLetter("no")

    @subscriber("orders.dead", group="rescue")
    async def rescue(letter: Message) -> None:
        await app.publish("alerts", "failed", headers=letter.headers)
        await app.publish("parked", letter.body, headers=letter.headers)
        await app.publish("orders", "corrected", headers=letter.headers, message_id=letter.message_id)

    app = App(ship, rescue)
    async with TestApp(app) as tb:
        await tb.publish("orders", 1, headers=STEERING)
        await tb.settle()
        alert, parked, requeued = [tb.published(name)[-1].message for name in ("alerts", "parked", "orders")]
    assert alert.headers[ERROR] == "no"
    assert not STEERING.keys() & alert.headers.keys()
    assert STEERING.items() <= parked.headers.items()
    assert STEERING.items() <= requeued.headers.items()


COPIES = {
    "same": lambda headers: headers,
    "dict": dict,
    "unpacked": lambda headers: {**headers},
    "pairs": lambda headers: list(headers.pairs),
    "merged into others": lambda headers: Headers({"tenant": "other"}).merged(headers),
}


@pytest.mark.sampled
@pytest.mark.parametrize("copy", COPIES)
async def test_headers_that_outlive_their_handler_do_not_steer(local_url, copy):
    saved = asyncio.Queue()

    @subscriber("orders")
    async def ship(message: Message) -> None:
        saved.put_nowait(COPIES[copy](message.headers))

    @subscriber("next")
    async def follow(message: Message) -> None:
        saved.put_nowait({name: value for name, value in message.headers.items() if name != "content-type"})

    async with App(ship, follow, name="shop", broker=local_url).running() as app:
        own_headers = DESCRIBING | {"x-delay": "5", REPLY_TO: "answers"}
        await app.publish("orders", 1, headers=own_headers, expires=3600)
        headers = await saved.get()
        await app.publish("next", 1, headers=headers)
        assert await saved.get() == DESCRIBING
        await app.publish("next", 1, headers={**Headers(headers), "x-delay": "6"})
        assert await saved.get() == DESCRIBING | {"x-delay": "6"}
        await app.publish("next", 1, headers=own_headers)
        assert await saved.get() == own_headers


@pytest.mark.parametrize(
    "combine",
    [
        lambda own, handled: handled.merged(own),
        lambda own, handled: own.merged(handled),
        lambda own, handled: {**own, **handled},
        lambda own, handled: {**handled, **own},
    ],
)
async def test_publish_middleware_passes_on_no_steering(combine):
    handled = ContextVar("handled", default=None)

    async def pass_on(message, call_next):
        if handled.get() is not None:
            message.headers = combine(message.headers, handled.get())
        return await call_next(message)

    @subscriber("price")
    async def price(message: Message) -> str:
        handled.set(message.headers)
        await app.publish("audit", 1)
        return "price with " + await app.request("tax", 1, str)

    @subscriber("tax")
    async def tax(message: Message) -> str:
        return "tax"

    app = App(price, tax, broker="memory://", publish_middleware=[pass_on])
    async with app.running():
        assert await app.request("price", 1, str, headers=DESCRIBING, expires=3600) == "price with tax"
        (audited,) = await waiting(app, "audit")
    assert {name: value for name, value in audited.headers.items() if name != "content-type"} == DESCRIBING


@pytest.mark.parametrize("copy", COPIES)
async def test_a_nested_request_has_its_own_correlation_id(copy):
    @subscriber("price", attempts=1)
    async def price(message: Message) -> list[str]:
        headers = COPIES[copy](message.headers)
        return [await app.request("tax", 1, str, headers=headers, correlation_id=id) for id in (None, "mine")]

    @subscriber("tax")
    async def tax(message: Message) -> str:
        return message.correlation_id

    app = App(price, tax, broker="memory://")
    async with app.running():
        new, given = await app.request("price", 1, list[str], correlation_id="outer", timeout=5)
    assert new != "outer"
    assert given == "mine"
