"""Outages repeat nothing that has a lease."""

import asyncio
import re
import signal

import pytest

from streamfw import App, Limit, subscriber
from streamfw.brokerkit.leases.term import term_of
from streamfw.engine.limits import reservations
from streamfw.inbox import Inbox
from tests.features.store.store_kit import Bare
from tests.helpers import eventually

from .cell import CELLS, cells
from .forms import FORMS, SHORT
from .links import link_of, way_to
from .service import broker_beside

pytestmark = pytest.mark.slow

LEASED = [name for name in CELLS if re.match(r"sqlite|(stored_)?(redis|nats)|shared|\w+_(lease|fair)", name)]
# Without an order, and on a server whose outage shows as an error. A shared reader's journal ends leases by itself.
SPARED = [name for name in LEASED if name.endswith("-none") and not name.startswith(("sqlite", "shared"))]


ON_SERVERS = [name for name in LEASED if not name.startswith("sqlite")]


async def interrupt(link, after, outage, silent=False):
    """In a `silent` outage nothing fails. The timeouts of the members are longer than any lease here."""
    await asyncio.sleep(after)
    await (link.fall_silent() if silent else link.fail())
    await asyncio.sleep(outage)
    await link.heal()


async def assert_runs_once(cell, lease, after, outage, silent=False):
    """Cut two members off for `outage` seconds, `after` seconds after some long handlers have begun."""
    async with link_of(cell) as (link, start_behind_link):
        for _ in range(2):
            await start_behind_link(lease=lease, workers=8)
        items = await cell.publish(*cell.items(3, act="hold"))
        await cell.until("the handlers run", lambda: all(map(cell.begins, items)))
        await interrupt(link, after, outage, silent)
        await asyncio.sleep(term_of(lease) - outage if silent else 0)  # health may not have noticed it
        await cell.until("all members work again", lambda: all(cell.states().values()))
        await cell.fence()
        await cell.start()  # it claims at once, so it finds any lease that has ended
        await cell.fence()
        await cell.stay_quiet()
        cell.open_gate()
        await cell.until_handled(items)
    assert [cell.attempts(item) for item in items] == [[1]] * 3


@cells("sqlite_lease-key", LEASED)
async def test_an_outage_that_is_shorter_than_the_lease_repeats_nothing(cell):
    await assert_runs_once(cell, lease=12, after=3.5, outage=10)  # a busy machine may add 3 s


@cells("postgres_lease-key", ON_SERVERS)
async def test_a_silent_outage_that_is_shorter_than_the_lease_repeats_nothing(cell):
    await assert_runs_once(cell, lease=15, after=0, outage=10, silent=True)  # a busy machine may add 6 s


async def assert_owner_is_awaited(cell, silent, grace=None):
    """The leases end in the outage, and an idle member is back before their owner, whose attempts to connect hang."""
    async with link_of(cell) as (link, start_owner), link_of(cell) as (other_link, start_idle):
        await start_owner(lease=9, workers=8)
        items = await cell.publish(*cell.items(3, act="hold"))
        await cell.until("the handlers run", lambda: all(map(cell.begins, items)))
        await start_idle(lease=9, workers=8, grace=grace)
        await link.fall_silent()
        if silent:
            other_link.proxy.black_hole()  # new connections are only late, so the idle member sees no error
            other_link.proxy.cut()
        else:
            await other_link.fail()
        await asyncio.sleep(term_of(9) + 0.5)
        await other_link.heal()
        (idle,) = cell.ledger.of("started")[-1:]
        await cell.until("the idle member is back", lambda: is_well(cell, idle.replica))
        await asyncio.sleep(0.8)  # the usual grace is 3 s
        await link.heal()
        await cell.until("all members work again", lambda: all(cell.states().values()))
        await cell.fence()
        await cell.stay_quiet()
        assert [cell.attempts(item) for item in items] == [[1]] * 3


def is_well(cell, member):
    return [entry.count for entry in cell.ledger.of("health") if entry.replica == member][-1]


@cells("postgres_lease-none", ["postgres_lease-none"])
async def test_a_process_that_is_back_first_waits_for_the_owner(cell):
    """The grace has room for a busy machine, and ends long before an attempt to connect reaches its timeout."""
    await assert_owner_is_awaited(cell, silent=False, grace=15)


@pytest.mark.long
@cells("", SPARED)
async def test_a_longer_outage_of_all_processes_repeats_nothing_without_an_order(cell):
    await assert_owner_is_awaited(cell, silent=False)


@pytest.mark.long
@cells("", SPARED)
async def test_a_longer_outage_that_shows_as_no_error_repeats_nothing_without_an_order(cell):
    await assert_owner_is_awaited(cell, silent=True)


@cells("postgres_lease-none", [name for name in LEASED if name.endswith("-none") and not name.startswith("shared")])
async def test_a_process_does_not_claim_a_lost_message_that_it_still_handles(cell):
    member = await cell.start(lease=SHORT, workers=4)
    await cell.fence()
    (item,) = await cell.publish(cell.item("a", "hold"))
    await cell.until("the handler runs", lambda: cell.begins(item))
    member.send(signal.SIGSTOP)
    await asyncio.sleep(term_of(SHORT) + 0.5)
    member.send(signal.SIGCONT)
    for _ in range(3):  # it has no backlog, so Postgres combines its claims with those of other queues
        await cell.fence()
        await asyncio.sleep(0.5)
    assert len(cell.begins(item)) == 1


