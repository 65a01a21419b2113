"""The rules of the benchmarks, and that the pages say what the document says."""

import itertools
import os
import re
import subprocess
import sys
import time
from contextlib import nullcontext
from types import SimpleNamespace
from xml.etree import ElementTree

import msgspec
import pytest

from benchmarks import scenarios
from benchmarks.harness import (
    Case,
    CaseResult,
    Goal,
    Headline,
    Run,
    Sample,
    Scenario,
    Window,
    charts,
    quiet,
    render,
    running,
    tables,
    tree_cpu,
)
from benchmarks.harness.document import PUBLISHED, load, new_run, resumed, store
from benchmarks.harness.measuring import Rounds
from benchmarks.harness.running import Options, run_all

pytestmark = pytest.mark.slow

READ = quiet.read


@pytest.fixture(autouse=True)
def machine(monkeypatch):
    """A machine whose every reading is a second later. `spend` lets another process work."""
    clock, used = itertools.count(), {"make (pid 7)": 0.0, "sshd (pid 3)": 0.0, quiet.HYPERVISOR: 0.0}
    monkeypatch.setattr(quiet, "read", lambda: quiet.Reading(next(clock), dict(used)))
    state = SimpleNamespace(spend=lambda seconds, who="make (pid 7)": used.update({who: used[who] + seconds}), load=0)
    monkeypatch.setattr(
        quiet, "time", SimpleNamespace(sleep=lambda _: state.spend(state.load), monotonic=time.monotonic)
    )
    return state


@pytest.fixture
def project(tmp_path, monkeypatch):
    """Replaces the scenarios with the toys that it is given, and the files with those in the returned directory."""

    def given(*toys: Scenario, headlines=()):
        modules = {toy.name: SimpleNamespace(scenario=lambda loop, toy=toy: toy, HEADLINES=headlines) for toy in toys}
        monkeypatch.setattr(scenarios, "module", modules.get)
        monkeypatch.setattr(scenarios, "names", lambda: list(modules))
        return tmp_path

    for module, names in ((running, ("RESULTS", "PUBLISHED", "CHARTS")), (render, ("README",))):
        for name in names:
            monkeypatch.setattr(module, name, tmp_path / name)
    monkeypatch.setattr(render, "DOCS", tmp_path)
    (tmp_path / "README").write_text("<!-- figures -->\nold\n<!-- /figures -->\n")
    return given


def scenario(*cases: Case, name: str = "toy", **options) -> Scenario:
    return Scenario(name=name, title=f"A {name}", about="Nothing.", cases=lambda: nullcontext(cases), **options)


def measured(toy: Scenario, rounds: int = 3, run: Run | None = None, only: str = "", **options) -> Run:
    run = run or new_run(toy, "asyncio")
    Rounds(scenario=toy, run=run, **{"report": lambda line: None, **options}).measure(rounds, only)
    return run


def even(name: str, calls: list, **options) -> Case:
    """10,000 messages per second."""

    def run(count: int) -> Sample:
        calls.append((name, count))
        return Sample(count, count / 10_000, count / 10_000)

    return Case(name=name, run=run, **options)


def result(*walls: float, client: float = 1.0, server: float = 0.0, fixed: bool = False) -> CaseResult:
    return CaseResult(name="a", samples=[Sample(1000, wall, client * wall, server) for wall in walls], fixed=fixed)


# -- figures


@pytest.mark.parametrize(
    ("value", "text"),
    [(83_600, "84,000"), (996, "1,000"), (23.8, "24"), (9.96, "10"), (1, "1.0"), (0.956, "0.96"), (0.0312, "0.031"),
     (0, "0"), (-1.26, "-1.3")],
)  # fmt: skip
def test_a_number_has_two_digits(value, text):
    assert tables.number(value) == text


def test_a_figure_is_the_median_with_the_range():
    assert tables.figure([120, 900, 131]) == "130 (120–900)"
    assert tables.figure([101, 102, 103]) == "100"


def test_a_ratio_is_taken_within_rounds_and_marked_if_the_ranges_overlap():
    assert tables.ratio([20, 22, 24], [10, 10, 12]) == "2.0 (2.0–2.2)"
    assert tables.ratio([10, 10, 12], [20, 22, 24]) == "0.50 (0.45–0.50)"
    assert tables.ratio([11, 13, 15], [10, 12, 14]) == "≈1.1"  # ahead in each round, but by less than the spread
    assert tables.legend("≈1.1") == "≈ means that the ranges of the two cases overlap."


