"""The soak records each suite's latest run, and the reliability page shows it."""

import ast
import json
import sys
import typing
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path

import pytest

from tests.combinations import excuses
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
    soak_suites,
)
from tests.faults.soak_causes import CAUSES
from tests.faults.soak_origin import Origin, source_digest
from tests.faults.soak_results import Results, Run, short
from tests.faults.soak_sizes import SIZES, Size
from tests.faults.soak_suites import CHECKS, SUITES, Suite
from tests.selection import is_in_portion, portion_of
from tests.services import redis

COUNTS = {"published": 5, "lost": 0, "duplicates": 0}


class Soak:
    """The suites `redis` with four rounds and `sqlite` with one, and the check `fuzz`. They only note their seeds."""

    def __init__(self, directory, monkeypatch):
        self.ran, self.failing, self.counts, self._patch = [], {}, COUNTS, monkeypatch.setattr
        self._patch(soak, "SUITES", (self._suite("sqlite"), self._suite("redis")))
        self._patch(soak, "CHECKS", (self._suite("fuzz", alone=True),))
        self._patch(soak, "SIZES", {"redis": Size(4, 6, 10), "sqlite": Size(1, 1, 5), "fuzz": Size(1, 1, 99)})
        self._patch(soak, "RESULTS", directory / "results.json")
        self._patch(soak, "is_in_history", lambda commit: commit != "gone")
        self._patch(soak.tempfile, "mkdtemp", lambda prefix: directory)

    def _suite(self, name, **options):
        def run(server, directory, seed):
            self.ran.append((name, seed))
            if error := self.failing.pop((name, seed), None):
                raise error
            return self.counts

        return Suite(name, "", run, nullcontext, **options)

    def page(self, *words, commit="abc", source="one", machine="small", code=0):
        self.ran.clear()
        self._patch(soak, "here", lambda: Origin(commit, source, machine))
        assert soak.main(words) == code
        return soak_page.reliability(json.loads(soak.RESULTS.read_text()))


@pytest.fixture
def fake(tmp_path, monkeypatch):
    return Soak(tmp_path, monkeypatch)


def test_a_run_records_its_commit_machine_seconds_and_servers(fake, monkeypatch):
    def on_redis(server, directory, seed):
        with server.client() as client:
            fake.ran.append(client.info()["redis_version"])
        return COUNTS

    monkeypatch.setattr(soak, "SUITES", (Suite("sqlite", "", on_redis, redis.own),))
    text = fake.page()
    assert "All figures come from commit `abc`." in text
    assert "All suites ran on one machine: small." in text
    assert f"Their servers: Redis {fake.ran[0]}." in text
    assert "| failovers to a standby (not run) |" in text
    assert "- `make fuzz`: passed on commit `abc`" in text
    assert "- `make lowest`: no run is recorded." in text
    assert "No round has failed." in text
    assert len(Results(soak.RESULTS).latest("sqlite")["seconds"]) == 1


def test_a_part_is_shown_as_such_and_a_later_run_continues_it(fake):
    text = fake.page("--part", "0.1")
    assert fake.ran == [("sqlite", 1000), ("redis", 1000)]
    assert "**This is a partial run:** 2 of 5 rounds have passed." in text
    assert "| Redis (partial) | none | 5 |" in text

    text = fake.page(commit="docs", machine="big")
    assert fake.ran == [("redis", 1001), ("redis", 1002), ("redis", 1003), ("fuzz", 1000)]
    assert "the commits `abc`, `docs`, whose packages have the same source." in text
    assert "| Redis | none | 20 |" in text
    assert "ran on more than one machine: small; big." in text
    assert "| `redis` | 4 of 4 | small; big |" in text

    fake.page("--large")
    assert fake.ran == [("redis", 1004), ("redis", 1005)]


def test_rows_of_another_source_name_their_commits(fake):
    fake.page(commit="gone")
    text = fake.page("--only", "redis", "--part", "0.1", commit="def+changes", source="two")
    assert "**The figures come from different versions of the code.**" in text
    assert "| SQLite | `gone` (not in the repository) | none | 5 |" in text
    assert "| Redis (partial) | `def` (with uncommitted changes) | none | 5 |" in text
    assert "only some suites were run again" in text
    assert "| 4 of 4 rounds on `gone` (not in the repository) |" in text


@pytest.mark.parametrize(
    ("part", "row"), [("1", "| Redis | `abc` | none | 20 |"), ("0.5", "| Redis (partial) | `abc` | none | 10 |")]
)
def test_a_short_repeat_after_a_fix_keeps_the_longer_run_beside_it(fake, part, row):
    assert "Before the last change" not in fake.page("--part", part)
    for fix in ("fix", "fix-2"):
        latest, _, earlier = fake.page("--part", "0.1", commit=fix, source=fix).partition("## Before the last change")
        assert f"All figures come from commit `{fix}`." in latest
        assert "**This is a partial run:** 2 of 5 rounds have passed." in latest
        assert "| Redis (partial) | none | 5 |" in latest
        assert row in earlier
    assert "Before the last change" not in fake.page(commit="fix-2", source="fix-2")


def test_changes_in_reported_gaps_are_counted_apart(fake):
    fake.counts = COUNTS | {"gaps": 2, "changes_in_gaps": 9}
    assert "reported 2 gaps, in which 9 changes" in fake.page("--only", "sqlite")