@pytest.mark.parametrize("silent", [False, pytest.param(True, marks=pytest.mark.repetition)])
@cells("postgres_lease-none", [f"{server}_lease-none" for server in ("sqlite", "postgres", "mysql")])
async def test_claims_of_the_inbox_and_permits_outlast_a_shorter_outage_of_the_store(
    cell_name, site, monkeypatch, silent
):
    form, lease = cell_name.partition("-")[0], 7.0
    monkeypatch.setattr(reservations, "LEASE", lease)
    begun, gate = [], asyncio.Event()
    inboxes = {name: Inbox(mode="claim", lease=lease) for name in ("cut_off", "rival")}

    def replica(name, site):
        @subscriber("orders", middleware=[inboxes[name]])
        async def claimed(number: int) -> None:
            begun.append((name, "order"))
            await gate.wait()

        @subscriber("calls", limit=Limit(1))
        async def limited(number: int) -> None:
            begun.append((name, "call"))
            await gate.wait()

        brokers = {"default": Bare(f"memory://{site.name}{name}"), "db": FORMS[form].brokers(site)["default"]}
        return App(claimed, limited, name=site.name, brokers=brokers, store="db", drain_timeout=0.1)

    async def publish(app):
        await app.publish("orders", 1, message_id="the same")
        await app.publish("calls", 1)

    async with (
        way_to(form, site) as (link, behind_link),
        replica("cut_off", behind_link).running() as cut_off,
        replica("rival", site).running() as rival,
    ):
        await publish(cut_off)
        await eventually(lambda: len(begun) == 2)
        await publish(rival)
        await interrupt(link, after=2.1, outage=5.2, silent=silent)  # a busy machine may add 3 s
        await asyncio.sleep(term_of(lease) - 5.2)  # what was stored before the outage has ended
        await eventually(lambda: cut_off.health().ok and rival.health().ok)
        assert sorted(begun) == [("cut_off", "call"), ("cut_off", "order")]
        gate.set()
        await eventually(lambda: len(begun) > 2 and inboxes["rival"].gauges()["duplicates"])
    assert begun[2:] == [("rival", "call")]


@cells("postgres_lease-none", ["postgres_lease-none", "mysql_lease-none"])
async def test_the_renewal_of_an_inbox_does_not_wait_for_claims_that_hang(cell_name, site):
    form, lease = cell_name.partition("-")[0], 6.0
    names = [f"orders{number}" for number in range(6)]  # more than the shared sessions
    begun = []

    def replica(name, site):
        async def handle(number: int) -> None:
            begun.append((name, number))
            await asyncio.Event().wait()

        brokers = {"default": Bare(f"memory://{site.name}{name}"), "db": FORMS[form].brokers(site)["default"]}
        inbox = Inbox(mode="claim", lease=lease)
        app = App(name=site.name, brokers=brokers, store="db", middleware=[inbox], drain_timeout=0.1)
        for queue in names:
            app.subscriber(queue)(handle)
        return app

    async with (
        way_to(form, site) as (link, behind_link),
        replica("cut_off", behind_link).running() as cut_off,
        replica("rival", site).running() as rival,
    ):
        await cut_off.publish(names[0], 1, message_id="the same")
        await eventually(lambda: begun)
        link.proxy.hang()
        link.proxy.cut()
        await asyncio.sleep(0.1)
        for queue in names[1:]:
            await cut_off.publish(queue, 2)
        await asyncio.sleep(1.5)
        await link.heal()
        await asyncio.sleep(term_of(lease) - 1.5)
        await rival.publish(names[0], 1, message_id="the same")
        await rival.publish(names[0], 3)
        await eventually(lambda: any(name == "rival" for name, _ in begun))
        link.proxy.cut_hanging()
    assert ("rival", 1) not in begun


@cells("postgres_lease-none", [f"{server}_lease-none" for server in ("sqlite", "postgres", "mysql")])
@pytest.mark.parametrize("away", ["default", "db"])
async def test_a_permit_is_renewed_while_the_keeper_of_another_limit_is_away(cell_name, site, monkeypatch, away):
    """The subscriber has one limit in its broker and one in the store. A SQLite file keeps the one that stays."""
    form, lease = cell_name.partition("-")[0], 3.0
    monkeypatch.setattr(reservations, "LEASE", lease if away == "default" else 0.5)
    begun, gate = [], asyncio.Event()

    def replica(site):
        in_store = Limit(1 if away == "default" else 9, shared=True)

        @subscriber("calls", limit=[Limit(1), in_store], workers=1, prefetch=1)
        async def call(number: int) -> None:
            begun.append(number)
            await gate.wait()

        @subscriber("other_calls", broker="local", limit=in_store)
        async def other_call(number: int) -> None:
            begun.append(number)

        brokers = {name: broker_beside(site, lease) for name in ("default", "db")}
        brokers |= {away: FORMS[form].brokers(site)["default"], "local": Bare("memory://")}
        return App(call, other_call, name=site.name, brokers=brokers, store="db")

    async with way_to(form, site) as (link, behind_link), replica(behind_link).running() as cut_off:
        await cut_off.publish("calls", 1)
        await eventually(lambda: begun)
        async with replica(site).running() as rival:
            await link.fall_silent()
            if away == "default":
                await rival.publish("other_calls", 2, broker="local")
            else:
                for _ in range(4):  # some of them reach the rival
                    await rival.publish("calls", 2)
            await asyncio.sleep(term_of(lease) + 2.5)
            during_outage = begun[:]
            await link.heal()
            gate.set()
            await eventually(lambda: 2 in begun)
    assert during_outage == [1]
