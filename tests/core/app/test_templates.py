"""Templates without a server. `tests/generated/guarantees/test_templates.py` has what depends on the broker."""

import asyncio
import gc
import logging
import re
from contextlib import AsyncExitStack
from typing import Annotated
from uuid import UUID

import pytest
from fast_depends import Depends
from hypothesis import given
from hypothesis import strategies as st
from sqlalchemy import text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from streamfw import (
    App,
    Backoff,
    Batch,
    Broadcast,
    Drop,
    Header,
    Limit,
    Publisher,
    QueueTable,
    Router,
    SharedCommit,
    State,
    Switch,
    SyncPublisher,
    Template,
)
from streamfw.asyncapi import document_of
from streamfw.contracts.supervisor import supervisor_of
from streamfw.engine.limits.quota_user import QuotaUser
from streamfw.engine.limits.worker_quota import WorkerQuota
from streamfw.errors import BrokerRefused, BrokerUnavailable, NotRunning
from streamfw.inbox import Inbox
from streamfw.jobs import Jobs
from streamfw.observe.http.activity import activity_of
from streamfw.orm.sqlalchemy import Sessions
from streamfw.testing import TestApp
from streamfw.unit_of_work import after_commit
from streamfw_kafka import Topic
from streamfw_postgres import Wal
from tests.helpers import eventually

ORDERS = Template("orders.{tenant}")


async def ship(number: int, tenant: str) -> None: ...


async def other(number: int) -> None: ...


def marked(handler, source=ORDERS, **options):
    router = Router()
    router.subscriber(source, **options)(handler)
    return router


def app_of(*routers, **options):
    return App(*routers, **{"name": "shop", "broker": "memory://", "watchdog": None, **options})


def metric(app, name):
    return {one.labels.get("name"): one.value for one in app.metrics() if one.name == f"streamfw_{name}"}


# -- the build


@pytest.mark.parametrize(
    ("source", "options", "words"),
    [
        (Template("orders"), {}, "no placeholder"),
        (Template("{tenant}"), {}, "add a fixed part"),
        (Template("orders.{}"), {}, "a name in braces"),
        (Template("orders.{tenant}.*"), {}, "no wildcards"),
        (Template("orders.{a}.{a}"), {}, "twice"),
        (Template("orders.{a}-{b}"), {}, "put a dot between"),
        (Template(Broadcast("prices")), {}, "app.listen"),
        (Template(Wal("orders_{tenant}")), {}, "a string, not Wal"),
        (Template(QueueTable("orders_{tenant}", id="id")), {}, "a string, not QueueTable"),
        (Topic(ORDERS), {}, "Topic cannot have a Template"),
        (Wal(ORDERS), {}, "Wal cannot have a Template"),
        (QueueTable(ORDERS, id="id"), {}, "QueueTable cannot have a Template"),
        (ORDERS, {"group": "shop-{tenant}"}, "group: it takes no placeholders"),
        (ORDERS, {"dead_letter": "failed.{tenant}"}, "dead_letter: it takes no placeholders"),
        (ORDERS, {"publishes": "shipped.{tenant}"}, "would stay unfilled"),
        (ORDERS, {"workers": 0}, "at least 1"),
        (Template("my orders.{tenant}"), {"broker": "kafka"}, "my orders.tenant"),
        (ORDERS, {"broker": "db", "transactional": True, "workers": 500}, "pool_size"),
    ],
)
def test_the_build_refuses(source, options, words):
    unused = {"kafka": "kafka://127.0.0.1:1", "db": "postgres://127.0.0.1:1/unused"}
    with pytest.raises(ExceptionGroup, match=re.escape(words)):
        App(marked(other, source, **options), brokers=unused).build()


@pytest.mark.parametrize("name", ["orders.{tenant}", "orders.acme"])
def test_the_build_refuses_jobs(name):
    with pytest.raises(ExceptionGroup, match="cannot be jobs"):
        app_of(marked(ship), components=[Jobs(name)]).build()


def test_the_build_refuses_a_body_with_the_name_of_a_placeholder():
    async def create(tenant: dict) -> None: ...

    with pytest.raises(ExceptionGroup, match="or rename it"):
        app_of(marked(create)).build()


