"""A publish takes a handler in the place of its queue's name, and means exactly that handler's queue and broker."""

import asyncio
import functools
import logging
import sqlite3
import sys
from contextlib import closing
from typing import Annotated

import aiosqlite
import msgspec
import pytest
from fast_depends import Depends

from streamfw import (
    App,
    Attempt,
    Batch,
    Broadcast,
    Header,
    Message,
    Publisher,
    QueueTable,
    Retry,
    Router,
    State,
    Switch,
    SyncPublisher,
    Template,
    every,
    subscriber,
)
from streamfw.app import build_cache, handler_lookup
from streamfw.brokerkit.shared.options import Shared
from streamfw.codec import MsgpackCodec, RawCodec
from streamfw.integrations.sync import SyncApp
from streamfw.jobs import Finished, Jobs
from streamfw.testing import SyncTestApp, TestApp
from streamfw_kafka import Topic
from streamfw_nats import NatsConsumer
from streamfw_postgres import Wal, WalMessages
from streamfw_rabbit import Exchange, RabbitQueue, Stream
from tests.helpers import PATIENCE, eventually


class Order(msgspec.Struct):
    id: int


class Pool: ...


BROKERS = {"default": "memory://", "mq": "memory://"}


def billing(source="orders", mark=subscriber, **options):
    """Return a new handler, which collects its orders in its attribute `got`."""

    @mark(source, **options)
    async def bill(order: Order) -> int:
        bill.got.append(order.id)
        return 3 * order.id

    bill.got = []
    return bill


def places(tb, name):
    return [(published.broker, published.value) for published in tb.published(name)]


def mistakes_of(app):
    with pytest.raises(ExceptionGroup) as raised:
        app.build()
    return "\n".join(map(str, raised.value.exceptions))


# -- each way to publish


async def test_each_method_of_an_app_takes_the_prefix_and_the_broker_of_all_routers(local_url):
    inner = Router("eu.")
    outer = Router("billing.", broker="db")
    bill = billing(mark=inner.subscriber)
    outer.include(inner)
    app = App(outer, name="shop", brokers={"default": "memory://", "db": local_url})
    async with app.running():
        await app.publish(bill, Order(1), key="a")
        await app.publish_many(bill, (Order(number) for number in (2, 3)), key_of=lambda order: order.id)
        await app.publish_unique(bill, Order(4), "soon", delay=3600)
        await app.publish_unique(bill, Order(5), "never", delay=3600)
        assert await app.cancel(bill, unique_key="never")
        assert await app.reschedule(bill, 0, unique_key="soon")
        assert await app.request(bill, Order(6), timeout=PATIENCE) == 18
        await eventually(lambda: sorted(bill.got) == [1, 2, 3, 4, 6])


def test_each_method_of_a_sync_app():
    router = Router("billing.", broker="mq")
    bill = billing(mark=router.subscriber)
    events = SyncApp(App(router, brokers=BROKERS))
    try:
        events.publish(bill, Order(1))
        events.publish_many(bill, [Order(2), Order(3)], key_of=lambda order: order.id)
        events.publish_unique(bill, Order(4), "soon", delay=3600)
        events.publish_unique(bill, Order(5), "never", delay=3600)
        assert events.cancel(bill, unique_key="never")
        assert events.reschedule(bill, 0, unique_key="soon")
        assert events.request(bill, Order(6), timeout=PATIENCE) == 18
    finally:
        asyncio.run(eventually(lambda: sorted(bill.got) == [1, 2, 3, 4, 6]))
        events.close()


async def test_jobs_and_sets(local_url):
    router = Router("billing.", broker="mq")
    bill = billing(mark=router.subscriber)
    jobs = Jobs(bill)

    @subscriber("sums", broker="db")
    async def add_up(finished: Finished[None]) -> int:
        return sum([await jobs.result(member, int) for member in finished.done])

    app = App(router, add_up, name="shop", brokers=BROKERS | {"db": local_url}, store="db", components=[jobs])
    async with app.running():
        assert await jobs.result(await app.publish(bill, Order(1)), int, timeout=PATIENCE) == 3
        set_id = await jobs.publish_all(bill, [Order(2), Order(3)], then=add_up)
        assert await jobs.result(set_id, int, timeout=PATIENCE) == 15
        with pytest.raises(ValueError, match="remove broker="):
            await jobs.publish_all(bill, [], then=add_up, broker="db")


