"""The workers of a template answer for the room and the health of all its subscriptions."""

import asyncio
import cProfile
import random
import threading
from collections import defaultdict
from contextlib import asynccontextmanager
from uuid import uuid4

import pytest
from msgspec.structs import replace

import streamfw
from streamfw import App, Batch, Limit, Retry, Router, Template
from streamfw.app import process_report
from streamfw.engine.runtime.pump import Pump
from streamfw.memory import store
from streamfw.memory.source import MemorySource
from streamfw.testing import TestApp
from tests.helpers import eventually, pumps_of
from tests.virtual_time import in_virtual_time

WORKERS = 4
PACKAGE = streamfw.__path__[0]


@pytest.fixture(autouse=True)
def like_a_database(monkeypatch, request):
    """Let the memory broker take back ordered messages too, and let it and the pumps follow virtual time."""
    if request.node.get_closest_marker("virtual_time") is None:
        return
    create = Pump.__init__

    def now():
        return asyncio.get_running_loop().time()

    def create_changed(pump, plan, *others):
        plan.capabilities = replace(plan.capabilities, release_keys=True)
        plan.clock = now
        create(pump, plan, *others)

    monkeypatch.setattr(Pump, "__init__", create_changed)
    monkeypatch.setattr(store, "clock", now)


def app_of(handler, tenants, url=None, **options):
    async def lifespan():
        for tenant in range(tenants):
            await app.subscribe(handler, tenant=tenant)
        yield

    router = Router()
    router.subscriber(Template("orders.{tenant}"), **{"workers": WORKERS, **options})(handler)
    app = App(router, name="shop", broker=url or "memory://", watchdog=None, lifespan=lifespan, drain_timeout=0.1)
    return app


def total(app, counter):
    return sum(getattr(pump.counters, counter) for pump in pumps_of(app))


def in_flight(app):
    return sum(pump.in_flight for pump in pumps_of(app))


@asynccontextmanager
async def with_backlogs(app, tenants=20, each=4):
    async with app.running():
        await asyncio.sleep(1)
        for tenant in range(tenants):
            await app.publish_many(f"orders.{tenant}", range(each), key_of=str)
        yield app


async def hang(number: int) -> None:
    await asyncio.Event().wait()


async def hang_with_all(numbers: list[int]) -> None:
    await asyncio.Event().wait()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("handler", "options", "held"),
    [
        (hang, {}, 4),
        (hang, {"ordered_by": "key"}, 4),
        (hang_with_all, {"batch": Batch(2)}, 8),
        (hang_with_all, {"batch": Batch(5, wait=0.5)}, 16),
        (hang, {"prefetch": 3}, 60),
    ],
    ids=["plain", "ordered", "batch", "waiting batch", "explicit prefetch"],
)
@in_virtual_time
async def test_a_busy_process_holds_only_what_runs(handler, options, held):
    async with with_backlogs(app_of(handler, 20, **options)) as app:
        await asyncio.sleep(3)
        fetched = total(app, "fetched")
        await asyncio.sleep(2 * app.settings.stall_timeout)
        assert in_flight(app) == held
        assert total(app, "fetched") == fetched
        assert app.health().ok