def test_the_build_refuses_two_templates_of_one_group_that_give_the_same_names():
    with pytest.raises(ExceptionGroup, match="same queue in the same group"):
        app_of(marked(ship), marked(other, Template("orders.{customer}"))).build()


def test_asyncapi_has_a_channel_with_parameters():
    app = app_of(marked(ship))
    (channel,) = document_of(app)["channels"].values()
    assert (channel["address"], channel["parameters"]) == ("orders.{tenant}", {"tenant": {}})
    assert not app.build().warnings


# -- values


async def test_a_value_cannot_reach_other_messages():
    async def early(number: int) -> None: ...

    async def ship(number: int, tenant: str) -> int | None: ...

    ship.__qualname__ = "ship"
    routers = [
        marked(ship, dead_letter="orders.failed", publishes="orders.shipped"),
        marked(other, "orders.audit", group="auditors"),
        marked(other, Template("orders.eu-{tenant}")),
        marked(early, Template("{tenant}.default")),
    ]
    malformed = ["", "*", "#", ">", "a b", "a\n", "acme.dead", "{tenant}", "é", "x" * 101]
    async with app_of(*routers).running() as app, app.subscribe(ship, tenant="acme"):
        for value in [*malformed, "dead", "retry", "failed", "shipped", "audit", "eu-1", "acme"]:
            with pytest.raises(ValueError, match=r"tenant=|another value|already"):
                await app.subscribe(ship, tenant=value)
        with pytest.raises(ValueError, match="reserved"):
            await app.subscribe(early, tenant="outbox")
        for values in ({}, {"tenant": None}, {"tenant": "a", "region": "b"}):
            with pytest.raises(TypeError, match="tenant"):
                await app.subscribe(ship, **values)
        await app.subscribe(other, tenant=1)
        assert set(app.health().subscribers) == {"other('orders.audit')", "ship('orders.acme')", "other('orders.eu-1')"}


async def test_a_thread_and_its_provider_get_typed_values_beside_state_and_a_publisher():
    def schema(region: str) -> str:
        return region.upper()

    def read(
        number: int,
        device: UUID,
        name: Annotated[str, Depends(schema)],
        factor: Annotated[float, State],
        out: Annotated[SyncPublisher[list], "out"],
    ) -> None:
        out.publish([number * factor, device.int, name])

    outer = Router("iot.")
    outer.include(marked(read, Template("{region}.{device}")))
    async with TestApp(app_of(outer), state=[0.5]) as tb:
        with pytest.raises(ValueError, match="does not fit the handler's parameter"):
            await tb.app.subscribe(read, region="eu", device="7")
        for number, region in enumerate(("eu", "us")):
            await tb.app.subscribe(read, region=region, device=UUID(int=number))
            await tb.publish(f"iot.{region}.{UUID(int=number)}", 4)
        await tb.settle()
        tb.assert_published("out", [2.0, 0, "EU"])
        tb.assert_published("out", [2.0, 1, "US"])


@pytest.mark.parametrize("spelling", ["1e3", "10000e-1", "-0"])
async def test_a_number_has_one_spelling(spelling):
    async def bill(number: int, tenant: int) -> None: ...

    async with app_of(marked(bill)).running() as app, app.subscribe(bill, tenant="1000"):
        with pytest.raises(ValueError, match="another spelling"):
            await app.subscribe(bill, tenant=spelling)


def in_child(number: int, tenant: int) -> int:
    return number + tenant


@pytest.mark.long
async def test_a_child_process_gets_the_values():
    async with app_of(marked(in_child, run_in="process")).running() as app, app.subscribe(in_child, tenant=40):
        assert await app.request("orders.40", 2, int, timeout=120) == 42


