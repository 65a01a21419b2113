"""The scenario `transports`: its check of ids, and its page."""

import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from benchmarks.harness import CaseResult, Run, Sample
from benchmarks.harness.document import new_run
from benchmarks.harness.proc import compilers_cpu
from benchmarks.scenarios import log_readers
from benchmarks.scenarios.transports import pages, scenario, section
from benchmarks.scenarios.transports.grid import BROKERS, CONTROL, DECODING, FROM_A_TABLE, READERS, WrongIds, check_ids

pytestmark = pytest.mark.slow


def test_ids_may_come_in_any_order():
    check_ids(range(3), processed=[2, 0, 1], worked=[1, 2, 0])


@pytest.mark.parametrize(
    ("worked", "fault"),
    [
        ([0, 2], r"worked: 1 missing, such as \[1\]$"),
        ([0, 1, 2, 2], r"worked: 1 doubled, such as \[2\]$"),
        ([0, 1, 2, 7], r"worked: 1 never sent, such as \[7\]$"),
        ([0, 0, 2], "1 missing.*1 doubled"),  # the counts are equal
    ],
)
def test_wrong_ids_are_named(worked, fault):
    with pytest.raises(WrongIds, match=fault):
        check_ids(range(3), processed=[0, 1, 2], worked=worked)


def run_of(milliseconds: dict[str, list[float]]) -> Run:
    run, extra = new_run(scenario("asyncio"), "asyncio"), {CONTROL: 400, "median ms": 4, "p99 ms": 12}
    for transport in (*BROKERS, *FROM_A_TABLE):
        samples = [Sample(1000, 4.0, cost, extra=extra) for cost in milliseconds.get(transport.name, [5, 6, 7])]
        run.cases.append(CaseResult(name=transport.name, samples=samples, fixed=True))
    return run


def page_of(runs: dict[str, Run]) -> str:
    return " ".join(pages(runs)["brokers/choosing-a-transport.md"].split())


def test_the_page_says_what_was_measured():
    run = run_of({"queue table": [2.5, 3, 3.5], "Redis": [1.04, 1.26, 2], "Kafka with zstd": [10, 12, 14]})
    page = page_of({"transports": run})
    assert "the queue table needs 0.50 times the CPU of an outbox with Kafka. In the table" in page
    assert "[Benchmarks](../project/benchmarks.md) names the machine." in page
    assert "the last writes | 1.3 (1.0–2.0) | 4.0 | 12 |" in page
    assert page.count("![") == page.count("| broker |") == 1 and page.count(".md) |") == 8
    assert "Kafka needs 2.0 times as much CPU" in " ".join(section(run).split())
    assert "≈1.0 times the CPU of an outbox with Kafka. ≈ means that the ranges of the two cases overlap." in page_of(
        {"transports": run_of({})}
    )


@pytest.mark.parametrize(("relay", "verdict"), [(250, "is cheaper from 4 groups on"), (700, "is not cheaper with up")])
def test_the_page_says_where_a_broker_is_cheaper(relay, verdict):
    run = new_run(log_readers.scenario("asyncio"), "asyncio")
    for one in READERS:
        decoding = 100 * (1 if one.captured else one.groups * one.shards)
        sample = Sample(10**6, 2.0, decoding + relay * one.captured, extra={DECODING: decoding, "inserting us": 90})
        run.cases.append(CaseResult(name=one.name, samples=[sample] * 3, fixed=True))
    page = page_of({"log_readers": run})
    assert "For Postgres, a broker is cheaper from 2 groups on." in page and f"receivers too, it {verdict}" in page
    assert "| 4 shards | 400 | 400 |" in page


def test_without_a_run_the_page_has_all_brokers_and_no_figure():
    assert list(pages({})) == ["brokers/choosing-a-transport.md"]
    assert page_of({}).count(".md) |") == 8 and not any(map(str.isdigit, page_of({})))


def test_only_the_threads_of_javas_compilers_count_as_such():
    def compile_():
        Path("/proc/thread-self/comm").write_text("C2 CompilerThread0")
        while time.thread_time() < 0.05:
            pass
        return threading.get_native_id()

    assert compilers_cpu(os.getpid()) == {}
    with ThreadPoolExecutor(1) as pool:
        thread = pool.submit(compile_).result()
        ((found, seconds),) = compilers_cpu(os.getpid()).items()
    assert found == str(thread)
    assert seconds > 0.02


@pytest.mark.long
@pytest.mark.postgres
@pytest.mark.timeout(300)
def test_a_transport_runs_on_real_servers():
    with scenario("asyncio").cases() as cases:
        (case,) = (one for one in cases if one.name == "write-ahead log")
        sample = case.run(100)
    assert sample.count == 100
    assert min(sample.extra[name] for name in ("receivers us", "Postgres us", CONTROL, "median ms")) > 0
