"""What the pages say about queues, subscribers and processes."""

import asyncio
from typing import Annotated

import pytest

from streamfw import App, Publisher, every, subscriber
from streamfw.administration.depths import Depth
from streamfw.administration.findings import WORDS, no_group_finding
from streamfw.broker import Health
from streamfw.dashboard import Dashboard
from streamfw.dashboard.broker_watcher import BrokerWatcher
from streamfw.dashboard.charts import chart
from streamfw.dashboard.problems import problems_of
from streamfw.dashboard.process_watcher import HttpEndpoint, ProcessWatcher
from streamfw.dashboard.rates import Rates
from streamfw.dashboard.service import service_of
from streamfw.errors import ConfigError
from streamfw.memory import MemoryBroker
from streamfw.observe.diagnosis import STATES, Diagnosis
from streamfw.observe.health import AppHealth
from streamfw.observe.http.activity import Activity, SubscriberActivity
from streamfw.observe.http.reports import Report
from streamfw.observe.http.server import SingleProcess, listen_on, serving
from streamfw.outbox.outbox import Outbox

from .kit import TOKEN, shop, text_of, visiting

TARGET = "outbox.default.to-0123456789ab"


def problems_after(*readings):
    """The problems of a queue after readings that are 40 seconds apart."""
    return [f"{one.title}. {one.reason}" for one in problems_of([watcher_of(*readings)], ProcessWatcher([], 2), 60, 0)]


def watcher_of(*readings):
    service = service_of(MemoryBroker())
    broker = BrokerWatcher(service, service.places[0], 2.0, ProcessWatcher([], 2))
    for number, facts in enumerate(readings):
        facts = {"name": "orders", "group": "shop", "broker": "", "dead_letters": False, **facts}
        broker._record_reading(number * 40.0, [Depth(**facts)], {})
    return broker


@pytest.mark.parametrize(
    ("readings", "title", "reason"),
    [
        ([{"waiting": 5, "oldest": 100, "in_work": 0}], "is behind", "Does the app run?"),
        ([{"waiting": 5, "oldest": 999, "unread": 600}], "is stopped", "last seen 10 min"),
        ([{"waiting": 5, "oldest": 100, "in_work": 1}], "is behind", "do not catch up"),
        ([{"waiting": 30, "oldest": 100}, {"waiting": 10, "oldest": 140}], "is behind", "empty in 20.0 s"),
        ([{"waiting": 5, "consumers": 0}], "is stopped", "5 messages waiting"),
        ([{"waiting": count, "consumers": 1} for count in (1, 2, 3)], "is growing", "3 messages waiting"),
        ([{"waiting": 0, "paused": True}], "is paused", "until it is resumed"),
        ([{"waiting": 1, "group": ""}], "No group reads orders", "misspelt"),
        ([{"waiting": 1, "group": "", "name": f"{TARGET}.ba9876543210"}], "The broker refuses", "relay's log"),
        ([{"waiting": 1, "group": "", "name": f"{TARGET}.ba9876543210.left"}], "The broker refuses", "relay's log"),
        ([{"waiting": 1, "group": "", "name": TARGET}], "wait for a relay", "They are sent when"),
    ],
)
def test_a_problem_has_its_reason(readings, title, reason):
    (found,) = problems_after(*readings)
    assert title in found and reason in found


def test_no_purge_is_advised_for_a_name_that_has_a_group():
    """`purge` would discard the messages of that group, and not those that no group reads."""
    queue = Depth(broker="memory://", name="orders", group="", dead_letters=False, waiting=1)
    finding = no_group_finding(queue, ["orders"], can_discard=True, command=lambda *words: " ".join(words))
    assert "Its groups are on another broker, or were created while" in finding.reason
    assert "purge" not in finding.reason and "misspelt" not in finding.reason


@pytest.mark.parametrize("state", STATES)
@pytest.mark.parametrize("listed", [True, False])
def test_the_dashboard_is_grave_exactly_if_health_fails(state, listed):
    """`listed`: the dashboard sees the queue too, and not only the process."""
    for ok in (True, False):
        diagnosis, processes = Diagnosis(state, "its reason", ok), ProcessWatcher([], 2.0)
        health = AppHealth(ok, {"ship": Health(ok, diagnosis.reason)}, states={"ship": diagnosis})
        processes.reports = {"a": [report(1, 0, health=health, diagnosis=diagnosis)]}
        processes.rates.add(0.0, processes.reports)
        broker = watcher_of({"waiting": 5, "oldest": 999, "consumers": 0}) if listed else watcher_of()
        grave = [one for one in problems_of([broker], processes, 60.0, 0.0) if one.grave]
        assert len(grave) == (0 if ok else 1)
        for one in grave:
            assert "Its reason." in one.reason
            assert state == "away" or one.title.endswith(f" is {WORDS.get(state, state)}")


