"""A transaction's row lock replaces the lease of its message, but only as long as its connection lasts."""

import asyncio
import threading
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import pytest

from streamfw import App, QueueTable, subscriber
from streamfw.brokerkit.leases import renewal
from streamfw.brokerkit.leases.term import term_of
from tests.generated.guarantees.forms import TABLES
from tests.helpers import PATIENCE, eventually
from tests.services.proxy import Proxy

from .sites import by_way_of

pytestmark = pytest.mark.slow
OWN_TABLE = QueueTable(
    "job", id="id", name="orders", key="lane", payload="payload", attempts="attempts", leased_until="leased_until"
)


@dataclass
class Order:
    """One message with a key, whose first handler keeps running until `may_end` is set."""

    proxy: Proxy
    events: list[str] = field(default_factory=list)
    may_end: threading.Event = field(default_factory=threading.Event)

    async def hold(self, number, access):
        self.events.append("begun")
        try:
            if access.is_blocking:
                self.may_end.wait(2 * PATIENCE)
            else:
                await eventually(self.may_end.is_set, 2 * PATIENCE)
        except asyncio.CancelledError:
            self.events.append("cancelled")
            raise
        await access.write(number)


@asynccontextmanager
async def held_order(site, table, kind, lease):
    """Yield an `Order` whose handler runs behind a proxy, and a rival app that is not started."""
    kind, _, driver = kind.partition(" on ")
    source = "orders"
    if table == "own":
        source = OWN_TABLE
        for statement in TABLES["mysql" if site.name == "mysql" else "postgres"]:
            site.sql(statement)

    @subscriber(source, ordered_by="key", transactional=True)
    async def take_over(number: int) -> None:
        order.events.append("taken over")

    async with Proxy.to_tcp("127.0.0.1", site.server.port) as proxy:
        order = Order(proxy)
        far = by_way_of(site, site.server.at(proxy.host, proxy.port))
        async with (
            far.subscriber(kind, order.hold, source=source, driver=driver, ordered_by="key") as (handler, components),
            App(handler, name="shop", broker=far.with_options(lease=lease), components=components).running() as app,
        ):
            try:
                await app.publish("orders", 1, key="tea")
                await eventually(lambda: order.events)
                yield order, App(take_over, name="shop", broker=site.with_options(lease=lease))
            finally:
                order.may_end.set()
                await proxy.listen()


def cases(named, further):
    params = [case.split(", ") for case in named]
    params += [pytest.param(*case.split(", "), marks=pytest.mark.repetition) for case in further]
    return pytest.mark.parametrize(("site", "table", "kind"), params, indirect=["site"])


@pytest.mark.long
@cases(
    ["mysql, standard, django", "postgres, own, session"],
    ["mysql, standard, raw", "mysql, own, async session", "postgres, own, raw", "postgres, standard, raw"],
)
async def test_an_ordered_handler_keeps_its_key_after_its_connection_is_cut(site, table, kind):
    async with held_order(site, table, kind, lease=6) as (order, rival), rival.running():
        order.proxy.cut()
        await asyncio.sleep(term_of(6) + 1)
        assert order.events == ["begun"]
        order.may_end.set()
        await eventually(lambda: "taken over" in order.events or site.sales() == [1])


@pytest.mark.sampled
@pytest.mark.parametrize("has_outlasted_lease", [False, True])
@cases(
    ["mysql, standard, async session", "postgres, own, raw"],
    [
        "mysql, own, raw",
        "postgres, own, async session",
        "postgres, own, async session on psycopg",
        "postgres, standard, raw",
    ],
)
async def test_an_ordered_handler_is_cancelled_if_its_process_is_cut_off(site, table, kind, has_outlasted_lease):
    async with held_order(site, table, kind, lease=3) as (order, rival):
        if has_outlasted_lease:
            await asyncio.sleep(term_of(3) + 0.5)
            assert order.events == ["begun"]
        await order.proxy.refuse()
        order.proxy.cut()
        await eventually(lambda: "cancelled" in order.events)
        async with rival.running():
            await eventually(lambda: "taken over" in order.events)
    assert site.sales() == []


@pytest.mark.repetition
@cases(["mysql, standard, async session", "postgres, own, raw"], ["mysql, own, raw", "postgres, standard, raw"])
async def test_a_handler_that_has_outlasted_its_lease_keeps_a_message_that_nobody_has_taken(
    site, table, kind, monkeypatch
):
    """If it were cancelled, that would count as a crash, and a dead letter would not name the broken connection."""
    monkeypatch.setattr(renewal, "_REPRIEVE_SECONDS", PATIENCE)
    async with held_order(site, table, kind, lease=3) as (order, _):
        await asyncio.sleep(term_of(3) + 0.5)
        order.proxy.cut()
        await asyncio.sleep(1)
        assert order.events == ["begun"]
        order.may_end.set()
        await eventually(lambda: site.sales() == [1])
    assert order.events == ["begun", "begun"]


@pytest.mark.long
@cases(["mysql, standard, async session"], ["postgres, own, raw"])
async def test_a_handler_that_has_outlasted_its_lease_is_cancelled_if_another_process_has_its_message(
    site, table, kind, monkeypatch
):
    monkeypatch.setattr(renewal, "_REPRIEVE_SECONDS", 2 * PATIENCE)
    async with held_order(site, table, kind, lease=3) as (order, rival), rival.running():
        await asyncio.sleep(term_of(3) + 0.5)
        await order.proxy.refuse()
        order.proxy.cut()
        await eventually(lambda: "taken over" in order.events)
        await order.proxy.listen()
        await eventually(lambda: "cancelled" in order.events)
    assert site.sales() == []