def test_a_client_that_mostly_waits_for_its_server_is_server_bound():
    assert tables.rate(result(1, 1, 1, client=0.4, server=0.7)) == "1,000†"
    assert not result(1, client=0.6, server=1.2).server_bound
    assert not result(1, client=0.4).server_bound
    assert not result(1, client=0.1, server=0.1, fixed=True).server_bound


def test_only_the_terminal_has_goals():
    goals = [Goal(measure="speed", reference="hand", at_least=1.1), Goal(measure="cpu", reference="hand", at_most=1)]
    assert tables.verdicts(measured(scenario(even("hand", []), even("ours", [], goals=goals)))).splitlines() == [
        "ours: speed ≈1.0 times that of 'hand'; at least 1.1: MISSED",
        "ours: cpu ≈1.0 times that of 'hand'; at most 1: met",
    ]


# -- rounds


def test_rounds_alternate():
    calls = []
    measured(scenario(*(even(name, calls, fixed=True) for name in "abc")))
    assert "".join(name for name, _ in calls) == "abccbaabc"


def test_the_first_window_warms_up_and_a_short_one_is_repeated_with_more():
    calls = []
    run = measured(scenario(even("long", calls, count=22_000), even("short", calls)), 1)
    assert calls == [("long", 22_000), ("long", 22_000), ("short", 1000), ("short", 25_000)]
    assert [case.samples[0].wall for case in run.cases] == [2.2, 2.5]


def test_a_backlog_keeps_its_size_and_is_repeated():
    calls = []
    (case,) = measured(scenario(even("a", calls, count=7500, passes=True))).cases
    assert set(calls) == {("a", 7500)}
    assert case.samples == [Sample(22_500, 2.25, 2.25)] * 3


def test_an_interrupted_run_resumes_unless_the_code_has_changed(tmp_path):
    path, calls = tmp_path / "results.json", []
    toy = scenario(even("a", calls, fixed=True), even("b", calls, fixed=True), facts={"Kafka": "4.1"})

    def save_and_stop(run: Run) -> None:
        store(run, path)
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        measured(toy, save=save_and_stop)
    toy.facts.clear()
    run = measured(toy, run=resumed(new_run(toy, "asyncio"), load(path)["toy"]))
    assert "".join(name for name, _ in calls) == "abbaab"
    assert (run.objections(), run.facts) == ([], {"Kafka": "4.1"})
    assert resumed(new_run(toy, "uvloop"), run).cases == []
    assert resumed(msgspec.structs.replace(new_run(toy, "asyncio"), code="other"), run).cases == []


def test_samples_of_another_server_are_dropped():
    toy = scenario(even("a", [], fixed=True), facts={"MariaDB": "10.11"})
    run, calls = measured(toy), []
    run = measured(scenario(even("a", calls, fixed=True), facts={"MySQL": "9.4"}), run=run)
    assert (len(calls), len(run.case("a").samples), run.facts) == (3, 3, {"MySQL": "9.4"})


def test_a_failed_case_catches_up_in_turn_with_the_others_of_its_work():
    calls, walls = [], iter([1.0])
    flaky = Case(name="x: flaky", run=lambda n: calls.append(("x: flaky", n)) or Sample(n, next(walls), 1), fixed=True)
    toy = scenario(flaky, even("x: good", calls, fixed=True), even("y: good", calls, fixed=True))
    run = measured(toy)
    assert [len(case.samples) for case in run.cases] == [1, 3, 3]
    assert run.objections() == ["'x: flaky' failed: StopIteration"]
    calls.clear()
    walls = itertools.repeat(1.0)
    assert measured(toy, run=run).objections() == []
    assert [name for name, _ in calls] == ["x: good", "x: flaky", "x: flaky", "x: good"]


def test_only_some_cases_run_with_those_they_are_compared_to():
    def case(name: str, *references: str) -> Case:
        return even(name, [], goals=[Goal(measure="speed", reference=reference) for reference in references])

    toy = scenario(case("hand"), case("one", "hand"), case("two", "one"), case("three", "hand"))
    assert [one.name for one in measured(toy, only="two").cases] == ["hand", "one", "two"]
    with pytest.raises(ValueError, match="no case has 'four' in its name: hand; one"):
        measured(toy, only="four")


def controlled(**controls) -> Scenario:
    def case(name: str, values) -> Case:
        return Case(name=name, run=lambda n: Sample(n, 1, 1, extra={"senders": next(values)}), fixed=True)

    endless = {name: itertools.chain(values, itertools.repeat(values[-1])) for name, values in controls.items()}
    return scenario(*itertools.starmap(case, endless.items()), control="senders")


def test_outliers_are_repeated_until_the_cases_agree_in_the_control():
    run = measured(controlled(a=[100], b=[105], slow=[150, 180, 160, 110], fast=[60, 100, 70, 98]))
    assert run.case("slow").extra("senders") == [150, 110, 110]
    assert run.case("fast").extra("senders") == [98, 100, 70]
    assert run.objections() == []


