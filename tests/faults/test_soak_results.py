"""The soak records each suite's latest run, and the reliability page shows it."""

import ast
import json
import sys
import typing
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path

import pytest

from tests.faults import (
    jobs_repeats,
    mysql,
    nats_faults,
    own_faults,
    rabbit_faults,
    rebalance_oracle,
    redis_faults,
    shared,
    soak,
    soak_page,
)
from tests.faults.soak_causes import CAUSES
from tests.faults.soak_origin import Origin, source_digest
from tests.faults.soak_results import Results, Run, short
from tests.faults.soak_suites import SUITES, Suite
from tests.generated.combinations import excuses
from tests.services import redis

COUNTS = {"published": 5, "lost": 0, "duplicates": 0}


class Soak:
    """The suites `redis` with four rounds and `sqlite` with one. They only note their seeds."""

    def __init__(self, directory, monkeypatch):
        self.ran = []
        self.failing = {}
        self.counts = COUNTS
        self._patch = monkeypatch.setattr
        self._patch(soak, "SUITES", (self.suite("sqlite", rounds=1), self.suite("redis", rounds=4)))
        self._patch(soak, "RESULTS", directory / "results.json")
        self._patch(soak.tempfile, "mkdtemp", lambda prefix: directory)

    def suite(self, name, **options):
        def run(server, directory, seed):
            self.ran.append((name, seed))
            if error := self.failing.pop((name, seed), None):
                raise error
            return self.counts

        return Suite(name, "", run, nullcontext, seconds=60, **options)

    def page(self, *words, commit="abc", source="one", machine="small", code=0):
        self.ran.clear()
        self._patch(soak, "here", lambda: Origin(commit, source, machine))
        assert soak.main(words) == code
        return soak_page.reliability(json.loads(soak.RESULTS.read_text()))


@pytest.fixture
def fake(tmp_path, monkeypatch):
    return Soak(tmp_path, monkeypatch)


@pytest.mark.redis
def test_a_run_records_its_commit_machine_seconds_and_servers(fake, monkeypatch):
    def on_redis(server, directory, seed):
        with server.client() as client:
            fake.ran.append(client.info()["redis_version"])
        return COUNTS

    monkeypatch.setattr(soak, "SUITES", (Suite("sqlite", "", on_redis, redis.own, rounds=1, seconds=1),))
    text = fake.page()
    assert "tested the source of `abc`." in text
    assert "Machine: small." in text
    assert f"Servers: Redis {fake.ran[0]}." in text
    assert len(Results(soak.RESULTS).latest("sqlite")["seconds"]) == 1


def test_an_interrupted_run_is_partial_and_is_resumed(fake):
    error = OSError("the server has gone")
    error.__context__ = BaseExceptionGroup("", [KeyboardInterrupt()])
    fake.failing = {("redis", 1001): error}
    text = fake.page(code=130)
    assert "**This is a partial run:** 2 of 5 rounds have passed." in text
    assert "No round has failed in the last run of its suite." in text

    text = fake.page(commit="docs", machine="big")
    assert fake.ran == [("redis", 1001), ("redis", 1002), ("redis", 1003)]
    assert "tested the source of `abc` and `docs`." in text
    assert "Machine: small; big." in text
    assert "| Redis | none | 20 |" in text
    assert "partial" not in text


@pytest.mark.parametrize(
    ("words", "source", "seed"), [([], "two", 1000), (["--restart"], "one", 1000), (["--seed", "2"], "one", 2000)]
)
def test_a_new_run_keeps_nothing_of_the_one_before(fake, words, source, seed):
    fake.failing = {("redis", 1001): AssertionError("lost 3")}
    fake.page(code=1)

    fake.failing = {("sqlite", seed): KeyboardInterrupt()}
    text = fake.page(*words, commit="def", source=source, code=130)
    assert "tested the source of `def`." in text
    assert "0 of 5 rounds have passed." in text
    assert "| Redis | no round has passed |" in text


def test_only_the_results_have_the_commits_of_repeated_suites(fake):
    assert "were repeated" not in fake.page()
    text = fake.page("--only", "redis", commit="def+changes", source="two")
    assert "tested the source of `abc`." in text
    assert "were repeated" in text
    assert "`def`" not in text
    assert "def+changes" in soak.RESULTS.read_text()
    assert "| SQLite | none | 5 |" in text


def test_changes_in_reported_gaps_are_counted_apart(fake):
    fake.counts = COUNTS | {"gaps": 2, "changes_in_gaps": 9}
    assert "reported 2 gaps, in which 9 changes" in fake.page("--only", "sqlite")


def test_a_failure_ends_only_its_suite_and_a_second_try_does_not_hide_it(fake):
    fake.failing = {("sqlite", 1000): pytest.fail.Exception("lost 3, see /tmp/ledger\nand more")}
    failure = "- `sqlite`, round 1: `Failed: lost 3, see PATH`"
    text = fake.page(code=1)
    assert "| Redis | none | 20 |" in text
    assert failure in text
    assert "later try" not in text

    text = fake.page()
    assert "| SQLite (**failed**) | none | 5 |" in text
    assert f"{failure}. It passed at a later try" in text


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize(("at_once", "minutes"), [("1", 5), ("2", 4)])
def test_a_plan_adds_up_the_time_and_stores_nothing(fake, capsys, at_once, minutes):
    assert soak.main(["--plan", "--at-once", at_once]) == 0
    assert capsys.readouterr().out.endswith(f"minutes left: {minutes}\n")
    assert not soak.RESULTS.exists()


