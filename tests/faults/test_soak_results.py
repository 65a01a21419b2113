"""The soak records each suite's latest run, and the reliability page shows it."""

import json
import runpy
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import pytest

from tests.faults import soak
from tests.faults.soak_results import Results, Run, short
from tests.services import redis

COUNTS = {"published": 5, "lost": 0, "duplicates": 0}


def test_a_failed_run_replaces_a_passed_one_and_the_later_suites_run(tmp_path, monkeypatch):
    failing, said = set(), set()

    def on_redis(server, directory, seed):
        with server.client() as client:
            said.add(client.info()["redis_version"])
        if seed in failing:
            pytest.fail(f"lost 3, see {directory}/ledger\nand more")
        return COUNTS

    def page(*words):
        code = soak.main(["--only", "redis", "sqlite", *words])
        return code, render(json.loads(soak.RESULTS.read_text()))

    render = runpy.run_path(str(soak.ROOT / "scripts" / "render_docs.py"))["reliability"]
    suites = (
        soak.Suite("redis", "", 2, on_redis, redis.own),
        soak.Suite("sqlite", "", 1, lambda *_: COUNTS, nullcontext),
    )
    monkeypatch.setattr(soak, "SUITES", suites)
    monkeypatch.setattr(soak, "RESULTS", tmp_path / "results.json")
    monkeypatch.setattr(soak, "_commit", lambda: "abc")
    monkeypatch.setattr(soak.tempfile, "mkdtemp", lambda prefix: tmp_path)

    code, text = page()
    [version] = said
    assert code == 0
    assert f"Their servers: Redis {version}.\nAll passed at once.\n" in text

    failing.add(2001)
    code, text = page("--seed", "2")
    assert code == 1
    assert "- `redis`: **failed** in round 2: `Failed: lost 3, see PATH`.\n" in text
    assert "| Redis (**failed**) | none | 5 |" in text
    assert Results(soak.RESULTS).latest("sqlite")["seed"] == 2

    failing.clear()
    assert "see PATH`. Repeated, it passed 2 rounds." in page("--seed", "2")[1]
    assert "**failed**" not in page("--seed", "2", "--restart")[1]


def test_a_round_goes_on_at_another_commit_only_if_asked_and_the_page_says_so(tmp_path, monkeypatch):
    found = []

    def resuming(server, directory, seed):
        found.append((directory / "passed").exists())
        (directory / "passed").touch()
        return COUNTS | {"run_again": int(found[-1])}

    def page(commit, *words):
        monkeypatch.setattr(soak, "_commit", lambda: commit)
        assert soak.main(words) == 0
        return render(json.loads(soak.RESULTS.read_text()))

    render = runpy.run_path(str(soak.ROOT / "scripts" / "render_docs.py"))["reliability"]
    monkeypatch.setattr(soak, "SUITES", (soak.Suite("combinations", "", 1, resuming, nullcontext, resumes=True),))
    monkeypatch.setattr(soak, "RESULTS", tmp_path / "results.json")
    monkeypatch.setattr(soak.tempfile, "gettempdir", lambda: tmp_path)

    assert "All passed at once." in page("a")
    assert "in parts on 2 commits; cases that failed and were run again: 1." in page("b", "--mended")
    assert "All passed at once." in page("c")
    assert found == [False, True, False]


def test_soaks_that_write_at_once_keep_each_others_records(tmp_path):
    path, names = tmp_path / "results.json", [f"suite-{number}" for number in range(40)]
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(lambda name: Results(path).store(name, Run("", "abc", 1, 1)), names))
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