def test_a_blocking_test_and_the_jobs_of_a_web_app():
    router = Router("billing.")
    bill = billing(mark=router.subscriber)

    @router.subscriber("sums")
    def count(finished: Finished[None]) -> int:
        return len(finished.done)

    @router.subscriber("pings")
    def ping() -> None: ...

    events = SyncApp(App(name="shop", components=[Jobs(bill)]))
    with SyncTestApp(App(router, name="shop", components=[Jobs(bill)])) as tb:
        tb.publish(bill, Order(1))
        tb.publish(ping)
        assert events.jobs.result(events.publish(bill, Order(2)), int) == 6
        assert events.jobs.result(events.jobs.publish_all(bill, [Order(3)], then=count), int) == 1
        assert events.request(bill, Order(4)) == 12
        with pytest.raises(TypeError, match="not one str"):
            events.jobs.publish_all(bill, "text", then=count)
        tb.settle()
        tb.assert_acked(ping, times=1)
    assert sorted(bill.got) == [1, 2, 3, 4]


IN_CHILD = """
from streamfw import App, Router
from streamfw.integrations.sync import SyncApp

router = Router("billing.")
got = []

@router.subscriber("orders")
async def bill(number: int) -> None:
    got.append(number)

@router.subscriber("sums", run_in="process")
def compute(number: int) -> int:
    SyncApp(app).publish(bill, number + 1)
    return number + 2

app = App(router, broker="memory://")
"""


@pytest.mark.slow
async def test_a_handler_in_a_child_process(monkeypatch, tmp_path):
    (tmp_path / "publishing_child.py").write_text(IN_CHILD)
    monkeypatch.syspath_prepend(tmp_path)
    module = __import__("publishing_child")
    try:
        async with module.app.running():
            assert await module.app.request(module.compute, 1, timeout=PATIENCE) == 3
            await eventually(lambda: module.got == [2])
    finally:
        del sys.modules["publishing_child"]


async def test_a_publish_in_a_transaction_passes_the_outbox_and_needs_no_running_app(tmp_path):
    router = Router("billing.", broker="mq")
    bill = billing(mark=router.subscriber)
    app = App(router, name="shop", brokers=BROKERS | {"db": f"sqlite:///{tmp_path}/shop.db"}, store="db")
    await app.create_groups()
    async with aiosqlite.connect(tmp_path / "shop.db") as connection:
        for number, end in ((1, connection.rollback), (2, connection.commit)):
            await connection.execute("begin")
            await app.publish(bill, Order(number), using=connection)
            await end()
    async with app.running():
        await eventually(lambda: bill.got == [2])


async def test_publishers_and_results_go_to_a_handler():
    router = Router("billing.", broker="mq")
    bill = billing(mark=router.subscriber)
    to_bill = Publisher(bill)
    events = Switch("events", by=Header("type"), otherwise=Retry())

    @subscriber("results", publishes=bill)
    async def returns(number: int, out: Annotated[Publisher[Order], bill]) -> Order:
        await out.publish(Order(2))
        return Order(3)

    @subscriber("threads", publishes=Publisher(bill))
    def blocks(number: int, out: Annotated[SyncPublisher[Order], Publisher(bill)]) -> Order:
        out.publish(Order(4))
        return Order(5)

    @events.case("paid", publishes=bill)
    async def paid(number: int) -> Order:
        return Order(6)

    async with TestApp(App(router, returns, blocks, events, brokers=BROKERS, publishers=[to_bill])) as tb:
        await to_bill.publish(Order(1))
        await tb.publish(returns, 0)
        await tb.publish(blocks, 0)
        await tb.publish("events", 0, headers={"type": "paid"})
        await tb.settle()
        tb.assert_published(bill, Order(6), times=1)
        assert len(tb.published(bill)) == 6
    assert sorted(bill.got) == [1, 2, 3, 4, 5, 6]


