"""The alert rules, judged by promtool on series whose names and labels a running app has exported."""

import re
import subprocess
from importlib.resources import files
from pathlib import Path

import pytest
import yaml
from msgspec.structs import replace
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.parser import text_string_to_metric_families

from streamfw import App, subscriber
from streamfw.broker import Health
from streamfw.brokerkit.shared.options import Shared
from streamfw.change import Change
from streamfw.cli.alerts import alerts
from streamfw.observe.diagnosis import Diagnosis
from streamfw.observe.metrics import KNOWN, collect
from streamfw.observe.prometheus import collector
from streamfw_postgres import Log, SlotWatch, Wal
from tests.brokers.postgres.wal import conftest as wal
from tests.brokers.postgres.wal.kit import app_of
from tests.helpers import eventually
from tests.releases.conftest import cases_since
from tests.releases.history import SUPPORTED, source_of

from .promtool import promtool

FILE = Path(str(files("streamfw.observe") / "alerts.yaml"))
RULES = {
    rule["alert"].removeprefix("Streamfw"): rule for rule in yaml.safe_load(FILE.read_text())["groups"][0]["rules"]
}
MINUTES = 70  # the rules are asked then; a series has one value per minute
RESTART = "5x65 0x4"  # a counter of a process that was replaced
BLIP = "0x67 1x2"  # a counter with one recent event
BUSY = {"messages_in_flight": ["3x70"], "messages_dead_lettered_total": ["0x70"], "messages_dropped_total": ["0x70"]}
ACKED = {"messages_acknowledged_total": ["0+100x70"]}
OUTAGE = {
    **BUSY,
    "source_live": ["0x70"],
    "messages_acknowledged_total": ["9x70"],
    "publish_errors_total": ["0+1x70"],
}
GIB = 1024**3


def in_state(state, values, presence):
    """Both metrics of a state in one process."""
    return {f"subscriber_in_state {state}": [values], f"subscriber_state {state}": [presence]}


