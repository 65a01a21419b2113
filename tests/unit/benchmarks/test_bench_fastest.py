"""The comparison with the fastest peers, without their packages."""

import io
import sys
from contextlib import contextmanager

import msgspec
import pytest
from msgspec.structs import replace

from benchmarks.harness import CaseResult, Sample, Window, cases, proc, render
from benchmarks.harness.document import PUBLISHED, load, new_run
from benchmarks.scenarios import fastest
from benchmarks.scenarios.fastest import grid, measuring, processes
from benchmarks.scenarios.fastest.servers import Backlog, Server
from benchmarks.sides.work import Plan, Work

pytestmark = pytest.mark.slow


def plan_of(count, is_real=False):
    return Plan(count=count, is_real=is_real, loop="asyncio")


def files_with(cpu):
    """Render a run in which streamfw takes 1 s of CPU and each peer 9 s, except for the cases in `cpu`."""
    run = replace(new_run(fastest.scenario("uvloop"), "uvloop"), commit="1234567890ab")
    for comparison in grid.COMPARISONS:
        for handler in (*grid.HANDLERS, grid.IDLE):
            for side in comparison.sides:
                name = comparison.case(handler, side)
                seconds = cpu.get(name, 1 if side is comparison.ours else 9)
                sample = Sample(1000, 1, client=0.1, server=seconds - 0.1, extra={grid.IDLE_CPU: seconds})
                run.cases.append(CaseResult(name=name, samples=[sample] * 3))
    files = render.files(load(PUBLISHED) | {"fastest": run})
    return {path.name: " ".join(text.split()) for path, text in files.items()}


def test_the_readme_names_the_peer_with_the_least_cpu_even_if_it_leads():
    cpu = {"Redis, empty: redis-py loop": 0.4, "Redis, real: redis-py loop": 0.5}
    cpu |= {"Redis, empty: taskiq": 3, "Redis, real: streaq": 2}
    readme = files_with(cpu)["README.md"]
    assert "| Redis | redis-py loop | 0.40 | 0.50 |" in readme
    assert "| Redis frameworks | taskiq / streaq | 3.0 | 2.0 |" in readme
    assert readme.partition("<!-- figures -->")[2].partition("<!--")[0].count("| |") == 1 + 8  # the rule and the rows


def test_the_page_opens_with_the_fastest_peers_and_names_their_commit():
    opening, first, *_ = files_with({})["benchmarks.md"].split("## ")
    assert "| The fastest peers | `12345678` |" in opening
    assert "| all others |" in opening
    assert first.startswith("The fastest peers")


def test_the_real_message_has_2_kb():
    ((payload,),) = Work(plan_of(1, is_real=True)).chunks()
    assert 1900 < len(msgspec.json.encode(payload)) < 2100


@pytest.mark.parametrize(
    ("numbers", "last_report"),
    [
        ([2, 0, 1], "complete"),
        ([0, 1], "warm"),
        ([0, 1, 1], "3 calls for 2 of 3 messages"),
        ([0, 1, 2, 2], "4 calls for 3 of 3 messages"),
    ],
)
def test_a_side_is_complete_only_with_each_message_once(numbers, last_report, monkeypatch, capsys):
    monkeypatch.setattr(sys, "stdin", io.StringIO("\n"))
    work = Work(plan_of(3))
    for number in numbers:
        work.note(number)
    assert capsys.readouterr().out.splitlines()[-1] == last_report


class SqliteFile(Server):
    pid = 0

    def __init__(self, path, is_settled):
        self._url = f"sqlite:///{path}"
        self._is_settled = is_settled

    @contextmanager
    def backlog(self, side, plan):
        plan = replace(plan, url=self._url)
        processes.fill(side.filler, plan)
        yield Backlog(plan, lambda: self._is_settled)


def test_our_side_is_measured_after_a_tenth_and_must_settle(tmp_path, monkeypatch):
    monkeypatch.setattr(processes, "PYTHON", sys.executable)
    monkeypatch.setattr(measuring, "PATIENCE", 0)
    sample = measuring.drain(SqliteFile(tmp_path / "a.db", True), grid.REDIS.ours, plan_of(50, is_real=True))
    assert sample.count == 45 and sample.client > 0
    with pytest.raises(processes.Incomplete, match="not settled"):
        measuring.drain(SqliteFile(tmp_path / "b.db", False), grid.REDIS.ours, plan_of(50))


@pytest.mark.parametrize(("reports", "error"), [("", "ended before it was complete"), ("complete\n4 calls", "4 calls")])
def test_a_side_fails_if_it_ends_early_or_handles_more(reports, error, monkeypatch):
    monkeypatch.setattr(processes, "_command", lambda *_: ["printf", reports])
    with pytest.raises(processes.Incomplete, match=error), processes.consuming("any", plan_of(3)) as consumer:
        consumer.expect("complete")


def test_a_watching_process_is_not_measured():
    with Window(watching=True) as window:
        sum(range(10_000))
    assert window.sample(1).client == 0


def test_the_compilers_of_a_java_server_are_not_measured(tmp_path, monkeypatch):
    server = SqliteFile(tmp_path / "a.db", True)
    server.pid = 1
    server_cpu = iter([10, 17])
    compilers_cpu = iter([{"old": 3}, {"old": 4, "new": 2}])
    monkeypatch.setattr(processes, "PYTHON", sys.executable)
    monkeypatch.setattr(cases, "tree_cpu", lambda pid: next(server_cpu) if pid == server.pid else 0)
    for module in (measuring, proc):
        monkeypatch.setattr(module, "compilers_cpu", lambda _: next(compilers_cpu))
    assert measuring.drain(server, grid.KAFKA.ours, plan_of(50)).server == 4