async def test_the_publishes_of_a_router_may_be_a_handler_although_one_subscriber_returns_nothing():
    bill = billing()
    router = Router(publishes=bill)

    @router.subscriber("sales")
    async def sell(number: int) -> Order:
        return Order(number)

    @router.subscriber("views")
    async def view(number: int) -> None: ...

    async with TestApp(App(router, bill)) as tb:
        await tb.publish(sell, 7)
        await tb.settle()
    assert bill.got == [7]


# -- which queue a handler means


async def test_the_configuration_does_not_change_the_queue(tmp_path):
    (tmp_path / "shop.toml").write_text('[subscribers.bill]\nenabled = false\ngroup = "other"\n')
    bill = billing(broker="mq")
    async with TestApp(App(bill, brokers=BROKERS, config=tmp_path / "shop.toml")) as tb:
        await tb.publish(bill, Order(1))
        assert places(tb, "orders") == [("mq", {"id": 1})]


async def test_a_web_app_publishes_to_the_handlers_of_the_worker():
    router = Router("billing.", broker="mq")
    routed = billing(mark=router.subscriber)
    marked = billing()
    to_routed = Publisher(routed)
    web = App(name="shop", brokers=BROKERS, publishers=[to_routed])
    async with TestApp(App(router, marked, name="shop", brokers=BROKERS)) as tb:
        await to_routed.publish(Order(1))
        await web.publish(routed, Order(2))
        await web.publish(marked, Order(3))
        await tb.settle()
    assert (routed.got, marked.got) == ([1, 2], [3])


async def test_a_marked_handler_needs_no_app_but_that_of_a_router_does():
    router = Router("billing.")
    routed = billing(mark=router.subscriber)
    async with TestApp(App()) as tb:
        await tb.publish(billing(), Order(1))
        with pytest.raises(ValueError, match=r"no app of this process has its router.*subscribe=False"):
            await tb.publish(routed, Order(2))
        assert places(tb, "orders") == [("default", {"id": 1})]


async def test_the_publishing_app_decides_if_two_apps_have_the_router():
    router = Router()
    bill = billing(mark=router.subscriber)
    outer = Router("eu.")
    outer.include(router)
    apps = {"orders": App(router), "eu.orders": App(outer)}
    for name, app in apps.items():
        async with TestApp(app) as tb:
            await tb.publish(bill, Order(1))
            tb.assert_published(name, times=1)
    async with TestApp(App()) as tb:
        with pytest.raises(ValueError, match="several sources"):
            await tb.publish(bill, Order(1))


async def test_a_source_that_is_added_after_a_publish_is_noticed():
    bill = billing()
    app = App(bill, broker="memory://")
    async with app.running(subscribe=False):
        await app.publish(bill, Order(1))
        app.subscriber("more")(bill)
        with pytest.raises(ValueError, match="several sources"):
            await app.publish(bill, Order(1))


async def test_methods_wrappers_broadcasts_and_several_groups():
    router = Router("billing.")
    got = []

    class Shop:
        @subscriber("sales")
        async def sell(self, number: int) -> None:
            got.append(number)

    inner = billing(mark=router.subscriber)
    wrapper = functools.wraps(inner)(lambda order: inner(order))
    twice = subscriber("twice", group="b")(billing("twice", group="a"))
    listen = billing(Broadcast("prices"))
    shop = Shop()
    async with TestApp(App(shop.sell, router, twice, listen)) as tb:
        await tb.publish(shop.sell, 1)
        await tb.publish(Shop().sell, 2)
        for handler in (wrapper, twice, listen):
            await tb.publish(handler, Order(3))
        await tb.settle()
    assert (got, inner.got, twice.got, listen.got) == ([1, 2], [3], [3, 3], [3])