def test_no_later_run_hides_a_failure(fake):
    fake.failing = {("redis", 1001): pytest.fail.Exception("lost 3, see /tmp/ledger\nand more")}
    row = "| `redis` | `abc` | 2 | `Failed: lost 3, see PATH` |"
    text = fake.page(code=1)
    assert fake.ran[-2:] == [("redis", 1001), ("fuzz", 1000)]
    assert "| Redis (**failed**) | none | 5 |" in text
    for words in ([], ["--restart"], ["--seed", "2"]):
        text = fake.page(*words)
        assert "| Redis (**failed**) | none | 20 |" in text
        assert row in text
    text = fake.page(commit="fix", source="two")
    assert "| Redis | none | 20 |" in text
    assert row in text


def test_an_interruption_is_no_failure_but_stays_on_the_page(fake):
    error = OSError("the server has gone")
    error.__context__ = BaseExceptionGroup("", [KeyboardInterrupt()])
    fake.failing = {("redis", 1001): error}
    assert "No round has failed." in fake.page(code=130)
    fake.failing = {("fuzz", 1000): KeyboardInterrupt()}
    text = fake.page(code=130)
    assert "were interrupted, and add nothing to the figures: 1 of `redis`.\n" in text
    assert "- `make fuzz`: did not finish on commit `abc`" in text
    assert "interrupted" not in fake.page(source="two").partition("## Runs")[2]


def test_the_marked_tests_say_how_many_of_all_portions_have_passed(fake, monkeypatch):
    monkeypatch.setattr(soak, "CHECKS", (fake._suite("marked-tests", alone=True),))
    soak.SIZES["marked-tests"] = Size(3, 25, 99)
    fake.failing = {("marked-tests", 1002): KeyboardInterrupt()}
    assert "2 of their 25 portions have passed." in fake.page(code=130)
    text = fake.page()
    assert fake.ran == [("marked-tests", 1002)]
    assert "- The tests marked `soak`: passed on commit `abc`" in text
    assert "3 of their 25 portions have passed." in text


def test_a_check_names_its_machine_unless_all_suites_ran_there(fake):
    assert "Machine:" not in fake.page()
    assert " Machine: big.\n" in fake.page("--only", "fuzz", "--restart", machine="big")


def test_the_whole_soak_is_planned_for_about_five_hours(tmp_path, monkeypatch, capsys):
    assert "tests.faults.soak --at-once 3 " in (soak.ROOT / "Makefile").read_text()
    monkeypatch.setattr(soak, "RESULTS", tmp_path / "results.json")
    assert soak.main(["--plan", "--at-once", "3"]) == 0
    minutes = int(capsys.readouterr().out.rpartition("minutes left: ")[2])
    assert 4 < minutes / 60 < 5.5


@pytest.mark.parametrize(("seeds", "size"), [([1], "large"), ([7], "large"), ([1, 2, 3, 4, 5], "rounds")])
def test_the_rounds_of_the_marked_tests_run_each_test_once(monkeypatch, seeds, size):
    portions = []
    monkeypatch.setattr(soak_suites, "_make", lambda target, words: portions.append(portion_of(words.split()[-1])))
    [suite] = [suite for suite in CHECKS if suite.name == "marked-tests"]
    for seed in seeds:
        for number in range(getattr(SIZES[suite.name], size)):
            suite.run(None, None, seed * 1000 + number)
    for test_id in (f"tests/test_some.py::test_some[{number}]" for number in range(200)):
        assert sum(is_in_portion(test_id, *portion) for portion in portions) == 1


@pytest.mark.parametrize("text", ["0/3", "4/3", "3", "a/b"])
def test_a_wrong_portion_is_refused(text):
    with pytest.raises(pytest.UsageError, match="such as 3/20"):
        portion_of(text)


def test_suites_run_side_by_side_in_processes_and_the_checks_alone(fake, monkeypatch, capfd):
    script = "import os, sys; os.write(1, ' '.join(sys.argv[1:]).encode() + b'\\n'); sys.exit('sqlite' in sys.argv)"
    monkeypatch.setattr(soak, "COMMAND", [sys.executable, "-c", script])
    monkeypatch.setattr(soak, "ThreadPoolExecutor", lambda _: ThreadPoolExecutor(1))  # so that the order shows
    monkeypatch.setattr(soak, "here", lambda: Origin("abc", "one", "small"))
    assert soak.main(["--at-once", "2", "--large"]) == 1
    said = capfd.readouterr()
    assert said.out.splitlines()[:2] == [f"--seed 1 --part 1.0 --large --only {name}" for name in ("redis", "sqlite")]
    assert said.err == "failed: sqlite\n"
    assert fake.ran == [("fuzz", 1000)]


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


@pytest.mark.usefixtures("parses_source")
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


def test_every_suite_has_a_row_and_a_size():
    rows = [name for places in soak_page.GUARANTEES.values() for names in places.values() for name in names]
    assert sorted(rows) == sorted(suite.name for suite in SUITES)
    assert list(soak_page.CHECKS) == [check.name for check in CHECKS]
    assert SIZES.keys() == {*rows, *soak_page.CHECKS}
    assert 4.5 < sum(SIZES[name].rounds * SIZES[name].seconds for name in rows) / 3600 < 5.5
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
