"""An app that is made without handlers gets routers and schedules later."""

from datetime import datetime

import pytest

from streamfw import App, Backoff, Router, every, subscriber
from streamfw.errors import BuildError
from streamfw.integrations.asgi import lifespan
from streamfw.jobs import Jobs
from streamfw.jobs.listing import list_jobs
from streamfw.testing import TestApp
from tests.helpers import eventually


def billing_router(calls):
    billing = Router("billing.", attempts=5)

    @billing.subscriber("invoices")
    async def issue(invoice: int) -> None:
        calls.append(invoice)

    return billing


async def test_included_routers_and_functions_run_once_each():
    calls = []
    app, billing = App(name="shop"), billing_router(calls)

    @subscriber("orders")
    async def ship(order: str) -> None:
        calls.append(order)

    app.build()
    app.include(billing, ship)
    app.include(billing, ship)
    app.build()

    @billing.subscriber("refunds")
    async def refund(amount: float) -> None:
        calls.append(amount)

    async with TestApp(app) as tb:
        for name, payload in ("billing.invoices", 1), ("orders", "a"), ("billing.refunds", 0.5):
            await tb.publish(name, payload)
            await tb.settle()
    assert calls == [1, "a", 0.5]


@pytest.mark.slow
@pytest.mark.parametrize("place", ["app", "router", "inner router"])
async def test_schedules_run_under_the_name_that_they_have_without_a_router(place):
    calls = []
    app, outer, inner = App(name="shop"), Router("billing.", group="billing"), Router("eu.", group="eu")
    outer.include(inner)
    app.include(outer)
    owner = {"app": app, "router": outer, "inner router": inner}[place]

    @owner.every(hours=12)
    async def clean() -> None:
        calls.append("clean")

    @owner.cron("0 3 * * *", tz="Asia/Tokyo", name="nightly")
    async def report() -> None:
        calls.append("report")

    names = [one.subscription.name for one in app.build().subscribers]
    assert names == ["schedule.shop.clean", "schedule.shop.nightly"]
    async with TestApp(app) as tb:
        await tb.advance(86400 + 1)
    assert sorted(calls) == ["clean", "clean", "report"]


def test_a_schedule_in_a_router_can_state_its_own_group():
    router = Router(group="billing")

    @router.every(hours=1, group="reports")
    async def clean() -> None: ...

    (built,) = App(router, name="shop", broker="memory://").build().subscribers
    assert built.subscription.name == "schedule.reports.clean"


@pytest.mark.parametrize(
    ("of_router", "own", "configured", "retry_seconds", "runs"),
    [(5, None, None, 4000, 1), (2, None, None, 60, 2), (5, 2, None, 4000, 2), (5, None, 2, 4000, 2)],
)
async def test_the_next_run_ends_the_retries_that_a_router_allows(
    monkeypatch, of_router, own, configured, retry_seconds, runs
):
    if configured:
        monkeypatch.setenv("STREAMFW_SUBSCRIBERS__CLEAN__ATTEMPTS", str(configured))
    times = []
    router = Router(attempts=of_router, backoff=Backoff(first=retry_seconds, max=retry_seconds, jitter=False))

    @router.every(hours=1, **({"attempts": own} if own else {}))
    async def clean(at: datetime) -> None:
        times.append(at)
        raise OSError("down")

    async with TestApp(App(router, name="shop"), raise_errors=False) as tb:
        await tb.advance(4 * 3600)
    assert times.count(times[0]) == runs


@pytest.mark.parametrize("in_router", [False, True])
async def test_jobs_takes_the_function_of_a_schedule(in_router):
    router = Router("billing.")
    mark = router.every if in_router else every

    @mark(hours=1)
    @mark(hours=2, name="seldom", group="reports")
    async def report() -> None: ...

    jobs = Jobs(report)
    async with TestApp(App(router if in_router else report, name="shop", components=[jobs])) as tb:
        await tb.advance(7200 + 1)
        page = await list_jobs(tb.app.connection(), state="done")
    assert sorted(job.name for job in page.jobs) == ["schedule.reports.seldom", *["schedule.shop.report"] * 2]


def test_jobs_needs_the_queue_of_another_apps_schedule():
    @every(hours=1)
    async def report() -> None: ...

    with pytest.raises(ExceptionGroup) as refusal:
        App(name="web", broker="memory://", components=[Jobs(report)]).build()
    assert refusal.group_contains(BuildError, match=r'Jobs\("schedule\.APP\.report"\)')


def test_two_routers_cannot_share_the_name_of_a_schedule():
    app = App(name="shop", broker="memory://")
    for prefix in ("a.", "b."):
        router = Router(prefix)

        @router.every(hours=1)
        async def clean() -> None: ...

        app.include(router)
    with pytest.raises(ExceptionGroup) as refusal:
        app.build()
    assert refusal.group_contains(BuildError, match="name=")


def test_the_schedule_of_a_router_on_another_broker_is_kept_in_the_store():
    events = Router(broker="events")

    @events.every(hours=1)
    async def clean() -> None: ...

    brokers = {"events": "kafka://localhost", "default": "sqlite:///never-opened.db"}
    (built,) = App(events, name="shop", brokers=brokers, store="default").build().schedules
    assert built.broker == "default"


async def test_what_is_added_to_a_running_app_is_refused():
    async def clean() -> None: ...

    async with App(broker="memory://").running() as app:
        for add in (lambda: app.include(billing_router([])), lambda: app.include(every(hours=1)(clean))):
            with pytest.raises(BuildError, match="runs already"):
                add()
        with pytest.raises(BuildError, match="runs already"):
            app.cron("0 3 * * *")(clean)
        assert not app.build().subscribers


def test_a_function_without_a_mark_is_reported():
    app = App(broker="memory://")
    app.include(print)
    with pytest.raises(ExceptionGroup) as refusal:
        app.build()
    assert refusal.group_contains(BuildError, match="not marked")


async def test_a_web_process_can_only_publish(tmp_path):
    calls = []
    app = App(billing_router(calls), name="shop", broker=f"sqlite:///{tmp_path}/shop.db")

    @app.every(seconds=1)
    async def clean() -> None: ...

    async with lifespan(app, subscribe=False)(None):
        await app.publish("billing.invoices", 1)
        assert app.health().ok
        assert not app.snapshot().subscribers
    async with lifespan(app)(None):
        await eventually(lambda: calls == [1])