@pytest.mark.parametrize(
    ("source", "url"),
    [
        (Topic("orders", start="latest"), "kafka://127.0.0.1:1"),
        (NatsConsumer("orders", stream="shop", durable="billing"), "nats://127.0.0.1:1"),
        (RabbitQueue("orders", exchange=Exchange("events"), bind="order.*"), "amqp://127.0.0.1:1"),
    ],
    ids=["topic", "consumer", "bound"],
)
async def test_a_source_object_in_a_test_app(source, url):
    bill = billing(source)
    async with TestApp(App(bill, name="shop", broker=url)) as tb:
        await tb.publish(bill, Order(1))
        await tb.settle()
    assert bill.got == [1]


async def test_a_web_app_must_know_the_table_of_a_handler(tmp_path):
    bill = billing(QueueTable("jobs", name="orders", id="id", payload="payload"))
    brokers = {"default": "memory://", "db": f"sqlite:///{tmp_path}/shop.db"}
    with closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
        connection.execute("create table jobs (id integer primary key, payload blob)")
        async with App(brokers=brokers, store="db").running() as web:
            with pytest.raises(ValueError, match=r"does not know its table.*publishers=\[Publisher\("):
                await web.publish(bill, Order(1))
        async with App(brokers=brokers, store="db", publishers=[Publisher(bill)]).running() as web:
            await web.publish(bill, Order(2))
        assert [msgspec.json.decode(row[0]) for row in connection.execute("select payload from jobs")] == [{"id": 2}]


def in_switch():
    switch = Switch("events", by=Header("type"), otherwise=Retry())
    return billing("paid", switch.case), switch


def on_schedule():
    @every(minutes=5)
    async def clean() -> None: ...

    return clean


REFUSED = {
    "two queues": (lambda: subscriber("returns")(billing()), "several sources, 'orders' .* and 'returns'"),
    "two brokers": (lambda: subscriber("orders", broker="mq")(billing()), "several sources.*on broker 'mq'"),
    "template": (lambda: billing(Template("orders.{tenant}")), "a queue for each value.*by name"),
    "schedule": (on_schedule, r"a schedule.*app\.fire"),
    "case": (lambda: in_switch()[0], "a case of a Switch.*by name"),
    "wildcard": (lambda: billing("orders.*"), "the pattern 'orders.*'.*a name that matches"),
    "topics": (lambda: billing(Topic("all", pattern="orders.*")), "the pattern.*a topic that matches"),
    "shared topics": (lambda: billing(Shared(Topic("all", pattern="orders.*"))), "a topic that matches"),
    "partitions": (lambda: billing(Topic("orders", partitions=[0])), "only some partitions"),
    "subjects": (lambda: billing(NatsConsumer("orders.>", stream="s", durable="d")), "a subject that matches"),
    "exchange": (lambda: billing(RabbitQueue("events", exchange="events", bind="a")), "routing_key="),
    "stream": (lambda: billing(Stream("events", exchange="events", bind="a")), "routing_key="),
    "changes": (lambda: billing(Wal("orders")), "write to the database"),
    "log messages": (lambda: billing(WalMessages("orders")), "write to the database"),
    "codec": (lambda: billing(codec=MsgpackCodec()), "its own MsgpackCodec, and the app writes with JsonCodec"),
    "unmarked": (lambda: lambda order: None, "mark it with @subscriber"),
}


@pytest.mark.parametrize("case", REFUSED)
async def test_a_handler_without_a_single_queue_is_refused_on_each_way(case):
    make_handler, remedy = REFUSED[case]
    handler = make_handler()
    async with App(brokers=BROKERS).running() as app:
        calls = [
            lambda: app.publish(handler, Order(1)),
            lambda: app.publish_many(handler, [Order(1)]),
            lambda: app.publish_unique(handler, Order(1), "key"),
            lambda: app.request(handler, Order(1)),
            lambda: app.cancel(handler, unique_key="key"),
        ]
        for call in calls:
            with pytest.raises(ValueError, match=f"cannot publish to the handler .*{remedy}"):
                await call()
    with_jobs = App(components=[Jobs(handler)])
    for app in (App(publishers=[Publisher(handler)]), App(billing("sales", publishes=handler)), with_jobs):
        lists_a_schedule = app is with_jobs and case == "schedule"
        assert ("list its queue" if lists_a_schedule else "cannot publish to the handler") in mistakes_of(app)