# An alert, whether it fires, and the values of metrics in each process. No other alert may fire. A state
# stands behind the name of its metric.
CASES = [
    ("SubscriberGone", True, {"subscriber_paused": ["0x55 stale", "0x55 stale"]}),
    ("SubscriberGone", False, {"subscriber_paused": ["0x55 stale", "_x57 0x13"]}),  # a deployment
    ("BrokerAway", True, {"subscriber_state away": ["1x70"] * 2, "subscriber_in_state away": ["1x70"] * 2, **OUTAGE}),
    ("BrokerAway", False, in_state("away", "0x68 1", "_x69 1")),
    ("BrokerAway", True, {**in_state("away", "0x66 1x3", "_x66 1x3"), **OUTAGE}),
    # Without staleness markers: short outages, and processes that have ended.
    ("BrokerAway", False, in_state("away", "0x65 1 0x3", "_x66 1")),
    ("BrokerAway", False, in_state("away", "0x65 1", "_x66 1")),
    ("BrokerAway", False, in_state("away", "0x64 1 0x4", "_x65 1x5")),  # a collector repeats the last value
    ("SourceDown", True, {**in_state("away", "0x65 1 0x3", "_x66 1"), "source_live": ["0x70"]}),
    ("SourceDown", False, {"source_live": ["1x65 0"]}),
    ("SourceDown", False, {"source_live": ["1x64 0x5"], **in_state("paused", "0x65 1x4", "_x66 1x4")}),
    ("ComponentDown", False, {"component_live": ["1x64 0 0"]}),
    ("BacklogOld", False, {"source_oldest_seconds": ["0x64 400 460"]}),
    ("HandlerOverdue", False, in_state("overdue", "0x63 1 0x5", "_x64 1x6")),
    ("HandlerOverdue", True, in_state("overdue", "0x60 1x9", "_x61 1x9")),
    ("RetriesLast", True, in_state("retrying", "1x70", "1x70")),
    ("KeyHeld", True, in_state("held", "1x62 0 1x6", "1x62 stale 1x6")),
    ("KeyHeld", True, {"subscriber_in_state held": ["1x62 stale 1x6", "1x9 stale"]}),  # an attempt in between
    ("KeyHeld", False, {"subscriber_in_state held": ["1x60 stale"], "subscriber_in_state busy": ["1x70"]}),
    ("RetriesLast", True, {"subscriber_in_state retrying": ["1x70"]}),
    ("RetriesLast", False, {"subscriber_in_state retrying": ["_x60 1x10"]}),
    ("HandlerOverdue", True, {"subscriber_in_state overdue": ["_x60 1x10"]}),
    ("HandlerOverdue", False, {"subscriber_in_state overdue": ["_x68 1x2"]}),
    ("BacklogGrows", True, {"source_waiting": ["1000+5x70"] * 2}),
    ("BacklogGrows", False, {"source_waiting": ["600x70"] * 2}),
    ("BacklogGrows", False, {"source_waiting": ["90000-1000x70"]}),
    ("BacklogGrows", False, {"source_waiting": ["5000x70"], "source_oldest_seconds": ["9x70"]}),
    ("SourceDown", True, {"source_live": ["1x70", "1x65 0x4"]}),
    ("SourceDown", False, {"source_live": ["1x68 0 0"]}),
    ("SourceDown", True, {"source_live": ["0x70"], "source_gap": ["0x70"]}),
    ("LogGap", True, {"source_gap": ["0x60 1x9", "0x70"], "source_live": ["1x60 0x9", "1x70"]}),
    ("LogGap", False, {"source_gap": ["1x60 0x9"]}),  # accepted
    ("SubscriberStuck", True, {**BUSY, "messages_acknowledged_total": ["0+5x40 200x29"]}),
    ("SubscriberStuck", False, {**BUSY, **ACKED}),
    ("SubscriberStuck", False, {**BUSY, "messages_in_flight": ["0x70"], "messages_acknowledged_total": ["9x70"]}),
    ("PublishesFail", True, {"publish_errors_total": ["0x70", "0+1x70"]}),
    ("PublishesFail", False, {"publish_errors_total": ["0x63 1x6", RESTART]}),
    ("ComponentDown", True, {"component_live": ["1x70", "1x60 0x9"]}),
    ("ComponentDown", False, {"component_live": ["1x67 0x2"]}),
    ("BacklogOld", True, {"source_oldest_seconds": ["0+60x70", "0+60x70"]}),
    ("BacklogOld", False, {"source_oldest_seconds": ["200x70", "200x70"]}),
    ("BacklogOld", True, {"messages_oldest_seconds": ["0x70", "0+60x70"]}),  # a broker without ages
    ("BacklogOld", False, {"messages_oldest_seconds": ["0x64 400 460"]}),
    ("SourceDown", False, {"source_live": ["1x60 0x9", "1x70"], "subscriber_draining": ["0x60 1x9", "0x70"]}),
    ("LagGrows", True, {"source_lag": ["500+5x70", "500+5x70"]}),
    ("LagGrows", True, {"source_lag": ["5000x70"]}),
    ("LagGrows", False, {"source_lag": ["90000-1000x70"]}),
    ("LagGrows", True, {"source_lag": ["1500x70"] * 2, "source_leased": ["8x70"] * 2}),  # a shared reader
    ("LagGrows", False, {"source_lag": ["600x70"] * 2, "source_leased": ["8x70"] * 2}),
    ("LagGrows", False, {"source_lag": ["0+10x70"]}),
    ("DeadLetters", True, {"messages_dead_lettered_total": ["0x70", BLIP]}),
    ("DeadLetters", True, {"messages_dead_lettered_total": ["0x60 stale", "_x62 9x8"]}),  # before the first scrape
    ("DeadLetters", False, {"messages_dead_lettered_total": ["7x30 stale _x30 7x8"]}),  # scraped again
    ("DeadLetters", False, {"messages_dead_lettered_total": ["0x20 7x49", RESTART]}),
    ("ManyRetries", True, {"messages_retried_total": ["0+30x70"], **ACKED}),
    ("ManyRetries", True, {"messages_retried_total": ["0+1x70"], "messages_acknowledged_total": ["0x70"]}),
    ("ManyRetries", False, {"messages_retried_total": ["0+20x70"], **ACKED}),
    ("ManyRetries", False, {"messages_retried_total": ["0x70"], "messages_acknowledged_total": ["0x70"]}),
    ("HandlerTimeouts", True, {"handler_timeouts_total": ["0+1x70"]}),
    ("HandlerTimeouts", False, {"handler_timeouts_total": [BLIP]}),
    ("DeliveriesLost", True, {"messages_lost_total": ["0+1x70"]}),
    ("DeliveriesLost", False, {"messages_lost_total": [BLIP]}),
    ("SubscriberPaused", True, {"subscriber_paused": ["0x70", "0x5 1x64"]}),
    ("SubscriberPaused", False, {"subscriber_paused": ["0x30 1x39"]}),
    ("SlotRetainsLog", True, {"source_retained_bytes": [f"{6 * GIB}x70"]}),
    ("SlotRetainsLog", True, {"source_retained_bytes": ["0x70"], "component_retained_bytes": [f"{6 * GIB}x70"]}),
    ("SlotRetainsLog", False, {"source_retained_bytes": [f"{4 * GIB}x70"], "component_retained_bytes": ["0x70"]}),
]


