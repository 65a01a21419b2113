"""No option of a publish is lost between the call and the queue.

Each option is also tried alone, because a message with few options takes shortcuts.
"""

import asyncio
from contextlib import asynccontextmanager
from functools import partial
from itertools import product
from typing import Annotated, Any
from urllib.parse import urlsplit

import aiosqlite
import asyncpg
import pytest

from streamfw import App, Publisher, SyncPublisher, subscriber
from streamfw.administration import Administration
from streamfw.contracts.routing import ROUTING_KEY
from streamfw.errors import Rejected, Unavailable
from streamfw.integrations.sync import SyncApp
from streamfw.message import CORRELATION_ID, EXPIRES, REPLY_TO
from streamfw.outbox import Outbox
from streamfw.testing import SyncTestApp, TestApp
from streamfw.vocabulary.publish_options import PublishOptions
from tests.helpers import eventually
from tests.local_brokers import waiting

HOUR = 3600
METHODS = ["publish", "publish_many", "publish_unique"]
ALL = {
    "key": "ada",
    "routing_key": "eu.paid",
    "headers": {"tenant": "acme"},
    "delay": HOUR,
    "expires": 2 * HOUR,
    "message_id": "order-7",
    "correlation_id": "cart-3",
    "reply_to": "answers",
    "priority": -2,
}
CASES = [
    {},
    *({option: value} for option, value in ALL.items()),
    ALL,
    {"key": "ada", "priority": 3},
    {"key": ""},
    {"key": 0, "message_id": 0, "correlation_id": 0, "delay": 0, "priority": 0, "expires": None},
    {"headers": {"tenant": ""}, "routing_key": "", "correlation_id": ""},
]


def test_the_cases_have_every_option():
    assert {*ALL, "using"} == set(PublishOptions.__annotations__)


def assert_has(message, options):
    """Check all but the delay and the priority, which a stored message does not show."""
    found = {
        "key": message.key,
        "routing_key": message.headers.get(ROUTING_KEY),
        "correlation_id": message.headers.get(CORRELATION_ID),
        "reply_to": message.headers.get(REPLY_TO),
    }
    if "message_id" in options:
        found["message_id"] = message.message_id
    assert found == {option: str(options[option]) if option in options else None for option in found}
    assert message.headers.get("tenant") == options.get("headers", {}).get("tenant"), options
    assert float(message.headers.get(EXPIRES, 0)) == (options.get("expires") or 0), options


def stated(method):
    """Return the options without which `method` refuses ``expires=``."""
    return {"if_waiting": "keep"} if method == "publish_unique" else {}


def arguments(method, number):
    return {"publish": [number], "publish_many": [[number]], "publish_unique": [number, number]}[method]


# ------------------------------------------------------------------ the callers


@pytest.fixture(params=["App", "SyncApp", "Publisher", "Publisher parameter", "SyncPublisher parameter"])
async def caller(request):
    """A function that calls a method for the name "events" of a second broker, and returns the messages it makes."""
    events = Publisher("events", broker="mq", allow_unroutable=True)
    publishers = {"Publisher": events}
    sent = []

    async def record(message, call_next):
        sent.append(message)
        await call_next(message)

    @subscriber("start", group="async")
    async def in_loop(number: int, publisher: Annotated[Publisher[int], events]) -> None:
        publishers["Publisher parameter"] = publisher

    @subscriber("start", group="blocking")
    def in_thread(number: int, publisher: Annotated[SyncPublisher[int], events]) -> None:
        publishers["SyncPublisher parameter"] = publisher

    @subscriber("events", broker="mq")
    async def echo(number: int) -> int:
        return number

    async def call(method, *given, **options):
        sent.clear()
        if request.param in publishers:
            function = getattr(publishers[request.param], method)
        else:
            function = partial(getattr(apps[request.param], method), "events", broker="mq")
            if method != "request":
                options["allow_unroutable"] = True
        if request.param.startswith("Sync"):
            function = partial(asyncio.to_thread, function)
        await function(*given, **options)
        assert not await waiting(app, "events"), "it has gone to the default broker"
        return [message for message in sent if message.name == "events"]

    brokers = {"default": "memory://", "mq": "memory://"}
    app = App(in_loop, in_thread, echo, brokers=brokers, publishers=[events], publish_middleware=[record])
    apps = {"App": app, "SyncApp": SyncApp(app)}
    async with app.running():
        await app.publish("start", 1)
        await eventually(lambda: len(publishers) == 3)
        yield call


