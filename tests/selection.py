"""A plugin that gives each case its command and its broker. README.md in this folder explains the markers."""

import re
import zlib
from collections import Counter, defaultdict
from functools import cache
from pathlib import Path

import pytest

from tests.quick import TESTS, has_quick_cases, is_quick

SERVERS = {  # each server's marker, and the value of BROKER that installs it
    "postgres": "postgres",
    "postgres15": "postgres",
    "pgbouncer": "postgres",
    "mysql": "mysql",
    "kafka": "kafka",
    "rabbit": "rabbit",
    "redis": "redis",
    "nats": "nats",
}
BROKERS = ("core", *dict.fromkeys(SERVERS.values()), "mixed")
COMMANDS = ("test", "test-rest", "programs", "matrix", "browser")

_OTHER_NAMES = {  # parameters that stand for servers
    "database": ["postgres"],
    "database15": ["postgres15"],
    "postgresql": ["postgres"],
    "rabbit_stream": ["postgres"],
    "shared_log": ["postgres"],
    "shared_topic": ["postgres", "kafka"],
}
_EMBEDDED = "postgres"  # pip installs this server, so every command has it
_NOT_QUICK = {"browser", "long", "repetition", "slow", "tools", *SERVERS} - {_EMBEDDED}
_LEFT_OUT = pytest.StashKey[dict[str, int]]()
_SOLE_CASE = pytest.StashKey[bool]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--command", action="append", choices=COMMANDS, help="run only the cases of this make target")
    parser.addoption("--broker", help=f"run only the cases of this broker: {', '.join(BROKERS)}")


def pytest_configure(config: pytest.Config) -> None:
    broker = config.getoption("--broker")
    if broker not in (None, *BROKERS):
        raise pytest.UsageError(f"BROKER must be one of {', '.join(BROKERS)}. Memory and SQLite are in core")
    if broker not in (None, "core", _EMBEDDED) and config.getoption("--command") == ["test"]:
        raise pytest.UsageError(f"`make test` has no tests of {broker}: run `make test-all BROKER={broker}`")


def command_of(item: pytest.Item) -> str:
    markers = _markers(item)
    if "browser" in markers:
        return "browser"
    if _folders_of(item.path)[:1] == ("programs",):
        return "test" if "slice" in markers else "programs"
    if "long" in markers:
        return "matrix"
    if "repetition" in markers:
        return "test-rest" if _SOLE_CASE in item.stash else "matrix"
    if markers & _NOT_QUICK or not is_quick(item.path, _EMBEDDED in markers):
        return "test-rest"
    return "test"


def broker_of(item: pytest.Item) -> str:
    markers = _markers(item)
    brokers = _installed_brokers(markers)
    if len(brokers) > 1 or "tools" in markers:
        return "mixed"
    if brokers:
        return brokers.pop()
    return "postgres" if _EMBEDDED in markers else "core"


def _markers(item: pytest.Item | pytest.Collector) -> set[str]:
    return {marker.name for marker in item.iter_markers()}


def _installed_brokers(markers: set[str]) -> set[str]:
    return {SERVERS[name] for name in markers & SERVERS.keys() if name != _EMBEDDED}


def _is_plain_make_test(config: pytest.Config) -> bool:
    """Such a run does not build the cases of other commands. A run with paths builds all, to say where they run."""
    return _commands(config) == ["test"] and config.args_source is not pytest.Config.ArgsSource.ARGS


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    if _is_plain_make_test(config) and not has_quick_cases(collection_path):
        return True
    return None


@pytest.hookimpl(specname="pytest_pycollect_makeitem", tryfirst=True)
def pytest_leave_out_marked(collector: pytest.Module | pytest.Class, name: str, obj: object) -> list | None:
    if not (name.startswith("test_") and callable(obj) and _is_plain_make_test(collector.config)):
        return None
    markers = _markers(collector) | {marker.name for marker in getattr(obj, "pytestmark", ())}
    if markers & _NOT_QUICK:
        return []
    return None


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_pycollect_makeitem(collector: pytest.Module | pytest.Class, obj: object):
    """Mark the cases of one function. This hook sees all of them, even if the command line names only one."""
    cases = yield
    if isinstance(obj, type) or not isinstance(cases, list) or not cases:
        return cases
    for case in cases:
        _add_implied_markers(case)
    is_inherited = obj.__module__ != collector.module.__name__
    if not is_inherited:
        _sample(cases)
        _keep_one_out_of_the_matrix(cases)
    return cases