def test_cases_that_never_agree_are_refused():
    run = measured(controlled(a=[100], b=[100], slow=[125]))
    assert run.objections() == ["its cases differ by 25% in 'senders', and 20% is allowed"]


# -- other work on the machine


def disturbed(machine, *seconds: float) -> Scenario:
    spent, walls = iter(seconds), itertools.count(1)
    return scenario(Case(name="a", run=lambda n: machine.spend(next(spent)) or Sample(n, next(walls), 1), fixed=True))


def test_a_case_is_repeated_if_others_have_used_the_machine(machine):
    said = []
    run = measured(disturbed(machine, 0.5, 0.09), 1, report=said.append)
    assert [sample.wall for sample in run.cases[0].samples] == [2]
    assert "other processes used 50% of a core, and 10% is allowed; most of it: make (pid 7)" in said[0]


@pytest.mark.parametrize(("bad_rounds", "objections"), [(2, []), (5, ["it has 0 of 3 rounds"])])
def test_a_disturbed_sample_is_put_off_and_costs_no_other(machine, bad_rounds, objections):
    calls, (unlucky,) = [], disturbed(machine, *[0.2] * quiet.ATTEMPTS * bad_rounds, 0, 0, 0).cases().enter_result
    toy = scenario(unlucky, even("b", calls, fixed=True))
    run = measured(toy)
    assert run.objections() == objections
    assert measured(toy, run=run).objections() == []
    assert len(calls) == 3


@pytest.mark.parametrize(
    ("who", "steal", "samples"), [("make (pid 7)", 0.25, 0), (quiet.HYPERVISOR, 0.1, 0), (quiet.HYPERVISOR, 0.25, 3)]
)
def test_steal_excuses_only_the_hypervisor_and_the_page_says_so(machine, project, who, steal, samples):
    toy = scenario(Case(name="a", run=lambda n: machine.spend(0.3, who) or Sample(n, 1, 1), fixed=True))
    page = project(toy) / "project/benchmarks.md"
    assert bool(run_all(["toy"], Options(steal=steal, publish=True))) == (not samples)
    assert page.exists() == bool(samples)
    if samples:
        assert "In 3 of the 3 samples, the hypervisor and other processes took more than 10 %" in page.read_text()


def test_the_page_counts_the_samples_whose_disturbance_is_not_known(machine, project):
    page = project(disturbed(machine, 0, -5, 0)) / "project/benchmarks.md"
    assert not run_all(["toy"], Options(publish=True))
    assert "For 1 of the 3 samples, the load of other processes is not known." in page.read_text()


def test_a_busy_machine_ends_the_run_but_not_a_quick_one(machine, project):
    calls, machine.load = [], 1.0
    project(scenario(even("a", calls, quick=30), even("b", calls)), scenario(even("c", calls), name="next"))
    (failure,) = run_all(["toy", "next"], Options())
    assert failure.startswith("toy, next: the machine was not quiet within 300 s") and not calls
    assert run_all(["toy"], Options(quick=True)) == []
    assert calls == [("a", 30), ("b", 300)]


def test_our_children_and_detached_servers_are_not_others(tmp_path):
    """The shell ends, so its sleeping child is no longer our descendant."""
    home = tmp_path / "streamfw-tests-0" / f"bench-{os.getpid()}" / "data"
    home.mkdir(parents=True)
    detach = ["sh", "-c", "sleep 60 >/dev/null & echo $!"]
    server, other = (int(subprocess.check_output(detach, cwd=where)) for where in (home, tmp_path))
    try:
        with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
            others = " ".join(READ().used)
    finally:
        for pid in (server, other):
            os.kill(pid, 9)
    assert [f"(pid {pid})" in others for pid in (other, server, child.pid, os.getpid())] == [True, False, False, False]


def test_cpu_of_children_counts_also_when_they_have_ended() -> None:
    burn = "import time\nwhile time.process_time() < {}: pass"
    before = tree_cpu(os.getpid())
    subprocess.run([sys.executable, "-c", burn.format(0.3)], check=True)
    with subprocess.Popen([sys.executable, "-c", burn.format(0.3) + "\nprint(flush=True); input()"],
                          stdin=subprocess.PIPE, stdout=subprocess.PIPE) as alive:  # fmt: skip
        assert alive.stdout is not None
        alive.stdout.readline()
        used = tree_cpu(os.getpid()) - before
        alive.communicate(b"\n")
    assert used > 0.55