async def test_each_caller_passes_on_each_option(caller):
    for method, (number, options) in product(METHODS, enumerate(CASES)):
        (message,) = await caller(method, *arguments(method, number), **stated(method), **options)
        assert_has(message, options)
        assert (message.delay, message.priority) == (options.get("delay", 0), options.get("priority", 0))
        assert int(message.body) == number
        assert message.allow_unroutable


async def test_each_payload_of_many_has_its_own_key_and_all_other_options(caller):
    keys = ["ada", None, 0, ""]
    messages = await caller("publish_many", iter(range(4)), key_of=keys.__getitem__, priority=2, delay=HOUR)
    assert {int(one.body): one.key for one in messages} == {0: "ada", 1: None, 2: "0", 3: ""}
    assert {(one.priority, one.delay, one.allow_unroutable) for one in messages} == {(2, HOUR, True)}
    assert len({one.message_id for one in messages}) == 4


async def test_each_caller_passes_on_the_options_of_a_unique_message(caller):
    for options, expected in [({}, ("keep", 0)), ({"if_waiting": "replace", "window": 60}, ("replace", 60))]:
        (message,) = await caller("publish_unique", 1, 0, **options)
        assert (message.unique.key, message.unique.if_waiting, message.unique.window) == ("0", *expected)


async def test_a_unique_message_that_expires_must_say_what_happens_to_the_waiting_one(caller):
    with pytest.raises(ValueError, match='Write if_waiting="replace"'):
        await caller("publish_unique", 1, 0, expires=HOUR)
    for if_waiting in ("keep", "replace"):
        (message,) = await caller("publish_unique", 1, 0, expires=HOUR, if_waiting=if_waiting)
        assert message.unique.if_waiting == if_waiting


async def test_each_caller_raises_the_error_of_many_with_all_results(caller):
    with pytest.raises(Rejected, match="cannot be encoded") as refused:
        await caller("publish_many", [1, object()])
    assert [type(result) for result in refused.value.results] == [Unavailable, Rejected]
    with pytest.raises(ValueError, match="2 messages the same id"):
        await caller("publish_many", iter([1, 2]), message_id=0)


async def test_each_caller_passes_on_the_options_of_a_request(caller):
    options = {option: value for option, value in ALL.items() if option not in ("delay", "reply_to", "correlation_id")}
    (message,) = await caller("request", 1, int, timeout=77, **options)
    of_request = {"reply_to": message.headers[REPLY_TO], "correlation_id": message.headers[CORRELATION_ID]}
    assert_has(message, options | of_request)
    assert (message.priority, message.reply_timeout) == (ALL["priority"], 77)


def test_a_test_app_passes_on_each_option():
    with SyncTestApp(App(broker="memory://")) as tb:
        for options in CASES:
            tb.publish("events", 1, **options)
        for published, options in zip(tb.published("events"), CASES, strict=True):
            assert_has(published.message, options)


async def test_a_false_result_is_published_with_the_key_and_no_other_option_of_its_message():
    results = [0, 0.0, "", False, [], {}, b"", None]
    keys = ["ada", "", None, "0"] * 2

    @subscriber("orders", publishes="receipts")
    async def sell(number: int) -> Any:
        return results[number]

    async with TestApp(App(sell)) as tb:
        for number, key in enumerate(keys):
            await tb.publish("orders", number, key=key, message_id="same", headers={"tenant": "acme"}, expires=HOUR)
        await tb.settle()
        receipts = await waiting(tb.app, "receipts")
    assert [one.body for one in receipts] == [b"0", b"0.0", b'""', b"false", b"[]", b"{}", b""]
    assert [one.key for one in receipts] == keys[:-1]
    assert not any(one.headers.pairs or one.message_id == "same" for one in receipts)