async def test_handlers_that_the_app_itself_has_are_refused_too():
    paid, switch = in_switch()
    emails = billing(QueueTable("emails", id="id", payload="payload"))
    letters = billing("emails.dead")
    app = App(switch, emails, letters)
    with pytest.raises(
        ValueError, match="publish to 'events' by name, with the type that the switch reads from header"
    ):
        await app.publish(paid, Order(1))
    with pytest.raises(ValueError, match="the dead letters of a table"):
        await app.publish(letters, Order(1))


async def test_another_broker_than_that_of_the_handler_is_refused():
    bill = billing(broker="mq")
    async with TestApp(App(bill, brokers=BROKERS)) as tb:
        await tb.publish(bill, Order(1), broker="mq")
        with pytest.raises(ValueError, match="reads from broker 'mq': remove broker="):
            await tb.publish(bill, Order(2), broker="default")
        assert places(tb, "orders") == [("mq", {"id": 1})]
    with pytest.raises(ValueError, match="remove broker="):
        Publisher(bill, broker="default")


# -- payloads


@pytest.mark.parametrize("codec", [None, MsgpackCodec(), RawCodec()])
async def test_a_handler_without_a_body_needs_no_payload(codec):
    @subscriber("a")
    async def nothing() -> None: ...

    @subscriber("b")
    def injected(pool: Annotated[Pool, State], attempt: Annotated[int, Attempt], message: Message) -> None: ...

    @subscriber("c", batch=Batch(5))
    async def raw(messages: list[Message]) -> None: ...

    async def lifespan():
        yield Pool()

    handlers = (nothing, injected, raw)
    async with TestApp(App(*handlers, codec=codec, lifespan=lifespan)) as tb:
        for handler in handlers:
            await tb.publish(handler)
            await tb.app.publish_unique(handler, unique_key="key")
        await tb.settle()
        for handler in handlers:
            tb.assert_acked(handler, times=2)


async def test_a_missing_payload_is_refused():
    def total(order: Order) -> int:
        return order.id

    @subscriber("provided")
    async def provided(amount: Annotated[int, Depends(total)]) -> None: ...

    @subscriber("second")
    async def second(attempt: Annotated[int, Attempt], count: Annotated[int, msgspec.Meta(gt=0)] = 1) -> None: ...

    @subscriber("optional")
    async def optional(order: Order | None = None) -> None: ...

    @subscriber("purge")
    async def purge(older_than: int | None = 30) -> None: ...

    async with TestApp(App(provided, second, optional, purge)) as tb:
        for handler in (billing(), provided, second, purge):
            with pytest.raises(TypeError, match="takes a body, so it needs a payload"):
                await tb.publish(handler)
        with pytest.raises(TypeError, match="a publish by name needs a payload"):
            await tb.app.publish("orders")
        with pytest.raises(TypeError, match="a request by name needs the type of its reply"):
            await tb.app.request("orders", 1)
        await tb.publish(optional)
        await tb.settle()
        assert [received.value for received in tb.received(optional)] == [None]


async def test_a_body_that_may_be_none_needs_no_payload():
    @subscriber("optional")
    async def optional(order: Order | None) -> bool:
        return order is None

    async with App(optional, broker="memory://").running() as app:
        assert await app.request(optional, timeout=PATIENCE) is True


async def test_a_parameter_that_another_app_injects_is_not_taken_for_a_body():
    class FromContainer: ...

    @subscriber("reports")
    async def report(pool: Annotated[Pool, FromContainer()]) -> None: ...

    async with TestApp(App()) as tb:
        await tb.publish(report)
        assert places(tb, "reports") == [("default", None)]