def test_a_window_measures_this_process() -> None:
    with Window() as window:
        end = time.process_time() + 0.05
        while time.process_time() < end:
            pass
    sample = window.sample(10, claims=3.0)
    assert sample.count == 10 and sample.extra == {"claims": 3.0} and sample.server == 0.0
    assert 0.05 <= sample.client <= sample.wall * 1.05


# -- publishing


@pytest.mark.parametrize("option", [{"quick": True}, {"only": "a"}, {"rounds": 2}])
def test_a_part_of_a_run_is_never_published(option, project):
    directory = project(toy := scenario(even("a", [])))
    with pytest.raises(ValueError, match="--publish needs whole scenarios and 3 rounds"):
        Options(publish=True, **option)
    assert run_all(["toy"], Options(**option)) == []
    assert (directory / "RESULTS").exists() == ("rounds" in option)
    part = measured(toy, 2) if "rounds" in option else measured(toy, run=new_run(toy, "asyncio", trial=True))
    with pytest.raises(ValueError, match="the run of 'toy' cannot be published"):
        running.publish(part)
    assert not (directory / "PUBLISHED").exists()


def test_a_run_goes_on_after_failures_and_publishes_the_scenarios_that_worked(project, capsys):
    calls = []
    broken = scenario(Case(name="bad", run=lambda n: 1 / 0), even("good", calls, fixed=True), name="broken", minutes=4)
    absent = Scenario(name="absent", title="", about="", cases=lambda: {}["server"])
    peer = Case(name="job: Peer", run=lambda n: Sample(1000, 5.0, 5.0), fixed=True)
    good = scenario(even("ours", calls), even("hand", calls), peer, name="kafka", minutes=2)
    directory = project(broken, absent, good, headlines=[Headline("Work", "ours", "hand", peer.name)])
    failures = run_all(["broken", "absent", "kafka"], Options(publish=True))
    assert failures == ["broken: 'bad' failed: ZeroDivisionError", "absent: KeyError, see above"]
    said = capsys.readouterr().err
    assert said.startswith("expect about 7 minutes") and said.endswith(f"- {failures[0]}\n- {failures[1]}\n")
    assert calls.count(("good", 1000)) == 3
    assert list(load(directory / "PUBLISHED")) == ["kafka"]
    page = (directory / "project/benchmarks.md").read_text()
    assert "## A kafka" in page and "3 rounds" in page and not re.search("broken|absent|fail", page)
    assert "| ≈1.0 | Peer | 50 |" in " ".join(page.split())
    assert "Peer" not in (directory / "README").read_text()  # it shows only the fastest peers


def test_a_finished_run_is_published_later_without_measuring(project):
    calls = []
    directory = project(scenario(even("a", calls)))
    assert run_all(["toy"], Options()) == [] and not (directory / "PUBLISHED").exists()
    calls.clear()
    assert run_all(["toy"], Options(publish=True)) == [] and not calls
    assert list(load(directory / "PUBLISHED")) == ["toy"]


def test_a_chart_is_svg_whatever_its_names_and_values():
    chart = ElementTree.fromstring(charts.bars("A & B", {"job": {"a < b": [40, 50, 60], "most": [100], "none": [0]}}))
    assert [bar.get("width") for bar in chart.findall("{*}rect")] == ["225.0", "450.0", "0.0"]


def test_the_pages_are_what_the_document_says():
    runs = load(PUBLISHED)
    assert set(runs) <= set(scenarios.names())
    files = render.files(runs)
    assert not re.search(r"\b(goals?|met|missed|failed)\b", files[render.DOCS / "project/benchmarks.md"], re.IGNORECASE)
    assert set(render.CHARTS.glob("*")) <= files.keys()
    for path, text in files.items():
        assert path.read_text() == text, f"{path.name}: render it again with `python -m benchmarks render`"


@pytest.mark.parametrize("name", scenarios.names())
def test_a_page_shows_each_published_case(name):
    def tripled(sample: Sample) -> Sample:
        extra = {key: value if key == run.control else 3 * value for key, value in sample.extra.items()}
        return Sample(sample.count, 3 * sample.wall, 3 * sample.client, 3 * sample.server, extra, sample.disturbed)

    run = load(PUBLISHED)[name]
    shown = render.files({name: run})
    hidden = []
    for case in run.cases:
        if "/s to 0: " in case.name:  # traffic without a reader, whose CPU is subtracted from that of other cases
            continue
        samples = case.samples
        case.samples = list(map(tripled, samples))
        if render.files({name: run}) == shown:
            hidden.append(case.name)
        case.samples = samples
    assert not hidden


def test_a_full_run_takes_at_most_100_minutes():
    assert sum(scenarios.module(name).scenario("asyncio").minutes for name in scenarios.names()) <= 100
