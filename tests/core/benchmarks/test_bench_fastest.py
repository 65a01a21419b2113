"""The comparison with the fastest peers, without their packages."""

import io
import sys
from collections import defaultdict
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


@pytest.fixture
def measured_cases(monkeypatch):
    monkeypatch.setattr(fastest, "install", lambda: defaultdict(str))
    with fastest.scenario("uvloop").cases() as found:
        return found


@pytest.fixture
def files_with(measured_cases):
    """Renders three rounds in which streamfw takes 1 s of CPU and each peer 9 s, except for the cases in `cpu`."""

    def rendered(cpu):
        run = replace(new_run(fastest.scenario("uvloop"), "uvloop"), commit="1234567890ab")
        for case in measured_cases:
            rounds = cpu.get(case.name, [1 if ": streamfw" in case.name else 9] * 3)
            samples = [Sample(1000, seconds, 0.1, seconds - 0.1, {grid.IDLE_CPU: seconds}) for seconds in rounds]
            run.cases.append(CaseResult(name=case.name, samples=samples))
        files = render.files(load(PUBLISHED) | {"fastest": run})
        return {path.name: " ".join(text.split()) for path, text in files.items()}

    return rendered


def test_the_readme_has_one_row_per_work_with_the_best_sides_even_if_they_lead(files_with):
    cpu = {"Redis, real: redis-py loop": [0.5] * 3, "Redis, real: streaq": [0.8] * 3, "Redis, empty: taskiq": [0.2] * 3}
    cpu |= {"RabbitMQ, real: Celery": [2] * 3, "RabbitMQ, real: aiormq loop": [3] * 3}
    readme = files_with(cpu)["README.md"]
    assert "| Redis | 1,000 | Celery 9.0 | streaq 0.80 | redis-py 0.50 |" in readme
    assert "| RabbitMQ | 1,000 | Celery 2.0 | Celery 2.0 | aiormq 3.0 |" in readme
    assert readme.partition("<!-- figures -->")[2].partition("<!--")[0].count("| |") == 1 + 6  # the rule and the rows


def test_the_readme_marks_a_tie_and_names_the_settings(files_with):
    readme = files_with({"Postgres, real: asyncpg loop": [0.8, 0.9, 1.1]})["README.md"]
    assert "| Postgres | 1,000 | procrastinate 9.0 | pgmq 9.0 | asyncpg ≈0.90 |" in readme
    assert "`workers=100` and `prefetch=1000`, on uvloop" in readme


def test_the_page_on_sizing_has_the_effect_of_each_setting(files_with):
    rounds = {"one worker": [10] * 3, "Struct": [0.5] * 3, "asyncio": [0.8, 0.8, 1.1]}
    page = files_with({f"Kafka, real: streamfw, {name}": seconds for name, seconds in rounds.items()})["planning.md"]
    assert "| `workers=100` instead of 1 | 100 to 1,000 | 90 % less |" in page
    assert "| a Struct instead of a pydantic model | 1,000 to 2,000 | 50 % less |" in page
    assert "| uvloop instead of asyncio | 1,200 to 1,000 | ≈25 % more |" in page
    assert "[Benchmarks](../project/benchmarks.md) names the machine." in page


def test_a_goal_compares_a_peer_with_our_real_handler_at_the_same_work(measured_cases):
    references = {case.name: goal.reference for case in measured_cases for goal in case.goals}
    assert references["RabbitMQ, real: pika loop"] == "RabbitMQ, real: streamfw"
    for name, reference in references.items():
        assert reference == f"{name.partition(', real: ')[0]}, real: streamfw"


def test_the_peers_cache_strings_as_streamfw_does():
    work = Work(plan_of(1, is_real=True))
    ((payload,),) = work.chunks()
    first, second = (work.decode(msgspec.json.encode(payload)) for _ in range(2))
    assert first == second
    assert first.lines[0].sku is not second.lines[0].sku
    assert "cache_strings" not in work.model.model_config  # or streamfw's own choice would not be measured


def test_the_page_opens_with_the_fastest_peers_and_names_their_commit(files_with):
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


@pytest.mark.long
def test_our_side_is_measured_after_a_tenth_and_must_settle(tmp_path, monkeypatch):
    monkeypatch.setattr(processes, "PYTHON", sys.executable)
    monkeypatch.setattr(measuring, "PATIENCE", 0)
    sample = measuring.drain(SqliteFile(tmp_path / "a.db", True), grid.REDIS.ours, plan_of(50, is_real=True))
    assert sample.count == 45 and sample.client > 0
    with pytest.raises(processes.Incomplete, match="not settled"):
        measuring.drain(SqliteFile(tmp_path / "b.db", False), grid.REDIS.ours, plan_of(50))


@pytest.mark.sampled
@pytest.mark.parametrize("side", grid.VARIANTS, ids=lambda side: side.module)
def test_each_variant_of_our_side_handles_its_backlog(side, tmp_path, monkeypatch):
    monkeypatch.setattr(processes, "PYTHON", sys.executable)
    assert measuring.drain(SqliteFile(tmp_path / "a.db", True), side, plan_of(20, is_real=True)).count == 18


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
