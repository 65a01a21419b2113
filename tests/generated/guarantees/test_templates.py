"""A subscription of a template is an ordinary group, which shares the template's workers and leaves nothing behind."""

import asyncio
import gc
import json
import re
import sys
import weakref
from collections import defaultdict
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from streamfw import App, Reject, Router, Template
from streamfw.cli.commands import make_program
from streamfw.errors import BrokerRefused
from streamfw.testing.conformance._sockets import connected_sockets
from streamfw.unit_of_work import after_commit
from streamfw_kafka import Topic
from tests.helpers import eventually

from .cell import CELLS, cells, refusal
from .forms import FORMS, LONG_SECONDS
from .shop import AT_ONCE

PLAIN = [
    name
    for name in CELLS
    if FORMS[name.partition("-")[0]].source is FORMS["memory"].source and not name.endswith("rowlock-key")
]
SERVERS = "sqlite_lease-key postgres_lease-key mysql_lease-key kafka_plain-key rabbit_quorum-key redis-key nats-key"
WORKERS = 2
VISITS = 6


class Shop:
    """Its transactions are in its broker, or else in a SQLite store. A negative number is rejected."""

    def __init__(self, cell, **options):
        self.cell = cell
        self.effects, self.refunds, self.begun = defaultdict(list), [], []
        self.gate = None
        self.running = self.most = 0
        self.options = {"transactional": True, "workers": WORKERS, "backoff": AT_ONCE, **options}
        self.app = self.new_app()

    def new_app(self, *others):
        cell, form = self.cell, FORMS[self.cell.form]
        brokers, store = form.brokers(cell.site, LONG_SECONDS), form.app_store
        if not store and (form.server == "kafka" or refusal(cell.name, "transactions")):
            store = "own"
            brokers[store] = f"sqlite:///{cell.site.directory}/store.db?synchronous=normal&busy_timeout=120"
        router = Router()
        order = "key" if cell.ordered else None
        router.subscriber(Template(self.name("{tenant}")), ordered_by=order, **self.options)(self.ship)
        return App(router, *others, name=cell.site.name, brokers=brokers, store=store, watchdog=None, drain_timeout=120)

    def name(self, tenant):
        return f"{self.cell.site.name}.{tenant}"

    async def ship(self, number: int, tenant: str) -> None:
        if number < 0:
            raise Reject("no such card")
        self.begun.append(tenant)
        self.running += 1
        self.most = max(self.most, self.running)
        try:
            await (self.gate.acquire() if self.gate else asyncio.sleep(0.002))
        finally:
            self.running -= 1
        await after_commit(lambda: self.effects[tenant].append(number))

    async def refund(self, number: int, tenant: str) -> None:
        await after_commit(lambda: self.refunds.append((tenant, number)))

    def subscribe(self, tenant):
        return self.app.subscribe(self.ship, tenant=tenant)

    async def send(self, tenant, numbers):
        for number in numbers:
            await self.app.publish(self.name(tenant), number, key=number % 4)

    def state_of(self, tenant):
        return self.app.health().states[f"Shop.ship({self.name(tenant)!r})"]


@pytest.mark.slow
@cells(f"memory-key postgres_rowlock-none {SERVERS}", among=PLAIN)
async def test_each_effect_happens_once_and_in_order_while_a_tenant_comes_and_goes(cell):
    shop = Shop(cell)
    async with shop.app.running(), shop.subscribe("stays"):
        async with shop.subscribe("goes"):
            await asyncio.gather(shop.send("stays", range(20)), shop.send("goes", range(20)))
            await eventually(lambda: shop.effects["goes"])
        before = list(shop.effects["goes"])
        await shop.send("goes", range(20, 30))
        await shop.send("stays", range(20, 30))
        await eventually(lambda: len(shop.effects["stays"]) >= 30)
        assert shop.effects["goes"] == before

        await shop.subscribe("goes")
        await eventually(lambda: len(shop.effects["goes"]) >= 30)
        groups = {one.subscription.group for one in shop.app.snapshot().subscribers if not one.is_relay}

    for numbers in shop.effects.values():
        assert sorted(numbers) == list(range(30))
        if cell.ordered:
            assert sorted(numbers, key=lambda n: n % 4) == sorted(range(30), key=lambda n: n % 4)
    assert shop.begun.count("stays") == 30
    assert shop.most <= WORKERS
    if FORMS[cell.form].server == "kafka":  # These names are stored.
        assert groups == {f"{cell.site.name}.{shop.name(tenant)}" for tenant in ("stays", "goes")}
    else:
        assert groups == {cell.site.name}