def test_suites_run_side_by_side_in_processes_unless_they_must_be_alone(fake, monkeypatch, capfd):
    monkeypatch.setattr(soak, "SUITES", (*soak.SUITES, fake.suite("rabbit-cuts", rounds=1, alone=True)))
    script = "import os, sys; os.write(1, ' '.join(sys.argv[1:]).encode() + b'\\n'); sys.exit('sqlite' in sys.argv)"
    monkeypatch.setattr(soak, "COMMAND", [sys.executable, "-c", script])
    monkeypatch.setattr(soak, "ThreadPoolExecutor", lambda _: ThreadPoolExecutor(1))  # so that the order shows
    monkeypatch.setattr(soak, "here", lambda: Origin("abc", "one", "small"))
    assert soak.main(["--at-once", "2"]) == 1
    said = capfd.readouterr()
    assert said.out.splitlines()[:2] == [f"--seed 1 --only {name}" for name in ("redis", "sqlite")]
    assert said.err == "failed: sqlite\n"
    assert fake.ran == [("rabbit-cuts", 1000)]


def test_every_duplicate_is_in_the_table_of_causes(fake):
    fake.counts = COUNTS | {"duplicates": 7, "duplicates_by_cause": {"kill": 1, "killed": 2, "comets": 3}}
    text = fake.page("--only", "sqlite")
    assert f"| {CAUSES[0].says} | 3 |" in text
    assert "| Another cause, in the suite's words: comets. | 3 |" in text
    assert "| Not examined, in `sqlite`. | 1 |" in text


def causes_of_the_combinations():
    """Return the texts that `excuses` returns, names `cause`, or gives to a moment."""
    found = []
    for node in ast.walk(ast.parse(Path(excuses.__file__).read_text())):
        match node:
            case ast.Return(value) | ast.Assign([ast.Name("cause")], value):
                found.append(value)
            case ast.Call(ast.Name("add" | "Moment"), [value, *_]):
                found.append(value)
    return {one.value for one in found if isinstance(one, ast.Constant) and isinstance(one.value, str)}


def test_the_page_lists_the_causes_that_the_oracles_accept():
    accepted = causes_of_the_combinations()
    accepted |= set(typing.get_args(rebalance_oracle.Cause)) - {"moved"}
    accepted |= rabbit_faults.KINDS.keys() - {"memory alarm"}
    accepted |= shared.WEIGHTS.keys() - {shared.LEFT, shared.PAUSED}
    accepted |= {getattr(own_faults, name) for name in ("KILLED", "SUSPENDED", "CUT", "ENDED", "RESTARTED", "CRASHED")}
    accepted |= {redis_faults.KILLED, redis_faults.STILL, nats_faults.NODE_KILLED, *mysql.WEIGHTS}
    accepted |= {jobs_repeats.KILLED, jobs_repeats.LEASE_ENDED, jobs_repeats.SENT_TWICE}
    for file, causes in {
        "rabbit_oracle.py": ("published again", "copied again"),
        "redis_faults.py": ("published again", "lease ended"),
        "own_faults.py": ("lease ended on a busy machine",),
        "soak_suites.py": ("lease or lock ended",),
    }.items():
        text = Path(__file__).with_name(file).read_text()
        accepted.update(cause for cause in causes if f'"{cause}"' in text)
    assert sorted(name for cause in CAUSES for name in cause.names) == sorted(accepted)


def test_every_suite_has_a_row():
    rows = [name for places in soak_page.GUARANTEES.values() for names in places.values() for name in names]
    assert sorted(rows) == sorted(suite.name for suite in SUITES)
    assert all(callable(suite.run) and callable(suite.server) for suite in SUITES)


def test_only_the_packages_make_a_run_stale(tmp_path):
    def digest_after(path, text):
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_text(text)
        return source_digest(tmp_path)

    first = digest_after("streamfw/__init__.py", '__version__ = "1"\n')
    assert digest_after("streamfw/__init__.py", '__version__ = "2"\n') == first
    for path in ("docs/a.md", "streamfw/__pycache__/a.pyc", "streamfw.egg-info/PKG-INFO"):
        assert digest_after(path, "text") == first
    assert len({first, digest_after("streamfw/a.py", "a = 1"), digest_after("streamfw_mysql/a/1.sql", "select")}) == 3


def test_soaks_that_write_at_once_keep_each_others_records(tmp_path):
    path, names = tmp_path / "results.json", [f"suite-{number}" for number in range(40)]
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(lambda name: Results(path).store(name, Run("", Origin("abc", "", ""), 1, 1)), names))
    assert json.loads(path.read_text())["suites"].keys() == set(names)


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (AssertionError("2 cases failed:\npython -m tests"), "2 cases failed"),
        (TimeoutError(), "TimeoutError"),
        (OSError("no amqp://me:secret@host/a, 1/2 of '/tmp/x'"), "OSError: no URL 1/2 of 'PATH'"),
        (ExceptionGroup("tasks", [ValueError("x" * 500)]), f"ValueError: {'x' * 147}…"),
    ],
)
def test_a_recorded_error_is_short_and_tells_nothing_of_the_machine(error, text):
    assert short(error) == text
