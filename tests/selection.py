"""A plugin that reads the markers by which `make quick`, `make test` and `make soak` choose their tests."""

from __future__ import annotations

import re
import zlib

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--soak", action="store_true", help="also run the tests that are marked `soak`")
    parser.addoption("--quick", action="store_true", help="only run fast tests that need no server")
    parser.addoption("--portion", metavar="K/N", help="divide the tests into N portions, and run only the Kth")


@pytest.hookimpl(wrapper=True)  # before `-m` and pytest-xdist read the markers
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]):
    kept, dropped = [], []
    portion = portion_of(config.getoption("--portion") or "1/1")
    for item in items:
        if any(_has_values(item, marker.kwargs) for marker in item.iter_markers("soak_for")):
            item.add_marker("soak")
        if item.name.startswith("test_many_killers["):  # each of about 70 deaths waits for a lease
            item.add_marker(pytest.mark.timeout(1800))
        if "own_rabbit" in item.fixturenames:
            item.add_marker(pytest.mark.xdist_group("own-rabbit"))
        if _is_wanted(config, item) and is_in_portion(item.nodeid, *portion):
            kept.append(item)
        else:
            dropped.append(item)
    config.hook.pytest_deselected(items=dropped)
    items[:] = kept
    return (yield)


def portion_of(text: str) -> tuple[int, int]:
    """Return the number of a portion and the count of all portions."""
    found = re.fullmatch(r"(\d+)/(\d+)", text)
    if not found or not 1 <= int(found[1]) <= int(found[2]):
        raise pytest.UsageError(f"--portion {text}: write K/N with K from 1 to N, such as 3/20")
    return int(found[1]), int(found[2])


def is_in_portion(test_id: str, number: int, count: int) -> bool:
    """A test's id alone decides its portion, so adding a test moves no other test."""
    return zlib.crc32(test_id.encode()) % count == number - 1


def _has_values(item: pytest.Item, values: dict[str, object]) -> bool:
    """Say whether each named parameter of the test has the given value. A list gives several values to choose from."""
    parameters = item.callspec.params if hasattr(item, "callspec") else {}
    for name, value in values.items():
        choices = value if isinstance(value, list) else [value]
        if name not in parameters or parameters[name] not in choices:
            return False
    return True


def _repeats_a_promise(item: pytest.Item) -> bool:
    """tests/guarantees runs the kit's promises on every form. Other suites do so only with `runs_promises`."""
    is_promise = hasattr(getattr(item, "function", None), "check")
    return is_promise and not getattr(getattr(item, "cls", None), "runs_promises", False)


def _is_wanted(config: pytest.Config, item: pytest.Item) -> bool:
    if _repeats_a_promise(item):
        return False
    if item.get_closest_marker("soak"):
        return config.getoption("--soak")
    if config.getoption("--quick"):
        return not item.get_closest_marker("slow") and "services_directory" not in item.fixturenames
    return True
