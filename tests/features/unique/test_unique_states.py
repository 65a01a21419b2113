"""What a unique publish, `cancel` and `reschedule` do to a message in each of its states."""

import pytest

from streamfw import App
from streamfw.broker import Settlement, Subscription
from streamfw.contracts.unique import UniqueMessages, has_expired
from streamfw.message import DUE, EXPIRES, Headers, Outgoing, Unique
from streamfw.outcome import ACK, Retry
from tests.features.jobs.kit import STORES, store_url
from tests.features.rows.leased_kit import fetch
from tests.local_brokers import add_groups, waiting

HOUR = 3600
EXPIRED = Headers([(DUE, b"1"), (EXPIRES, b"1")])
in_tables = pytest.mark.parametrize("local_url", ["sqlite", "postgres"], indirect=True)


@pytest.fixture
async def app(local_url):
    async with App(broker=local_url).running() as app:
        yield app


async def request(app, name, message_id, mode="keep", window=0, **fields):
    """Return what was done, the id that stands for the request, and the replaced ids."""
    unique = Unique("u", mode, window)
    message = Outgoing(name=name, body=b"1", message_id=message_id, unique=unique, **fields)
    assert not any(await app.connection().publish([message]))
    return unique.placed.how, unique.placed.message_id, *sorted(unique.replaced)


async def ids(app, name, group=""):
    return [one.message_id for one in await waiting(app, name, group)]


async def handle(app, name, group, outcome):
    source = await app.connection().open(Subscription(name, group))
    assert not await source.settle([Settlement(one, outcome) for one in await fetch(source)])
    await source.close()


def test_a_message_expires_after_its_due_time_and_never_by_a_wrong_header():
    def expired(due, expires):
        return has_expired(Headers([pair for pair in ((DUE, due), (EXPIRES, expires)) if pair[1]]), 100)

    assert [expired(b"90", seconds) for seconds in (b"0", b"9", b"10", b"11")] == [True, True, False, False]
    for wrong in (None, b"soon", b"-1", b"inf", b"nan"):
        assert not expired(b"1", wrong)
        assert not expired(wrong, b"1")


async def test_a_retry_keeps_nothing_out_and_its_replacement_has_all_attempts(app):
    for pause in (0, HOUR):
        name = f"q{pause}"
        await add_groups(app, name, "g")
        await request(app, name, "retried")
        await handle(app, name, "g", Retry(after=pause))
        assert await request(app, name, "second") == ("new", "second")
        assert await request(app, name, "third") == ("kept", "second")
        assert await request(app, name, "last", "replace") == ("replaced", "last", "retried", "second")
        assert await ids(app, name, "g") == ["last"]
        source = await app.connection().open(Subscription(name, "g"))
        assert [one.attempt for one in await fetch(source)] == [1]
        await source.close()


async def test_an_expired_message_is_replaced_like_any(app):
    await request(app, "q", "old", headers=EXPIRED)
    assert await request(app, "q", "new", "replace") == ("replaced", "new", "old")
    assert await ids(app, "q") == ["new"]


async def test_a_group_that_is_done_gets_the_new_message_unless_the_window_is_open(app):
    cases = [
        ("keep", {}, "new", ["new"], ["old"]),
        ("keep", {"window": HOUR}, "kept", [], ["old"]),
        ("keep", {"window": HOUR, "headers": EXPIRED}, "kept", [], ["old"]),
        ("replace", {"window": HOUR}, "replaced", ["new"], ["new"]),
    ]
    for number, (mode, old, *expected) in enumerate(cases):
        name = f"q{number}"
        await add_groups(app, name, "done", "behind")
        await request(app, name, "old", **old)
        await handle(app, name, "done", ACK)
        how, *_ = await request(app, name, "new", mode)
        assert [how, await ids(app, name, "done"), await ids(app, name, "behind")] == expected
        assert await app.cancel(name, unique_key="u")
        assert await ids(app, name, "done") == await ids(app, name, "behind") == []


@in_tables
async def test_a_replacement_keeps_its_place_unless_it_would_overtake_its_key(app):
    cases = [(None, None, None, True), ("a", "b", "a", True), ("a", "a", "a", False), ("a", "b", "b", False)]
    for number, (old, between, new, stays) in enumerate(cases):
        name = f"q{number}"
        await request(app, name, "old", key=old)
        await app.publish(name, 1, message_id="between", key=between)
        await request(app, name, "new", "replace", key=new)
        assert await ids(app, name) == (["new", "between"] if stays else ["between", "new"])


@pytest.mark.parametrize("store", STORES)
async def test_a_replacement_stays_behind_its_key_among_other_keys(store, request):
    async with App(broker=store_url(store, request)).running() as app:
        for keys_between in ("ab", "ba", "bab"):
            name = f"q-{keys_between}"
            await app.publish_unique(name, 1, "u", message_id="old", key="a")
            for number, key in enumerate(keys_between):
                await app.publish(name, 1, message_id=f"between-{number}", key=key)
            await app.publish_unique(name, 1, "u", message_id="new", key="a", if_waiting="replace")
            assert await ids(app, name) == [*(f"between-{number}" for number in range(len(keys_between))), "new"]


async def test_a_rescheduled_message_has_a_new_deadline_in_each_group(app):
    await add_groups(app, "q", "a", "b")
    await request(app, "q", "old", headers=EXPIRED)
    assert await app.reschedule("q", HOUR, unique_key="u")
    assert await request(app, "q", "new") == ("kept", "old")


@in_tables
async def test_each_key_follows_its_copies_for_the_first_groups(app):
    for key in "xyz":
        await app.publish_unique("q", 1, key, message_id=key)
    await app.connection().expect([Subscription("q", group) for group in "abc"])
    for key in "xz":
        assert await app.cancel("q", unique_key=key)
    assert [await ids(app, "q", group) for group in "abc"] == [["y"]] * 3


@in_tables
async def test_only_the_windows_of_the_named_messages_end(app):
    store = app.connection()
    assert not await UniqueMessages.of(store).open_windows("q")
    for name in ("q", "neighbour"):
        for key in "abcd":
            await app.publish_unique(name, 1, key, message_id=key.upper(), window=0 if key == "d" else HOUR)
    assert sorted(await UniqueMessages.of(store).open_windows("q")) == ["A", "B", "C"]
    await UniqueMessages.of(store).end_windows("q", ["A", *map(str, range(1000)), "C"])
    assert sorted(await UniqueMessages.of(store).open_windows("q")) == ["B"]
    assert sorted(await UniqueMessages.of(store).open_windows("neighbour")) == ["A", "B", "C"]