def test_a_healthy_queue_is_no_problem():
    assert problems_after({"waiting": 10**6, "oldest": 59, "consumers": 1}, {"waiting": 0, "consumers": 0}) == []
    assert problems_after(*({"waiting": count, "consumers": 1} for count in (1, 9, 3))) == []


def report(pid, acked, dead=0, durations=(), health=None, diagnosis=Diagnosis("working", "")):
    counters = {"fetched": acked + dead, "acked": acked, "dead": dead}
    place = {"handler": "ship", "broker": "default", "name": "orders", "group": "shop"}
    one = SubscriberActivity(
        **place, paused=False, counters=counters, gauges={}, longest=0.0, durations=durations, diagnosis=diagnosis
    )
    return Report(pid, True, health or AppHealth(True, {}), [], Activity((one,)))


def test_rates_add_processes_and_ignore_restarts():
    rates = Rates()
    rates.add(0.0, {"a": [report(1, 1000, 0, (0, 0, 5))], "b": [report(1, 500)]})
    rates.add(2.0, {"a": [report(1, 1010, 2, (6, 11, 17))], "b": [report(1, 510)]})
    (flow,) = rates.flows.values()
    assert (flow.handled, flow.failed, flow.quantile(0.5), flow.quantile(0.95)) == (10, 1, 0.0005, 0.0025)
    rates.add(4.0, {"a": [report(2, 9000)], "b": [report(1, 3)]})
    assert (flow.recent.handled, flow.count("acked")) == (20, 9003)
    rates.add(100.0, {"a": [], "b": []})
    assert (flow.handled, flow.now) == (0, [])


def test_a_subscriber_is_idle_only_if_it_has_handled_nothing_since_its_last_report():
    rates, states = Rates(), []
    for at, acked in enumerate([0, 37, 37]):
        rates.add(float(at), {"a": [report(1, acked, diagnosis=Diagnosis("idle", "no message waits"))]})
        states += [flow.diagnosis.state for flow in rates.flows.values()]
    assert states == ["idle", "working", "idle"]


def test_a_chart_keeps_its_peak_when_it_leaves_points_out():
    drawn = chart([[(at, 700 if at == 301 else 0) for at in range(600)]], now=600, max_points=40)
    assert (drawn.top, drawn.seconds) == (800, 600)
    assert "50.2 12.5" in drawn.lines[0].path and drawn.lines[0].path.count("L") <= 42


async def test_the_empty_and_the_loading_state(monkeypatch):
    broker, go_on = MemoryBroker(), asyncio.Event()
    queues = broker.connection_type.queues

    async def slow(*arguments):
        await go_on.wait()
        return await queues(*arguments)

    monkeypatch.setattr(broker.connection_type, "queues", slow)
    async with visiting(broker) as visitor:
        first = text_of(await visitor.get("/"))
        assert "Loading" in first and "Nothing is wrong" not in first
        go_on.set()
        await visitor.sees("/", "Nothing is wrong", "There are no queues yet")
        await visitor.sees("/dead", "There are no dead letters")
        await visitor.sees("/subscribers", "No process of the app is known")


async def test_a_paused_subscriber_is_the_reason(app):
    async with visiting(app, late=0.001) as visitor:
        await visitor.sign_in()
        await visitor.submit(await visitor.sees("/subscribers", "idle"), "pause")
        await app.publish("orders", "tea")
        await visitor.sees("/", "1 problem", "orders (shop) is paused 1 message waiting")
        await visitor.submit(await visitor.get("/subscribers"), "resume")
        await visitor.sees("/", "Nothing is wrong")
        assert app.handled == ["tea"]