@cells(
    "memory-none sqlite_lease-none postgres_lease-none redis-none nats-none",
    among=[name for name in PLAIN if "rabbit" not in name],  # which keeps nothing for a first group
)
async def test_groups_that_subscribe_together_each_get_the_earlier_messages(cell):
    shop = Shop(cell)
    billing = Router()
    billing.subscriber(Template(shop.name("{tenant}")), group="billing", transactional=True)(shop.refund)
    shop.app = shop.new_app(billing)
    async with shop.app.running():
        for tenant in ("first", "second"):  # The first one also prepares the connection.
            await shop.send(tenant, [1])
            await asyncio.gather(shop.subscribe(tenant), shop.app.subscribe(shop.refund, tenant=tenant))
        await eventually(lambda: shop.effects == {"first": [1], "second": [1]})
        await eventually(lambda: sorted(shop.refunds) == [("first", 1), ("second", 1)])


@cells(f"memory-none {SERVERS.replace('-key', '-none')}", among=PLAIN)
async def test_the_next_free_worker_goes_to_a_small_tenant_beside_a_flood(cell):
    shop = Shop(cell, transactional=False)
    shop.gate = asyncio.Semaphore(0)
    async with shop.app.running(), shop.subscribe("flood"), shop.subscribe("small"):
        try:
            await shop.send("flood", range(20))
            await eventually(lambda: shop.running == WORKERS)
            await shop.send("small", [0])
            await eventually(lambda: "workers of its template" in shop.state_of("small").reason)
            shop.gate.release()
            await eventually(lambda: len(shop.begun) > WORKERS)
            assert shop.begun == ["flood", "flood", "small"]
        finally:
            for _ in range(21):
                shop.gate.release()


@cells("kafka_plain-key", among=["kafka_plain-key"])
async def test_leaving_a_log_repeats_no_message_that_has_passed_one_without_a_worker(cell):
    app = App(name=cell.site.name, brokers=FORMS[cell.form].brokers(cell.site), watchdog=None, drain_timeout=120)
    gates, begun = defaultdict(asyncio.Event), []

    @app.subscriber(Template(cell.site.name + ".{tenant}"), workers=2, ordered_by="key", prefetch=10)
    async def ship(word: str) -> None:
        begun.append(word)
        if word in ("first", "b", "c"):
            await gates[word].wait()

    async with app.running(), app.subscribe(ship, tenant="b"), app.subscribe(ship, tenant="c"):
        subscribed = await app.subscribe(ship, tenant="a")
        for word, key in (("first", 0), ("passed", 0), ("passing", 2)):  # Both keys are in one partition.
            await app.publish(f"{cell.site.name}.a", word, key=key)
        await eventually(lambda: "passing" in begun)
        await app.publish(f"{cell.site.name}.b", "b", key=0)
        await eventually(lambda: "b" in begun)
        await app.publish(f"{cell.site.name}.c", "c", key=0)
        await eventually(lambda: "workers of its template" in app.snapshot().subscribers[1].diagnosis.reason)
        gates["first"].set()
        await eventually(lambda: "c" in begun)
        closing = asyncio.create_task(subscribed.close())
        await eventually(lambda: app.build().subscribers[2].pump.state == "draining")
        gates["b"].set()
        await closing

        gates["c"].set()
        await app.subscribe(ship, tenant="a")
        await app.publish(f"{cell.site.name}.a", "last", key=2)
        await eventually(lambda: "last" in begun)
    assert begun == ["first", "passing", "b", "c", "passed", "last"]


def with_an_ordinary_subscriber(shop):
    """Return the shop's app as it was before the template: with a subscriber of the tenant acme."""

    async def ship(number: int) -> None:
        await shop.ship(number, "acme")

    router = Router()
    router.subscriber(shop.name("acme"), ordered_by="key" if shop.cell.ordered else None, **shop.options)(ship)
    return shop.new_app(router)


@cells(SERVERS.replace("-key", "-none"), among=PLAIN)
async def test_a_template_goes_on_where_an_ordinary_subscriber_has_stopped(cell):
    shop = Shop(cell)
    shop.app = with_an_ordinary_subscriber(shop)
    async with shop.app.running():
        await shop.send("acme", range(8))
        await eventually(lambda: len(shop.effects["acme"]) == 8)

    shop.app = shop.new_app()
    async with shop.app.running():
        await shop.send("acme", range(8, 16))
        async with shop.subscribe("acme"):
            await eventually(lambda: set(shop.effects["acme"]) == set(range(16)))
    assert sorted(shop.effects["acme"]) == list(range(16))