sql = wal.sql  # creates a table, and drops the slots afterwards


@pytest.fixture
def server(database, migrated):
    return database


def run(*arguments):
    done = subprocess.run([promtool(), *arguments], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def metrics_of(rule):
    return set(re.findall(r"streamfw_(\w+)", rule["expr"]))


@pytest.mark.tools
def test_the_command_prints_rules_that_promtool_accepts(tmp_path, capsys):
    alerts()
    (tmp_path / "rules.yaml").write_text(capsys.readouterr().out)
    assert f"SUCCESS: {len(RULES)} rules found" in run("check", "rules", "--lint-fatal", tmp_path / "rules.yaml")


def test_each_alert_has_both_cases():
    assert {case[:2] for case in CASES} == {(name, fires) for name in RULES for fires in (True, False)}


def test_opentelemetry_exports_every_metric_of_the_rules():
    assert {f"streamfw_{name}" for rule in RULES.values() for name in metrics_of(rule)} <= KNOWN.keys()


@pytest.mark.sampled
@pytest.mark.tools
@pytest.mark.parametrize("rules", ["today", *cases_since(SUPPORTED[0])])
async def test_todays_and_saved_rules_on_the_whole_output_of_an_app(rules, tmp_path):
    file = FILE
    if rules != "today":
        file = source_of(rules) / "packages/streamfw/observe/alerts.yaml"

    @subscriber("parcels")
    async def ship(order: int) -> None: ...

    app = App(ship, broker="memory://")
    async with app.running():
        well = app.snapshot()
    (one,) = well.subscribers
    away = replace(one, diagnosis=Diagnosis("away", "no answer", False), health=Health(False, "no answer"))
    series = {}
    for minute in range(40):  # it is away from minute 20 to 29
        for metric in collect(replace(well, subscribers=[away]) if 20 <= minute < 30 else well):
            selector = ",".join(f'{label}="{value}"' for label, value in metric.labels.items())
            series.setdefault(f"{metric.name}{{{selector}}}", ["stale"] * 40)[minute] = str(metric.value)
    firing = 'count by (alertname) (ALERTS{alertstate="firing"})'
    alarm = [{"labels": '{alertname="StreamfwBrokerAway"}', "value": 1}]
    test = {
        "interval": "1m",
        "input_series": [{"series": name, "values": " ".join(values)} for name, values in series.items()],
        "promql_expr_test": [
            {"expr": firing, "eval_time": f"{minute}m", "exp_samples": alarm if 22 <= minute < 30 else []}
            for minute in range(40)
        ],
    }
    (tmp_path / "tests.yaml").write_text(yaml.safe_dump({"rule_files": [str(file)], "tests": [test]}))
    assert "SUCCESS" in run("test", "rules", tmp_path / "tests.yaml")


@pytest.mark.tools
def test_a_server_with_two_names_has_one_alert(tmp_path):
    async def ship(order: int) -> None: ...

    ports = {"default": 1, "db": 1, "other": 2}
    for name in ports:
        subscriber(f"to_{name}", broker=name)(ship)
    app = App(ship, name="default", brokers={name: f"redis://127.0.0.1:{port}" for name, port in ports.items()})
    app.build()
    built = app.snapshot()
    away = [replace(one, diagnosis=Diagnosis("away", "no answer", False)) for one in built.subscribers]
    series = []
    for metric in collect(replace(built, subscribers=away)):
        selector = ",".join(f'{label}="{value}"' for label, value in metric.labels.items())
        series.append({"series": f"{metric.name}{{{selector}}}", "values": f"{metric.value}x5"})
    firing = {"expr": 'count(ALERTS{alertstate="firing"})', "eval_time": "4m", "exp_samples": [{"value": 2}]}
    test = {"interval": "1m", "input_series": series, "promql_expr_test": [firing]}
    (tmp_path / "tests.yaml").write_text(yaml.safe_dump({"rule_files": [str(FILE)], "tests": [test]}))
    assert "SUCCESS" in run("test", "rules", tmp_path / "tests.yaml")


async def exported(server):
    """Run an app until it exports every metric of the rules. Return the labels of each."""

    @subscriber("parcels")
    async def ship(order: int) -> None: ...

    @subscriber(Shared(Log("events")))
    async def count(event: int) -> None: ...

    @subscriber(Wal("orders"))
    async def watch(change: Change[dict]) -> None: ...

    app = app_of(server, ship, count, watch, components=[SlotWatch()])
    registry, found = CollectorRegistry(), {}
    registry.register(collector(app))
    needed = set().union(*map(metrics_of, RULES.values())) - {"broker_alias"}  # the test above has that one

    def scraped():
        for family in text_string_to_metric_families(generate_latest(registry).decode()):
            for sample in family.samples:
                metric = sample.name.removeprefix("streamfw_")
                if metric not in found or sample.labels.get("name") == "orders":  # only that subscriber has a gap
                    found[metric] = sample.labels
        return needed <= found.keys()

    async with app.running():
        await eventually(scraped, message=f"the app exports all of {sorted(needed)}")
    return found


def series_of(job, values, labels):
    series = []
    for key, processes in values.items():
        metric, _, state = key.partition(" ")
        for worker, samples in enumerate(processes):
            own = {**labels[metric], "job": job, "worker": worker} | ({"state": state} if state else {})
            selector = ",".join(f'{label}="{value}"' for label, value in own.items())
            series.append({"series": f"streamfw_{metric}{{{selector}}}", "values": samples})
    return series


def alert_of(job, rule, values, labels):
    available = {**labels[next(iter(values)).partition(" ")[0]], "job": job}
    kept = {label: available[label] for label in re.search(r"by \((.*?)\)", rule["expr"])[1].split(", ")}
    texts = {
        key: re.sub(r"{{ \$labels\.(\w+) }}", lambda label: kept[label[1]], text)
        for key, text in rule["annotations"].items()
    }
    return {"exp_labels": kept | rule["labels"], "exp_annotations": texts}


@pytest.mark.long
@pytest.mark.postgres
@pytest.mark.tools
async def test_alerts_fire_and_stay_silent_on_the_series_of_a_real_app(server, sql, tmp_path):
    """Each case is a job of its own, so promtool evaluates the rules once for all cases."""
    labels = await exported(server)
    series, expected = [], {name: [] for name in RULES}
    for number, (name, fires, values) in enumerate(CASES):
        job = f"case-{number}-{name}"
        series += series_of(job, values, labels)
        if fires:
            expected[name].append(alert_of(job, RULES[name], values, labels))
    asked = [
        {"eval_time": f"{MINUTES}m", "alertname": rule["alert"], "exp_alerts": expected[name]}
        for name, rule in RULES.items()
    ]
    test = {"interval": "1m", "input_series": series, "alert_rule_test": asked}
    (tmp_path / "tests.yaml").write_text(yaml.safe_dump({"rule_files": [str(FILE)], "tests": [test]}))
    assert "SUCCESS" in run("test", "rules", tmp_path / "tests.yaml")