@in_virtual_time
async def test_an_idle_replica_gets_the_rest():
    async def ship(number: int) -> None: ...

    url = f"memory://{uuid4().hex}"
    async with with_backlogs(app_of(hang, 20, url)):
        await asyncio.sleep(1)
        async with app_of(ship, 20, url).running() as idle:
            await asyncio.sleep(1)
            assert total(idle, "acked") == 76


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [0.01, 0.2, 5])
@pytest.mark.parametrize("busy", [1, 20])
@in_virtual_time
async def test_workers_stay_busy_beside_idle_tenants_and_little_is_fetched_twice(seconds, busy):
    async def ship(number: int) -> None:
        await asyncio.sleep(seconds)

    async with with_backlogs(app_of(ship, 30), busy, 200 // busy) as app:
        await asyncio.sleep(1.1 * 200 * seconds / WORKERS + 0.1)
        assert total(app, "acked") == 200
        assert total(app, "released") <= busy * WORKERS


@pytest.mark.slow
@in_virtual_time
async def test_slow_fetches_for_fast_handlers_stay_large(monkeypatch):
    fetch = MemorySource.fetch
    connection = asyncio.Lock()
    sizes = []

    async def fetch_slowly(source, limit, max_bytes):
        found = await fetch(source, limit, max_bytes)
        async with connection:
            await asyncio.sleep(0.03)
        sizes.append(len(found))
        return found

    async def ship(number: int) -> None: ...

    monkeypatch.setattr(MemorySource, "fetch", fetch_slowly)
    async with with_backlogs(app_of(ship, 20), each=1) as app:
        for _ in range(2):
            await asyncio.sleep(5)
            for tenant in range(20):
                await app.publish_many(f"orders.{tenant}", range(40))
        await asyncio.sleep(60)
        assert total(app, "acked") == sum(sizes) == 20 * 81
        assert sum(sizes) / len(sizes) > 1.5 * WORKERS


@in_virtual_time
async def test_handlers_that_never_suspend_are_settled_in_groups(monkeypatch):
    settle = MemorySource.settle
    sizes = []

    async def settle_counted(source, settlements):
        sizes.append(len(settlements))
        return await settle(source, settlements)

    async def ship(number: int) -> None: ...

    monkeypatch.setattr(MemorySource, "settle", settle_counted)
    async with with_backlogs(app_of(ship, 20, prefetch=50), each=50):
        await asyncio.sleep(1)
    assert sizes == [50] * 20


@in_virtual_time
async def test_a_small_tenant_gets_the_next_worker_beside_two_floods():
    small = []

    async def ship(number: int, tenant: int) -> None:
        if tenant == 2:
            small.append(number)
        await asyncio.sleep(60)

    async with with_backlogs(app_of(ship, 3, workers=2), 2, 20) as app:
        await asyncio.sleep(150)
        await app.publish("orders.2", 1)
        await asyncio.sleep(35)
        assert small == [1]


@pytest.mark.parametrize("flood", ["backlog", "keys", "retries", "limit"])
@in_virtual_time
async def test_a_flood_does_not_starve_a_small_tenant(flood):
    small = []

    async def ship(number: int, tenant: int) -> None:
        if tenant:
            small.append(number)
            return
        await asyncio.sleep(3)
        if flood == "retries":
            raise Retry(after=0)

    limit = Limit(2, per=3600, shared=False) if flood == "limit" else None
    order = None if flood == "backlog" else "key"
    keys = {"keys": lambda number: str(number // 25)}.get(flood, str)
    async with app_of(ship, 2, ordered_by=order, limit=limit).running() as app:
        await app.publish_many("orders.0", range(100), key_of=keys)
        await asyncio.sleep(10)
        await app.publish_many("orders.1", [1, 2], key="key")
        await asyncio.sleep(13)
        assert small == [1, 2]


@pytest.mark.slow
@in_virtual_time
async def test_messages_that_cannot_go_back_keep_no_tenant_out():
    """Two floods have fetched far ahead when their handlers become slow, and all their keys are running."""
    small = []

    async def ship(number: int, tenant: int) -> None:
        if tenant == 2:
            small.append(number)
        await asyncio.sleep(0.001 if number < 600 else 3)

    async with app_of(ship, 3, ordered_by="key").running() as app:
        await asyncio.sleep(1)
        for tenant in (0, 1):
            await app.publish_many(f"orders.{tenant}", range(900), key_of=lambda number: str(number % 2))
        await asyncio.sleep(5)
        await app.publish("orders.2", 1, key="key")
        await asyncio.sleep(7)
        assert small == [1]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
@in_virtual_time
async def test_all_is_handled_in_order_while_tenants_come_and_go(seed):
    chance = random.Random(seed)
    published, handled = defaultdict(list), defaultdict(list)
    running = []
    most = 0

    async def ship_all(numbers: list[int], tenant: int) -> None:
        nonlocal most
        running.append(tenant)
        most = max(most, len(running))
        try:
            await asyncio.sleep(chance.choice([0, 0.01, 1]))
        finally:
            running.remove(tenant)
        if chance.random() < 0.1:
            raise Retry(after=chance.random())
        for number in numbers:
            handled[tenant, number % 3].append(number)

    async def ship(number: int, tenant: int) -> None:
        await ship_all([number], tenant)

    handler, batch = (ship_all, Batch(3, wait=0.1)) if seed % 2 else (ship, None)
    limit = None if seed % 3 else Limit(2, per=1, shared=False)
    async with app_of(handler, 0, ordered_by="key", batch=batch, limit=limit).running() as app:
        subscriptions = [await app.subscribe(handler, tenant=tenant) for tenant in range(8)]
        for number in range(150):
            tenant = chance.randrange(8)
            await app.publish(f"orders.{tenant}", number, key=str(number % 3))
            published[tenant, number % 3].append(number)
            await asyncio.sleep(chance.choice([0, 0, 0.1]))
            if chance.random() < 0.1:
                await subscriptions[tenant].close()
                subscriptions[tenant] = await app.subscribe(handler, tenant=tenant)
        await asyncio.sleep(60)
    assert handled == published
    assert most == WORKERS


async def test_tenants_do_not_wait_for_the_clock_of_a_test():
    async def ship(number: int) -> None:
        await asyncio.sleep(10)

    async with TestApp(app_of(ship, 8)) as tb:
        for tenant in range(8):
            await tb.publish(f"orders.{tenant}", 1)
        await tb.advance(20.01)
        tb.assert_acked(ship, times=8)


async def test_health_fails_when_the_threads_of_different_tenants_hang():
    gate = threading.Event()

    def ship(number: int) -> None:
        gate.wait()

    def overdue():
        return sum(state.state == "overdue" for state in app.health().states.values())

    async with app_of(ship, 3, workers=2, timeout=0.05).running() as app:
        try:
            await app.publish("orders.0", 1)
            await eventually(lambda: overdue() == 1)
            assert app.health().ok
            await app.publish("orders.1", 1)
            await eventually(lambda: overdue() == 2)
            assert not app.health().ok
        finally:
            gate.set()
        await eventually(lambda: app.health().ok)


@pytest.mark.slow
@pytest.mark.parametrize("in_lifespan", [True, False])
@in_virtual_time
async def test_the_calls_of_a_start_grow_with_the_tenants(in_lifespan):
    async def calls_for(tenants):
        app = app_of(hang, tenants if in_lifespan else 0)
        app.build()
        with cProfile.Profile() as profile:
            async with app.running():
                for tenant in range(0 if in_lifespan else tenants):
                    await app.subscribe(hang, tenant=tenant)
                app.snapshot()
        ours = [entry for entry in profile.getstats() if PACKAGE in getattr(entry.code, "co_filename", "")]
        return sum(entry.callcount for entry in ours)

    await calls_for(1)
    assert await calls_for(100) < 10.2 * await calls_for(10)


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 51])
async def test_tenants_are_looked_at_only_for_a_report(tmp_path, monkeypatch, count):
    monkeypatch.setattr(process_report, "CHECK_INTERVAL_SECONDS", 0.01)
    monkeypatch.setattr(process_report, "REPORT_INTERVAL_SECONDS", 600)
    app = app_of(hang, count, f"sqlite:///{tmp_path}/queues.db")
    snapshot = app.snapshot
    taken = []
    monkeypatch.setattr(app, "snapshot", lambda: taken.append(1) or snapshot())
    async with app.running():
        await eventually(lambda: taken)
        await asyncio.sleep(0.5)
        assert len(taken) <= 2, "one during the start, and one after it"