@pytest.mark.parametrize("live", [False, True])
async def test_a_test_app_follows_a_switch_and_a_batch(live):
    events = Switch(ORDERS, by=Header("type"), otherwise=Drop)
    seen = []

    @events.case("paid")
    async def paid(number: int, tenant: str) -> None:
        seen.append((tenant, number))

    async def count(numbers: list[int], tenant: str) -> None:
        seen.append((tenant, numbers))

    async with TestApp(app_of(events, marked(count, Template("rows.{tenant}"), batch=Batch(5))), live=live) as tb:
        tb.assert_acked(paid, times=0)
        for number in range(2):
            await tb.publish("orders.a", number, headers={"type": "paid"})
            await tb.settle()
            async with tb.app.subscribe(events, tenant="a"):
                await tb.settle()
        async with tb.app.subscribe(count, tenant="b"):
            await tb.publish("rows.b", 2)
            await tb.settle()
        tb.assert_acked(paid, times=2)
    assert seen == [("a", 0), ("a", 1), ("b", [2])]


# -- beginning and ending


async def test_a_lifespan_subscribes_in_each_run():
    async def lifespan(app):
        await app.subscribe(ship, tenant="a")
        async with app.subscribe(ship, tenant="b"):
            yield

    app = app_of(marked(ship), lifespan=lifespan)
    for _ in range(2):
        async with app.running():
            assert list(app.health().subscribers) == ["ship('orders.a')", "ship('orders.b')"]
        assert not app.snapshot().subscribers
    with pytest.raises(NotRunning, match="does not run"):
        app.subscribe(ship, tenant="a")


@pytest.mark.slow
async def test_an_unavailable_queue_delays_the_start_no_longer_than_wait(monkeypatch):
    async def unavailable(_):
        raise BrokerUnavailable("no leader")

    async def lifespan(app):
        monkeypatch.setattr(app.connection(), "open", unavailable)
        await app.subscribe(ship, tenant="a")
        yield

    monkeypatch.setenv("STREAMFW_WAIT", "2")
    async with asyncio.timeout(60), app_of(marked(ship), lifespan=lifespan).running() as app:
        assert not app.health().ok
        monkeypatch.undo()
        await eventually(lambda: app.health().ok and app.health().subscribers)


async def test_closing_waits_for_its_own_handlers_only():
    gate, begun = asyncio.Event(), []

    async def slow(number: int, tenant: str) -> None:
        begun.append(tenant)
        await gate.wait()

    async with app_of(marked(slow), drain_timeout=3600).running() as app:
        busy, waiting = [await app.subscribe(slow, tenant=tenant) for tenant in "ab"]
        await app.publish("orders.a", 1)
        await eventually(lambda: begun)
        await app.publish("orders.b", 1)
        await eventually(lambda: app.snapshot().subscribers[1].diagnosis.state == "busy")
        row = activity_of(app.snapshot())
        assert (row.total("busy"), row.total("workers")) == (1, 1)
        closing = asyncio.create_task(busy.close())
        await waiting.close()
        assert not closing.done()
        again = asyncio.ensure_future(app.subscribe(slow, tenant="a"))
        gate.set()
        await asyncio.gather(closing, again, app.subscribe(slow, tenant="b"))
        await eventually(lambda: begun == ["a", "b"])
    await again.result().wait()


async def test_a_handler_closes_its_own_subscription():
    async def last(number: int) -> None:
        await subscribed.close()

    async with app_of(marked(last), drain_timeout=3600).running() as app:
        subscribed = await app.subscribe(last, tenant="a")
        await app.publish("orders.a", 1)
        await subscribed.wait()
        assert metric(app, "messages_acknowledged_total") == {ORDERS.name: 1}


@pytest.mark.parametrize("turns", range(1, 14, 2))
async def test_a_cancelled_caller_leaves_nothing(turns):
    async def serve():
        async with app.subscribe(ship, tenant="a") as subscribed:
            await subscribed.wait()

    async with app_of(marked(ship)).running() as app:
        task = asyncio.create_task(serve())
        for _ in range(turns):
            await asyncio.sleep(0)
        while task.cancel():  # noqa: ASYNC110
            await asyncio.sleep(0)
        await eventually(lambda: not app.snapshot().subscribers and not app._current_run.pumps.open)
        await app.subscribe(ship, tenant="a")