@cells("kafka_plain-none", among=["kafka_plain-none"])
async def test_a_template_with_its_own_group_is_refused_beside_the_ordinary_subscriber(cell):
    shop = Shop(cell)
    async with shop.app.running():
        async with with_an_ordinary_subscriber(shop).running():
            await shop.send("acme", range(4))
            await eventually(lambda: len(shop.effects["acme"]) == 4)
            with pytest.raises(BrokerRefused, match=r"would handle the same messages.*stop them first"):
                await shop.subscribe("acme")

        async with shop.subscribe("acme"):
            await shop.send("acme", range(4, 8))
            await eventually(lambda: set(shop.effects["acme"]) == set(range(8)))
    assert sorted(shop.effects["acme"]) == list(range(8))


@cells("kafka_plain-none", among=["kafka_plain-none"])
async def test_a_pattern_of_the_same_app_takes_no_message_from_a_template(cell):
    shop = Shop(cell)
    audited = []
    audit = Router()

    @audit.subscriber(Topic(shop.name("audit"), pattern=re.escape(shop.name("acme"))))
    async def note(number: int) -> None:
        audited.append(number)

    async with shop.app.running():
        await shop.send("acme", range(4))
    shop.app = shop.new_app(audit)
    async with shop.app.running():
        await eventually(lambda: len(audited) == 4)
        async with shop.subscribe("acme"):
            await eventually(lambda: sorted(shop.effects["acme"]) == list(range(4)))


@pytest.mark.slow
@cells(f"memory-key {SERVERS}", among=PLAIN)
async def test_a_subscription_that_has_left_keeps_no_task_connection_or_object(cell):
    shop = Shop(cell)
    sources = weakref.WeakSet()

    async def visit(tenant):
        async with shop.subscribe(tenant):
            sources.add(shop.app.build().subscribers[-1].source())
            await shop.send(tenant, [1])
            await eventually(lambda: shop.effects[tenant])

    def is_collected():
        gc.collect()
        return len(sources) < VISITS  # The timer of a connection may remember its latest user.

    async with shop.app.running():
        await visit("first")
        tasks, sockets = len(asyncio.all_tasks()), len(list(connected_sockets()))
        for number in range(VISITS):
            await visit(f"t{number}")
        # Pools and background tasks begin on demand, so only a growth with each visit is a leak.
        await eventually(lambda: len(asyncio.all_tasks()) < tasks + VISITS)
        await eventually(lambda: len(list(connected_sockets())) < sockets + VISITS)
        await eventually(is_collected)


@pytest.mark.slow
@cells(SERVERS, among=[name for name in PLAIN if not name.startswith("memory")])
async def test_an_operator_sees_and_pauses_one_tenant_and_finds_its_letters(cell, monkeypatch):
    shop = Shop(cell)
    shop.options |= {"on_dead_letter": shop.refund, "attempts": 2}
    shop.app = shop.new_app()
    acme = shop.name("acme")

    async def command(*words, code=0):
        monkeypatch.setitem(sys.modules, "tenants", SimpleNamespace(app=shop.new_app()))
        result = await asyncio.to_thread(CliRunner().invoke, make_program(words[0]), [*words, "--app", "tenants:app"])
        assert result.exit_code == code, result.output
        return result.stdout

    async def shows_pause_and_letter():
        queues = {one["name"]: one for one in json.loads(await command("status", "--json"))}
        assert not any(one["left_behind_by"] for one in queues.values())
        return queues.get(acme, {}).get("state") == "paused" and queues.get(f"{acme}.dead", {}).get("waiting") == 1

    async with shop.app.running():
        async with shop.subscribe("acme"):
            await shop.send("acme", [-1])
            await eventually(lambda: shop.refunds)
            await command("pause", acme)
            await eventually(lambda: shop.state_of("acme").state == "paused")
        async with shop.subscribe("acme"):
            await shop.send("acme", [1])
            await eventually(shows_pause_and_letter)
            assert "no such card" in await command("dlq", "list", f"{acme}.dead", "--json")
            assert not shop.begun
            await command("resume", acme)
            await eventually(lambda: shop.effects["acme"] == [1])
    assert shop.refunds == [("acme", -1)]
    remaining = await command("status", "--remaining", "--json", code=1)
    assert (f"{acme}.dead" in remaining) == (FORMS[cell.form].server != "rabbit")  # which cannot tell, and fails
