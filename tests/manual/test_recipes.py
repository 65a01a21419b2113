"""The pages on anyio, tenants, users' schedules, requests, outcomes and Celery do what they say."""

import asyncio
from datetime import UTC, datetime
from typing import Annotated

import anyio
import pytest
from sqlalchemy.ext.asyncio import async_sessionmaker

from streamfw import App, DeadLetter, LastAttempt, Message, Publisher, SyncPublisher, subscriber
from streamfw.errors import ReplyTimeout
from streamfw.testing import SyncTestApp, TestApp
from tests.helpers import eventually

from .stores import STORES, engine_of, url_of
from .test_docs import empty_directory  # noqa: F401
from .test_how_to import module_of

pytestmark = pytest.mark.usefixtures("empty_directory")


async def test_a_cancel_scope_fails_only_its_own_message():
    async with TestApp(App(module_of("handlers/subscribers", "shop").ship), raise_errors=False) as tb:
        await tb.publish("orders", 3600)
        await tb.publish("orders", 0)
        await tb.advance(60)
        assert [one.value for one in tb.assert_acked("ship")] == [0]
        assert [(one.message.attempt, type(one.error)) for one in tb.dead_letters("ship")] == [(3, TimeoutError)]


@pytest.mark.parametrize(("ours", "theirs", "expected"), [(10, None, []), (None, 10, [1])])
async def test_a_shield_holds_against_fail_after_but_not_against_our_timeout(ours, theirs, expected):
    finished = []

    @subscriber("orders", timeout=ours, attempts=1)
    async def ship(order: int) -> None:
        with anyio.fail_after(theirs):
            with anyio.CancelScope(shield=True):
                await anyio.sleep(100)
                finished.append(order)
            await anyio.sleep_forever()

    async with TestApp(App(ship), raise_errors=False) as tb:
        await tb.publish("orders", 1)
        await tb.advance(200)
        tb.assert_dead_lettered(ship, times=1)
    assert finished == expected


async def test_each_message_passes_on_its_own_tenant():
    tenants = module_of("handlers/middleware", "tenants")
    arrived = {}

    @subscriber("orders", publishes="paid", workers=2)
    async def by_result(order: int) -> int:
        await asyncio.sleep(0)
        return order

    @subscriber("paid")
    def in_a_thread(order: int, packed: Annotated[SyncPublisher[int], "packed"]) -> None:
        packed.publish(order)

    @subscriber("packed", transactional=True)
    async def by_outbox(order: int, sent: Annotated[Publisher[int], "sent"]) -> None:
        await sent.publish(order)

    @subscriber("sent")
    async def collect(order: int, message: Message) -> None:
        arrived[order] = message.headers.get("tenant")

    app = App(
        *(by_result, in_a_thread, by_outbox, collect),
        brokers={"default": "memory://", "db": "sqlite:///shop.db"},
        store="db",
        middleware=[tenants.read_tenant],
        publish_middleware=[tenants.write_tenant],
    )
    expected = {1: "acme", 2: "globex", 3: None}
    async with app.running():
        for order, tenant in expected.items():
            tenants.tenant.set(tenant)
            await app.publish("orders", order)
        await eventually(lambda: len(arrived) == 3)
    assert arrived == expected


@pytest.mark.parametrize("store", STORES)
async def test_a_users_schedule_is_published_once_when_it_is_due(request, migrated, store):
    reports = module_of("jobs/schedules", "reports")
    url = url_of(request, store)
    due = reports.Report(cron="0 3 29 2 *", zone="Europe/Berlin")
    due.plan(datetime(2020, 1, 1, tzinfo=UTC))
    assert due.due == datetime(2020, 2, 29, 2, tzinfo=UTC).timestamp()
    later = reports.Report(cron="* * * * *", zone="UTC")
    later.plan(datetime(2200, 1, 1, tzinfo=UTC))
    arrived = []

    @subscriber("reports")
    async def collect(report: int) -> None:
        arrived.append(report)

    async with engine_of(url) as engine:
        async with engine.begin() as connection:
            await connection.run_sync(reports.Base.metadata.create_all)
        async with async_sessionmaker(engine).begin() as session:
            session.add_all([due, later])
    async with App(reports.dispatch, collect, name="shop", broker=url).running() as app:
        await app.fire(reports.dispatch)
        await app.fire(reports.dispatch)
        await eventually(lambda: acknowledged(app, "schedule.shop.dispatch") >= 2)
        await app.publish("reports", 0)  # behind whatever the firings have published
        await eventually(lambda: 0 in arrived)
    assert sorted(arrived) == [0, 1]


def acknowledged(app, name):
    counters = [one for one in app.metrics() if one.name == "streamfw_messages_acknowledged_total"]
    return sum(one.value for one in counters if dict(one.labels)["name"] == name)


@pytest.mark.parametrize(("correlation_id", "answer"), [(None, "second"), ("reused", "first")])
async def test_only_a_reused_correlation_id_gets_a_late_reply(correlation_id, answer):
    may_answer = asyncio.Event()

    @subscriber("echo")
    async def echo(text: str) -> str:
        await may_answer.wait()
        return text

    async with App(echo, broker="memory://").running() as app:
        with pytest.raises(ReplyTimeout):
            await app.request("echo", "first", str, timeout=0.01, correlation_id=correlation_id)
        may_answer.set()
        assert await app.request("echo", "second", str, correlation_id=correlation_id) == answer


async def test_a_rule_ends_a_message_before_its_last_attempt():
    seen = []

    @subscriber("orders", attempts=3, on_error={ValueError: DeadLetter})
    async def ship(last: LastAttempt) -> None:
        seen.append(last)
        raise ValueError

    async with TestApp(App(ship), raise_errors=False) as tb:
        await tb.publish("orders", 1)
        await tb.settle()
        tb.assert_dead_lettered(ship, times=1)
    assert seen == [False]


async def test_a_batch_ends_its_messages_differently_behind_middleware():
    prices = module_of("handlers/batches", "prices")
    logs = module_of("handlers/middleware", "logs")
    app = App(prices.check, middleware=[logs.logged])
    async with TestApp(app) as tb:
        await app.publish_many("prices", [3, -1, 5])
        await tb.settle()
        assert [one.value for one in tb.assert_acked("check")] == [3, 5]
        assert [one.value for one in tb.dead_letters("check")] == [-1]


def test_the_invoice_of_the_guide_for_celery_is_sent_after_a_minute():
    billing = module_of("migrating/from-celery", "billing")
    with SyncTestApp(billing.app) as tb:
        billing.bill()
        tb.settle()
        assert not tb.received(billing.send_invoice)
        tb.assert_acked(billing.send_reminders, times=1)
        tb.advance(60)
        tb.assert_acked(billing.send_invoice, times=1)