async def test_a_failure_reaches_the_caller_and_health_and_spares_the_app(monkeypatch):
    async def refuse(*_):
        raise BrokerRefused("no right")

    async with app_of(marked(ship)).running() as app, app.subscribe(ship, tenant="well"):
        subscribed = await app.subscribe(ship, tenant="ill")
        supervisor_of(app.build().subscribers[-1].source()).spawn("renewing", refuse())
        await eventually(lambda: "no right" in app.health().components["templates"].detail)
        assert not app.health().ok
        assert app.health().is_alive
        with pytest.raises(BrokerRefused):
            await subscribed.wait()

        monkeypatch.setattr(app.connection(), "open", refuse)
        with pytest.raises(BrokerRefused):
            await app.subscribe(ship, tenant="ill")
        assert app.health().ok
        assert list(app.health().subscribers) == ["ship('orders.well')"]


async def test_a_transactional_handler_subscribes_after_its_commit(tmp_path):
    async def sign_up(tenant: str) -> None:
        await app.publish(f"orders.{tenant}", 1)
        await after_commit(lambda: app.subscribe(ship, tenant=tenant))

    routers = marked(ship, transactional=True), marked(sign_up, "signups", transactional=True)
    async with app_of(*routers, broker=f"sqlite:///{tmp_path}/shop.db").running() as app:
        await app.publish("signups", "a")
        await eventually(lambda: metric(app, "messages_acknowledged_total")[ORDERS.name] == 1)


async def test_a_template_that_runs_in_other_processes_says_so(monkeypatch):
    monkeypatch.setenv("STREAMFW_SUBSCRIBERS__SHIP__ENABLED", "false")
    async with app_of(marked(ship)).running() as app:
        with pytest.raises(NotRunning, match="does not run in this process"):
            await app.subscribe(ship, tenant="a")


async def test_a_forgotten_await_is_logged(caplog):
    async with app_of(marked(ship)).running() as app:
        app.subscribe(ship, tenant="a")
    assert "ship('orders.a') has never begun" in caplog.text


async def test_a_pause_of_the_handler_also_holds_for_later_subscriptions():
    async with app_of(marked(ship)).running() as app, app.subscribe(ship, tenant="a"):
        await app.pause(ship)
        await app.subscribe(ship, tenant="b")
        assert [one.running for one in app.snapshot().subscribers] == [False, False]
        await app.resume(ship)
        await app.subscribe(ship, tenant="c")
        assert [one.running for one in app.snapshot().subscribers] == [True] * 3


@pytest.mark.long
async def test_a_thousand_subscriptions_leave_no_task_object_or_metric(caplog):
    caplog.set_level(logging.ERROR, "streamfw")  # pytest would keep each record
    handled = asyncio.Queue()

    async def note(number: int, out: Annotated[Publisher[int], "out"]) -> None:
        handled.put_nowait(number)

    async def visit(count):
        for _ in range(count):
            async with app.subscribe(note, tenant="a"):  # A broker in memory would keep each further queue.
                await app.publish("orders.a", 1)
                await handled.get()
        gc.collect()
        return len(asyncio.all_tasks()), len(app.metrics()), len(gc.get_objects())

    inbox = Inbox("default", key=lambda message: None)
    async with app_of(marked(note, middleware=[inbox]), durations=True).running() as app:
        tasks, metrics, objects = await visit(10)
        after = await visit(1000)
        assert metric(app, "messages_acknowledged_total") == {ORDERS.name: 1010}
        assert metric(app, "handler_duration_seconds")[ORDERS.name].count == 1010
    assert after[0] <= tasks + 1  # which measures the backlog for the metrics
    assert after[1] == metrics
    assert after[2] < objects + 1000


# -- workers, limits and transactions


@pytest.mark.long
@given(st.integers(1, 3), st.lists(st.tuples(st.sampled_from(["ask", "end", "withdraw"]), st.integers(0, 3))))
def test_a_crew_wakes_and_admits_those_with_the_fewest_handlers(size, steps):
    crew, running, line, woken = WorkerQuota(size), [], [], set()
    members = [QuotaUser(crew, lambda number=number: woken.add(number)) for number in range(4)]

    def due():
        return sorted(line, key=running.count)[: size - len(running)]

    for step, number in steps:
        if step == "ask":
            line += [number] * (number not in line)
            woken.discard(number)
            assert crew.request_worker(members[number]) == (number in due())
            if number in due():
                crew.acquire_worker(members[number])
                line.remove(number)
                running.append(number)
        elif step == "end" and number in running:
            crew.release_worker(members[number])
            running.remove(number)
        elif step == "withdraw" and number in line:
            crew.withdraw(members[number])
            line.remove(number)
        assert woken >= set(due())