# ---------------------------------------------------- the transactions and stores


@asynccontextmanager
async def own_transaction(url):
    if url.startswith("sqlite"):
        async with aiosqlite.connect(urlsplit(url).path[1:], timeout=60) as connection:
            await connection.execute("begin immediate")
            yield connection
            await connection.commit()
        return
    connection = await asyncpg.connect(url)
    try:
        async with connection.transaction():
            yield connection
    finally:
        await connection.close()


class Shop:
    """An app that has `url` as its broker or its store. Each of its `ways` publishes to a name of its own."""

    def __init__(self, url, role, cases, **options):
        self.url = url
        self.calls = list(product(METHODS, cases))
        self.ways = ["direct", "handler"] if url.startswith("memory") else ["direct", "using", "handler"]
        self.database = "default"

        @subscriber("calls", transactional=True if role == "store" else "default", attempts=1)
        async def in_handler(number: int) -> None:
            await self._call("handler", number)

        brokers = {"default": url}
        if role == "store":
            self.database = "db"
            brokers = {"default": "memory://", "db": url}
            options |= {"store": "db", "outbox": Outbox(always=True)}
        self.app = App(in_handler, brokers=brokers, **options)

    async def _call(self, name, number, **more):
        method, options = self.calls[number]
        await getattr(self.app, method)(name, *arguments(method, number), **stated(method), **options, **more)

    async def publish_on_each_way(self):
        numbers = range(len(self.calls))
        for number in numbers:
            await self._call("direct", number)
        if "using" in self.ways:
            async with own_transaction(self.url) as connection:
                for number in numbers:
                    await self._call("using", number, using=connection)
        await self.app.publish_many("calls", numbers)
        await eventually(lambda: self._count("acked") + self._count("dead") == len(numbers))
        assert not self._count("dead")
        await eventually(self.has_relayed)

    def _count(self, outcome):
        return self.app.snapshot().subscribers[0].counters[outcome]

    async def queues(self):
        return await Administration.of(self.app.connection(self.database)).queues()

    async def has_relayed(self):
        return not any(one.waiting or one.in_work for one in await self.queues() if one.name == "outbox.default")


roles = pytest.mark.parametrize("role", ["broker", "store"])


@pytest.mark.slow
@pytest.mark.sampled
@roles
async def test_each_option_reaches_the_queue(local_url, role):
    cases = [{**case, "message_id": "delayed"} if case.get("delay") else dict(case) for case in CASES]
    if role == "broker":
        for case in cases:
            case.pop("routing_key", None)  # a database refuses it
    shop = Shop(local_url, role, cases, name="default")
    delayed = [options for _, options in shop.calls if options.get("delay")]
    async with shop.app.running() as app:
        await shop.publish_on_each_way()
        assert sum(one.delayed for one in await shop.queues()) == len(delayed) * len(shop.ways)
        for way in shop.ways:
            assert await app.reschedule(way, 0, message_id="delayed")
        await eventually(shop.has_relayed)

        for way in shop.ways:
            messages = await waiting(app, way)
            assert sorted(int(one.body) for one in messages) == list(range(len(shop.calls))), way
            priorities = []
            for message in messages:
                _, options = shop.calls[int(message.body)]
                assert_has(message, options)
                priorities.append(options.get("priority", 0))
            assert priorities == sorted(priorities), way


@pytest.mark.sampled
@roles
async def test_an_event_that_nobody_hears_leaves_nothing(local_url, role):
    shop = Shop(local_url, role, [{"allow_unroutable": True}], name="default", strict_names=True)
    async with shop.app.running() as app:
        await shop.publish_on_each_way()
        queues = [*await shop.queues(), *await Administration.of(app.connection()).queues()]
        assert [one for one in queues if one.waiting or one.delayed] == []