async def test_failures_and_durations_come_through_the_port(app):
    with serving("127.0.0.1:0", SingleProcess(app, asyncio.get_running_loop()), "another token") as port:
        async with visiting(shop(MemoryBroker()), processes=[f"http://127.0.0.1:{port}/"]) as visitor:
            await visitor.sign_in()
            page = await visitor.sees("/subscribers", "idle", f"127.0.0.1:{port}")
            await app.publish_many("orders", ["no stock"] * 9 + ["tea"])
            await visitor.sees("/subscribers", "ship is failing", "9 of 10 attempts", "≤")
            await visitor.sees("/", "live in the process of the app")
            assert "it refuses the token" in text_of(await visitor.submit(page, "pause"))


async def test_a_process_that_is_away_is_a_problem(app):
    with listen_on("127.0.0.1", 0) as closed:
        closed.shutdown(2)  # refuses connections
        async with visiting(app, processes=[f"127.0.0.1:{closed.getsockname()[1]}"]) as visitor:
            await visitor.sees("/", "1 problem", "The app at 127.0.0.1:")


@pytest.mark.parametrize("address", ["", "shop", "shop:x", "99999", "ftp://shop:1", "http://me:hunter2@shop:1", "[::1"])
def test_a_wrong_address_of_a_process(address):
    with pytest.raises(ConfigError, match="streamfw run --http") as raised:
        HttpEndpoint(address, TOKEN)
    assert "hunter2" not in str(raised.value)


def test_wrong_arguments():
    with pytest.raises(ConfigError, match="an App or a Broker"):
        Dashboard("memory://")
    with pytest.raises(ConfigError, match="late"):
        Dashboard(MemoryBroker(), late=float("nan"))


async def test_the_drawing():
    @every(hours=1)
    async def remind(mails: Annotated[Publisher[str], "mails"]) -> None: ...

    @subscriber("orders", publishes=Publisher("receipts", broker="events"))
    async def bill(order: str) -> str: ...

    brokers = {"default": MemoryBroker(), "events": MemoryBroker()}
    app = App(remind, bill, name="shop", brokers=brokers, publishers=[Publisher[str]("orders")])
    assert sorted((who.rpartition(".")[2], *to) for who, *to in service_of(app).publications) == [
        ("app shop", "default", "orders"),
        ("bill", "events", "receipts"),
        ("every 1 h", "default", "schedule.shop.remind"),
        ("remind", "default", "mails"),
    ]
    async with app.running(), visiting(app) as visitor:
        page = await visitor.sees("/service", "events · memory://", "0 waiting", "not read by this app")
        assert page.text.count('class="arrow"') == 6


async def test_what_waits_at_the_names_of_an_app_that_has_never_run(tmp_path):
    @subscriber("orders")
    async def bill(order: str, mails: Annotated[Publisher[str], "mails"]) -> None: ...

    url = f"sqlite:///{tmp_path}/shop.db"
    sender = App(name="sender", broker=url)
    async with sender.running():
        for name in ("orders", "mails", "foreign"):
            await sender.publish(name, "tea")
    async with visiting(App(bill, name="shop", broker=url)) as visitor:
        await visitor.sees(
            "/", "3 problems", "No group reads orders", "No group reads mails", "No group reads 1 other name"
        )


async def test_a_call_that_hangs_is_a_problem_although_nothing_waits():
    go_on = asyncio.Event()

    @subscriber("orders")
    async def bill(order: str) -> None:
        await go_on.wait()

    app = App(bill, name="shop", broker=MemoryBroker())
    async with app.running(), visiting(app, late=0.001) as visitor:
        await app.publish("orders", "tea")
        await visitor.sees("/", "orders (shop) has a slow call", "bill has been running for")
        go_on.set()
        await visitor.sees("/", "Nothing is wrong")


async def test_a_returning_viewer_does_not_see_the_old_reading(app, visitor, monkeypatch):
    await visitor.sees("/", "Nothing is wrong")
    await visitor.dashboard.close()  # as when nobody watches
    monkeypatch.setattr(type(app.connection()), "queues", lambda *arguments: asyncio.Event().wait())
    page = text_of(await visitor.get("/"))
    assert "Loading" in page and "Nothing is wrong" not in page


async def test_the_outbox_of_an_app_without_a_relay(tmp_path):
    brokers = {"default": MemoryBroker(), "db": f"sqlite:///{tmp_path}/shop.db"}
    app = App(name="shop", brokers=brokers, outbox=Outbox("db", always=True, relay=False))
    async with app.running(), visiting(app) as visitor:
        await app.publish("orders", "tea")
        await visitor.sees("/brokers", "Outbox", "outbox.default")
