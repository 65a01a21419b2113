"""Every case has a make target that runs it, and a server refuses a test without its marker."""

import os
import re
import shlex
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest
import yaml

from streamfw.testing.conformance import PromiseConformance
from tests import quick
from tests.selection import BROKERS, COMMANDS

ROOT = Path(__file__).parents[3]
ENVIRON = {
    name: value for name, value in os.environ.items() if not name.startswith(("MAKE", "PYTEST", "BROKER", "ARGS"))
}

SAMPLES = """
import pytest
from pytest import mark

def test_plain(): ...
@mark.postgres
def test_embedded(): ...
@mark.slow
def test_slow(): ...
@mark.long
def test_long(): ...
@mark.parametrize("url", ["kafka", "kafka-postgres", "kafka-redis"])
def test_named(url): ...
@mark.cases("repetition", form=[2])
@mark.parametrize("form", [1, 2])
def test_repeated(form): ...
@mark.repetition
@mark.parametrize("form", [1, 2])
def test_only_repeated(form): ...
@mark.sampled
@mark.parametrize("url", ["redis-1", "redis-2", "nats-1"])
def test_some(url): ...
"""
LISTING = """
import sys
import pytest

class Listing:
    def pytest_collection_finish(self, session):
        from tests.selection import command_of
        for item in session.items:
            print(command_of(item), item.nodeid)

sys.exit(pytest.main([*sys.argv[1:], "-q"], plugins=[Listing()]))
"""
USERS = """
import pytest

def test_first(database): ...
@pytest.mark.postgres
def test_marked(database): ...
def test_later(database): ...
def test_dynamic(request): request.getfixturevalue("database")
@pytest.mark.parametrize("number", range(6))
def test_others(request, number):
    request.getfixturevalue(["kafka", "rabbit", "mysql", "own_redis", "own_nats", "database15"][number])
"""


def run(*command):
    return subprocess.run(command, cwd=ROOT, env=ENVIRON, capture_output=True, text=True)


def run_file(folder, text, *arguments):
    (folder / "test_sample.py").write_text(text)
    options = ["-c", "pyproject.toml", "--rootdir", folder, "-p", "tests.conftest", "-rA"]
    return run(sys.executable, "-m", "pytest", *options, folder, *arguments).stdout


def passed(output):
    return set(re.findall(r"^PASSED .*::test_(\S+)", output, re.M))


def collected(*arguments):
    done = run(sys.executable, *arguments, "--collect-only", "-q")
    assert done.returncode == 0, done.stdout[-4000:]
    return {line for line in done.stdout.splitlines() if "::" in line}


def arguments_of(target):
    recipes = run("make", "--dry-run", target).stdout.splitlines()
    (recipe,) = [line for line in recipes if "-m pytest" in line]
    return shlex.split(recipe)[1:]


@cache
def commands_and_cases():
    """Collect all tests. That is costly, so it happens once."""
    lines = collected("-c", LISTING, "tests")
    return [line.split(" ", 1) for line in lines]


def cases_of(*commands):
    return {case for command, case in commands_and_cases() if command in commands}


@pytest.mark.parametrize(
    ("target", "commands"),
    [
        *[(command, command) for command in COMMANDS if command != "programs"],
        ("programs", "test programs"),
        ("test-all", "test test-rest programs"),
    ],
)
def test_a_target_runs_its_commands(target, commands):
    assert re.findall(r"--command=(\S+)", " ".join(arguments_of(target))) == commands.split()


def test_the_paths_of_make_test_exist():
    assert [path for path in quick.PATHS if not path.exists()] == []


@pytest.mark.slow
@pytest.mark.xdist_group("commands")
@pytest.mark.timeout(1200)
class TestTargets:
    @pytest.mark.long
    def test_make_test_finds_all_its_cases_without_collecting_the_others(self):
        assert collected(*arguments_of("test")) == cases_of("test")

    def test_each_path_of_make_test_has_a_case(self):
        files = {ROOT / case.partition("::")[0] for case in cases_of("test")}
        assert files | {folder for file in files for folder in file.parents} >= quick.PATHS

    def test_every_promise_runs_on_every_broker_outside_the_matrix(self):
        found = set(re.findall(r"TestPromises::(\w+)\[(\S+)\]", "\n".join(cases_of("test", "test-rest"))))
        for promise in [name for name in dir(PromiseConformance) if name.startswith("test_")]:
            cells = " ".join(cell for name, cell in found if name == promise)
            for broker in ("sqlite", "postgres", "mysql", "kafka", "rabbit", "redis", "nats"):
                assert broker in cells, f"{promise} runs only on {cells}"


def test_the_workflow_has_a_job_for_each_broker():
    workflow = yaml.safe_load((ROOT / ".github/workflows/test.yml").read_text())
    assert {f"test-all BROKER={broker}" for broker in BROKERS} <= set(
        workflow["jobs"]["make"]["strategy"]["matrix"]["target"]
    )


@pytest.mark.parametrize(
    ("words", "installed"), [("test", ["test"]), ("test-all BROKER=kafka", ["test", "kafka-server", "releases"])]
)
def test_a_target_installs_only_what_it_needs(words, installed):
    recipes = run("make", "--dry-run", "--always-make", *words.split()).stdout
    assert re.findall(r"scripts/setup (\S+)", recipes) == installed


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "cases", "left_out"),
    [
        ("--command=test -n 1", "plain embedded repeated[1]", "2 make test-all BROKER=kafka"),
        ("--command=test-rest --broker=core", "slow only_repeated[1]", "4 make matrix"),
        ("--command=matrix", "long repeated[2] only_repeated[2] some[redis-1]", "1 make test-all BROKER=nats"),
        ("--broker=kafka", "named[kafka] named[kafka-postgres]", "1 make test-all BROKER=mixed"),
    ],
)
def test_markers_choose_the_command(tmp_path, arguments, cases, left_out):
    output = run_file(tmp_path, SAMPLES, *arguments.split())
    assert passed(output) == set(cases.split()), output
    assert left_out in output


@pytest.mark.slow
def test_a_server_refuses_an_unmarked_test(tmp_path):
    output = run_file(tmp_path, USERS)
    refused = dict(re.findall(r"::test_(\S+) uses (\w+) without its marker", output))
    assert "marked" in passed(output), output
    assert [refused.pop(name) for name in ("first", "later", "dynamic")] == ["postgres"] * 3
    assert list(refused.values()) == ["kafka", "rabbit", "mysql", "redis", "nats", "postgres15"]