@pytest.hookimpl(specname="pytest_pycollect_makeitem", tryfirst=True)
def pytest_leave_out_promises(collector: pytest.Module | pytest.Class, name: str, obj: object) -> list | None:
    """tests/generated/guarantees runs the kit's promises on every broker.

    Other suites have them only with `runs_promises`.
    """
    is_promise = name.startswith("test_") and hasattr(obj, "check")
    if is_promise and not getattr(collector.cls, "runs_promises", False):
        return []
    return None


def _add_implied_markers(case: pytest.Function) -> None:
    for server in _named_servers(case):
        case.add_marker(server)
    for marker in list(case.iter_markers("cases")):
        if _has_values(case, marker.kwargs):
            for name in marker.args:
                case.add_marker(name)
    if "own_rabbit" in case.fixturenames:
        case.add_marker(pytest.mark.xdist_group("own-rabbit"))


def _named_servers(case: pytest.Function) -> set[str]:
    """Return the servers that the case's folders or id name. In tests/core, a name in an id is only text."""
    words = set(_folders_of(case.path))
    if hasattr(case, "callspec") and "core" not in words:
        words.update(re.split(r"[-_ ]", case.callspec.id))
        for parameter in case.callspec.id.split("-"):
            words.update(_OTHER_NAMES.get(parameter, ()))
    return words & SERVERS.keys()


@cache
def _folders_of(path: Path) -> tuple[str, ...]:
    if not path.is_relative_to(TESTS):
        return ()
    return path.relative_to(TESTS).parts[:-1]


def _has_values(case: pytest.Function, values: dict[str, object]) -> bool:
    """Say whether each named parameter of the case has the given value. A list gives several values to choose from."""
    parameters = case.callspec.params if hasattr(case, "callspec") else {}
    for name, value in values.items():
        choices = value if isinstance(value, list) else [value]
        if name not in parameters or parameters[name] not in choices:
            return False
    return True


def _sample(cases: list[pytest.Function]) -> None:
    """Of a `sampled` function, leave one case on each server in `make test-rest`. The others become repetitions.

    The function's name chooses the case, so that functions with the same parameters take different ones.
    """
    by_broker = defaultdict(list)
    for case in cases:
        if case.get_closest_marker("sampled") and command_of(case) == "test-rest":
            by_broker[broker_of(case)].append(case)
    for alike in by_broker.values():
        del alike[zlib.crc32(alike[0].originalname.encode()) % len(alike)]
        for case in alike:
            case.add_marker("repetition")


def _keep_one_out_of_the_matrix(cases: list[pytest.Function]) -> None:
    short = [case for case in cases if not case.get_closest_marker("long")]
    if short and all(case.get_closest_marker("repetition") for case in short):
        short[0].stash[_SOLE_CASE] = True


def _commands(config: pytest.Config) -> list[str]:
    """Without `--command`, the paths on the command line run whole. A bare `pytest` is `make test`."""
    if commands := config.getoption("--command"):
        return commands
    if config.args_source is pytest.Config.ArgsSource.ARGS or config.getoption("--broker"):
        return list(COMMANDS)
    return ["test"]


@pytest.hookimpl(trylast=True)  # after `-k` and `-m`
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    commands = _commands(config)
    broker = config.getoption("--broker")
    kept = []
    dropped = []
    for item in items:
        if command_of(item) in commands and broker in (None, broker_of(item)):
            kept.append(item)
        else:
            dropped.append(item)
    config.hook.pytest_deselected(items=dropped)
    items[:] = sorted(kept, key=_is_in_core)  # its short cases come last, so that the workers end together

    config.stash[_LEFT_OUT] = dict(Counter(map(_command_line, dropped)))
    if hasattr(config, "workeroutput"):
        config.workeroutput["left_out"] = config.stash[_LEFT_OUT]


def _is_in_core(item: pytest.Item) -> bool:
    return "core" in _folders_of(item.path)


def _command_line(item: pytest.Item) -> str:
    command = command_of(item)
    if command == "test-rest":
        return f"make test-all BROKER={broker_of(item)}"
    return f"make {command}"


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node) -> None:
    """Under pytest-xdist, only the workers collect. A worker that crashed has no output."""
    if left_out := getattr(node, "workeroutput", {}).get("left_out"):
        node.config.stash[_LEFT_OUT] = left_out


@pytest.hookimpl(trylast=True)
def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    left_out = config.stash.get(_LEFT_OUT, {})
    if left_out and not _is_plain_make_test(config):
        terminalreporter.section("cases that were left out, and their commands")
        for line, count in sorted(left_out.items()):
            terminalreporter.line(f"{count:6} {line}")
    if _commands(config) == ["test"]:
        terminalreporter.line(
            "Next: `make test-all` installs the other servers, and adds their tests and the slow ones."
        )
