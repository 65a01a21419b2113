"""The marks of a subscriber with a pattern, that a release has stored."""

import json

import pytest

from tests.brokers.nats.kit import existing
from tests.brokers.rabbit.detours import declare_loop

from .conftest import since
from .history import HERE
from .sql_databases import database_of
from .storing_marks import MODES

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.mark.cases("repetition", kind=["mysql", "postgres"])  # other databases
@pytest.mark.nats
@since("d2b1d6aa")  # its marks have no name
@pytest.mark.parametrize("kind", ["sqlite", "mysql", "postgres"])
def test_the_marks_of_a_pattern(release, kind, own_nats, request):
    def handled(run, sent):
        first, *others = run(HERE / "storing_marks.py", own_nats.url, store, *sent.split()).splitlines()
        assert others == [first] * (len(MODES) - 1)
        return first

    existing(own_nats)
    store = database_of(kind, request)[0]
    assert handled(release.then, "paid:1 paid:a") == "paid:1 paid:a"
    assert handled(release.now, "paid:1 paid:a paid:2 placed:2 paid:b placed:2") == "paid:2 placed:2 paid:b"


@pytest.mark.long
@pytest.mark.nats
@since("e040d05c", special="e040d05c")
@pytest.mark.parametrize("kind", ["sqlite", "mysql", "postgres"])
def test_the_marks_of_ids_that_look_like_positions(release, kind, own_nats, request):
    def handled(run, sent):
        pairs = sent.replace(":", ":orders.paid-2026-").split()
        lines = run(HERE / "storing_marks.py", own_nats.url, store, *pairs).splitlines()
        assert lines == lines[:1] * len(MODES)
        return lines[0].replace("orders.paid-2026-", "")

    existing(own_nats)
    store = database_of(kind, request)[0]
    new = "paid:2 paid:3 placed:3 paid:4"
    assert handled(release.then, "paid:1 placed:2") == "paid:1 placed:2"
    assert handled(release.now, f"paid:1 placed:2 {new} paid:3") == new


@pytest.fixture
def handled(kind, rabbit, request):
    def handled(run, sent, **options):
        lines = run(HERE / "storing_detours.py", rabbit.url, store, json.dumps(options), *sent.split()).splitlines()
        assert lines == lines[:1] * len(MODES)
        return lines[0]

    declare_loop(rabbit.url)
    store = database_of(kind, request)[0]
    return handled


@pytest.mark.rabbit
@pytest.mark.cases("repetition", kind=["mysql", "postgres"])  # other databases
@since("e040d05c")  # only that release marks the name after a detour
@pytest.mark.parametrize("kind", ["sqlite", "mysql", "postgres"])
def test_the_marks_of_names_and_detours(release, handled):
    old = "paid:1 paid:2:detour"
    new = "placed:1 paid:3:detour placed:3:detour"
    assert handled(release.then, old) == old
    # 0.7.0 has marked a detour under its return route. That is also the mark of another event, so it proves nothing.
    again = "paid:2:detour " if release.name == "e040d05c" else ""
    assert handled(release.now, f"{old} paid:1:detour {new} paid:3") == again + new


@pytest.mark.long
@pytest.mark.rabbit
@since("e040d05c")
@pytest.mark.parametrize("kind", ["sqlite", "mysql", "postgres"])
def test_marks_count_after_per_name_is_turned_off_and_on(release, handled):
    assert handled(release.then, "paid:1") == "paid:1"
    assert handled(release.now, "paid:1 placed:1 paid:2 placed:2", per_name=False) == "paid:2"
    assert handled(release.now, "paid:2 placed:2 paid:3") == "paid:3"
    assert handled(release.now, "paid:2 paid:3 placed:3", per_name=True) == "placed:3"
