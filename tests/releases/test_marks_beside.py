"""The marks of a subscriber with a pattern, that a release has stored. A supported one also reads today's."""

import json

import pytest

from tests.brokers.nats.kit import existing
from tests.brokers.rabbit.detours import declare_loop

from .conftest import HERE, since
from .marks_beside import MODES
from .test_details_beside import database_of

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.xdist_group("releases")]


@pytest.mark.cases("repetition", kind="mysql")  # another database
@pytest.mark.nats
@since("d2b1d6aa", special="d2b1d6aa")  # its marks have no name
@pytest.mark.parametrize("kind", ["sqlite", "mysql", "postgres"])
def test_each_release_sees_the_marks_of_the_other(release, kind, own_nats, request):
    def handled(run, sent):
        first, *others = run(HERE / "marks_beside.py", own_nats.url, store, *sent.split()).splitlines()
        assert others == [first] * (len(MODES) - 1)
        return first

    existing(own_nats)
    store = database_of(kind, request)[0]
    assert handled(release.then, "paid:1 paid:a") == "paid:1 paid:a"
    assert handled(release.now, "paid:1 paid:a paid:2 placed:2 paid:b placed:2") == "paid:2 placed:2 paid:b"
    if release.is_supported:
        assert handled(release.then, "paid:2 placed:2 paid:b paid:3") == "paid:3"


@pytest.mark.long
@pytest.mark.nats
@since("e040d05c", special="e040d05c")
@pytest.mark.parametrize("kind", ["sqlite", "mysql", "postgres"])
def test_each_release_sees_the_marks_of_ids_that_look_like_positions(release, kind, own_nats, request):
    def handled(run, sent):
        pairs = sent.replace(":", ":orders.paid-2026-").split()
        lines = run(HERE / "marks_beside.py", own_nats.url, store, *pairs).splitlines()
        assert lines == lines[:1] * len(MODES)
        return lines[0].replace("orders.paid-2026-", "")

    existing(own_nats)
    store = database_of(kind, request)[0]
    new = "paid:2 paid:3 placed:3 paid:4"
    assert handled(release.then, "paid:1 placed:2") == "paid:1 placed:2"
    assert handled(release.now, f"paid:1 placed:2 {new} paid:3") == new
    if release.is_supported:
        assert handled(release.then, f"{new} paid:5") == "paid:5"


@pytest.fixture
def handled(kind, rabbit, request):
    def handled(run, sent, **options):
        lines = run(HERE / "detours_beside.py", rabbit.url, store, json.dumps(options), *sent.split()).splitlines()
        assert lines == lines[:1] * len(MODES)
        return lines[0]

    declare_loop(rabbit.url)
    store = database_of(kind, request)[0]
    return handled


@pytest.mark.rabbit
@pytest.mark.cases("repetition", kind="mysql")  # another database
@since("e040d05c", special="e040d05c")  # only that release marks the name after a detour
@pytest.mark.parametrize("kind", ["sqlite", "mysql", "postgres"])
def test_each_release_sees_the_names_and_detours_of_the_other(release, handled):
    old = "paid:1 paid:2:detour"
    new = "placed:1 paid:3:detour placed:3:detour"
    assert handled(release.then, old) == old
    # 0.7.0 has marked a detour under its return route. That is also the mark of another event, so it proves nothing.
    again = "paid:2:detour " if release.name == "e040d05c" else ""
    assert handled(release.now, f"{old} paid:1:detour {new} paid:3") == again + new
    if release.is_supported:
        assert handled(release.then, f"{new} paid:3 placed:3 sent:3") == "sent:3"


@pytest.mark.rabbit
@pytest.mark.cases("repetition", kind=["mysql", "postgres"])  # other databases
@since("e040d05c")
@pytest.mark.parametrize("kind", ["sqlite", "mysql", "postgres"])
def test_marks_count_after_per_name_is_turned_off_and_on(release, handled):
    assert handled(release.then, "paid:1") == "paid:1"
    assert handled(release.now, "paid:1 placed:1 paid:2 placed:2", per_name=False) == "paid:2"
    third = release.then if release.is_supported else release.now
    assert handled(third, "paid:2 placed:2 paid:3") == "paid:3"
    assert handled(release.now, "paid:2 paid:3 placed:3", per_name=True) == "placed:3"