@pytest.mark.parametrize(("shared", "begins"), [(None, 1), (False, 3)])
async def test_subscriptions_count_together_under_a_limit_unless_it_says_otherwise(shared, begins):
    async with TestApp(app_of(marked(ship, limit=Limit(1, per=3600, shared=shared))), timeout=60) as tb:
        for tenant in "abc":
            await tb.app.subscribe(ship, tenant=tenant)
            await tb.app.publish_many(f"orders.{tenant}", [1, 2])
        await tb.advance(1)
        tb.assert_acked(ship, times=begins)


async def test_the_wait_for_a_worker_is_no_part_of_the_timeout():
    async def slow(number: int) -> None:
        await asyncio.sleep(600)

    async with TestApp(app_of(marked(slow, timeout=900)), timeout=60) as tb:
        for tenant in "abc":
            await tb.app.subscribe(slow, tenant=tenant)
            await tb.publish(f"orders.{tenant}", 1)
        await tb.advance(1500)
        tb.assert_acked(slow, times=2)
        await tb.advance(400)
        tb.assert_acked(slow, times=3)


@pytest.mark.slow
@pytest.mark.postgres
@pytest.mark.parametrize("commit", [None, SharedCommit(5)])
async def test_joined_sessions_of_many_tenants_fit_into_the_pool_of_one_template(commit, database, migrated):
    engine = create_async_engine("postgresql+asyncpg://", async_creator=database.connect, pool_size=2, max_overflow=0)
    maker, failed, done = async_sessionmaker(engine), set(), []

    async def store(number: int, tenant: int) -> None:
        async with maker.begin() as session:
            await session.execute(text("insert into sales values (:a, :b)"), {"a": tenant, "b": number})
        if tenant not in failed:
            failed.add(tenant)
            raise ConnectionError("after the session's commit")
        await after_commit(lambda: done.append(number))

    router = marked(store, transactional=True, workers=2, commit=commit, backoff=Backoff(first=0.01))
    async with AsyncExitStack() as stack:
        stack.push_async_callback(engine.dispose)
        async with engine.begin() as sql:
            await sql.execute(text("create table sales (tenant int, number int)"))
        async with app_of(router, broker=database.dsn, components=[Sessions(maker, join=True)]).running() as app:
            for tenant in range(6):
                await app.publish_many(f"orders.{tenant}", range(10))
            await asyncio.gather(*(app.subscribe(store, tenant=tenant) for tenant in range(6)))
            await eventually(lambda: len(done) >= 60)
        async with engine.begin() as sql:
            rows = await sql.execute(text("select * from sales order by 1, 2"))
    assert list(rows) == [(tenant, number) for tenant in range(6) for number in range(10)]


@pytest.mark.parametrize(
    ("settings", "former_group"),
    [
        ({}, None),
        ({"AUDIT__GROUP": "other", "SHIP__GROUP": "other"}, None),
        ({"AUDIT__GROUP": "other"}, "shop"),
        ({"AUDIT__ENABLED": "false"}, "shop"),
    ],
)
def test_a_subscription_takes_over_no_position_that_a_pattern_still_uses(monkeypatch, settings, former_group):
    for key, value in settings.items():
        monkeypatch.setenv(f"STREAMFW_SUBSCRIBERS__{key}", value)

    async def audit(order: int) -> None: ...

    async def ship(order: int, tenant: str) -> None: ...

    audit.__qualname__, ship.__qualname__ = "audit", "ship"
    app = App(name="shop", broker="kafka://127.0.0.1:1")
    app.subscriber(Topic("audit", pattern=r"orders\.[a-z]+"))(audit)
    app.subscriber(Template("orders.{tenant}"))(ship)
    [subscriber] = app.build().templates[0].fill({"tenant": "acme"})
    assert subscriber.subscription.former_group == former_group