async def test_a_batch_is_not_confused_with_a_body_that_is_a_list():
    @subscriber("batches", batch=Batch(10))
    async def in_batches(orders: list[Order]) -> None: ...

    @subscriber("lists")
    async def in_lists(orders: list[Order]) -> None: ...

    @subscriber("rows", batch=Batch(10))
    async def in_both(rows: list[list[int]]) -> None: ...

    async with TestApp(App(in_batches, in_lists, in_both)) as tb:
        await tb.publish(in_batches, Order(1))
        await tb.app.publish_many(in_batches, iter([Order(2)]))
        await tb.publish(in_lists, [Order(1)])
        await tb.publish(in_lists, (Order(2),))
        await tb.publish(in_both, [1, 2])
        with pytest.raises(TypeError, match="give the list to publish_many"):
            await tb.publish(in_batches, [Order(3)])
        with pytest.raises(TypeError, match=r"takes a list as the body of one message, not Order: write \[payload\]"):
            await tb.app.publish_many(in_lists, [[Order(3)], Order(4)])
        with pytest.raises(TypeError, match="not one dict"):
            await tb.app.publish_many(in_batches, {"id": 1})
        with pytest.raises(TypeError, match="sends no replies"):
            await tb.app.request(in_batches, Order(1))
        await tb.settle()
        for handler, times in ((in_batches, 2), (in_lists, 2), (in_both, 1)):
            tb.assert_acked(handler, times=times)
    assert "state the type of one message" in mistakes_of(App(publishers=[Publisher(in_batches)]))
    App(in_batches, publishers=[Publisher[Order](in_batches)]).build()


# -- replies


async def test_a_reply_has_the_return_type_of_the_handler():
    @subscriber("find")
    def find(number: int) -> Order | Retry | None:
        return Order(number) if number else None

    @subscriber("ping")
    async def ping() -> None: ...

    @subscriber("untyped")
    async def untyped(number: int):
        return Order(number)

    @subscriber("hidden")
    async def hidden(number: int) -> OnlyForTypeCheckers: ...  # noqa: F821

    async with App(find, ping, untyped, broker="memory://").running() as app:
        assert await app.request(find, 7) == Order(7)
        assert await app.request(find, 0) is None
        assert await app.request(find, 7, dict) == {"id": 7}
        assert await app.request(ping) is None
        assert await app.request(untyped, 7, Order) == Order(7)
        with pytest.raises(TypeError, match="annotate what it returns"):
            await app.request(untyped, 7)
        with pytest.raises(TypeError, match="outside of `if TYPE_CHECKING:`"):
            await app.request(hidden, 7)


# -- a process that only publishes

WEB = """
from streamfw import App, subscriber

@subscriber("orders")
async def bill(order: int) -> None: ...

web = App(broker="memory://")
"""


@pytest.mark.parametrize("subscribe", [True, False])
async def test_an_imported_handler_gets_no_warning_in_an_app_that_only_publishes(
    subscribe, caplog, monkeypatch, tmp_path
):
    name = f"web_that_subscribes_{subscribe}"
    (tmp_path / f"{name}.py").write_text(WEB)
    monkeypatch.syspath_prepend(tmp_path)
    module = __import__(name)
    try:
        async with module.web.running(subscribe=subscribe):
            await module.web.publish(module.bill, 1)
    finally:
        del sys.modules[name]
    warnings = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
    assert ["start it with subscribe=False" in text for text in warnings] == [True] * subscribe


async def test_the_handlers_of_a_large_app_are_read_once(monkeypatch):
    def new_handler(number):
        async def handle(order: int): ...

        return subscriber(f"orders-{number}")(handle)

    reads = []
    monkeypatch.setattr(build_cache, "_MAX_FOREIGN_HANDLERS", 2)
    for name in ("_declarations_among", "single_queue"):
        function = getattr(handler_lookup, name)
        monkeypatch.setattr(handler_lookup, name, lambda *args, f=function: reads.append(f.__name__) or f(*args))
    handlers = [new_handler(number) for number in range(5)]
    app = App(*handlers, name="shop", broker="memory://")
    async with app.running(subscribe=False):
        for handler in handlers * 2:
            await app.publish(handler, 1)
    assert reads == ["_declarations_among", *["single_queue"] * 5]
