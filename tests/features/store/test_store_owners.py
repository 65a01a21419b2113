"""The statements of a store change only the rows that their caller names and owns."""

import pytest

from streamfw.contracts.store.marks import MarkId, MarkStore
from streamfw.contracts.store.relays import KnownRelay, RelayStore
from streamfw.contracts.store.tracked import TRACKED, TrackedStore
from streamfw.memory import MemoryBroker
from streamfw.message import Headers
from streamfw.testing.conformance._kit import bodies, outgoing
from tests.features.rows.rows_kit import database_for

LONG = 3600
on_databases = pytest.mark.parametrize("store", ["sqlite", "mysql", "postgres"], indirect=True)


@pytest.fixture(params=["memory", "sqlite", "mysql", "postgres"])
async def store(request, migrated):
    if request.param == "memory":
        async with MemoryBroker().connect() as connection:
            yield connection
        return
    with database_for(request.param, request) as db:
        async with db.broker().connect() as connection:
            yield connection


def tagged(message_id, tag, keep=None):
    mark = MarkId(f"{message_id} {tag}")
    mark.message_id, mark.tag = message_id, tag
    mark.keep = keep
    return mark


async def test_only_its_owner_ends_the_claim_of_a_mark(store):
    """Another app has handled the message `old`, so its row has to outlast the claim."""
    marks, handled = MarkStore.of(store).marks(), tagged("old", 1)
    claimed = [tagged("new", 2), tagged("old", 2)]
    await marks.add("g", [handled])
    for consumer in ("g", "h"):
        assert await marks.claim(consumer, claimed, "owner", LONG) == {}
    await marks.release("g", claimed, "former")
    await marks.renew("former", 0, [("g", one) for one in claimed])
    await marks.finish("g", [tagged("new", 3)], "former")
    left = await marks.claim("g", claimed, "third", LONG)
    assert [left.get(one, 0) > 0 for one in claimed] == [True, True]
    await marks.release("g", claimed, "owner")
    assert await marks.claim("g", claimed, "third", LONG) == {}
    assert set(await marks.claim("h", claimed, "third", LONG)) == set(claimed)
    assert set(await marks.known("g", [handled])) == {handled}


async def test_a_receipt_ends_one_tracked_message_of_its_id(store):
    tracked = TrackedStore.of(store).tracked()
    for message_id, receipt, again in (("x", "1", 0), ("x", "2", 0), ("y", "1", 0), ("x", "3", LONG)):
        body, headers = (message_id + receipt).encode(), Headers({TRACKED: receipt})
        await tracked.add("b", [outgoing("q", body, message_id=message_id, headers=headers)], again)
    await tracked.acknowledge([("x", "1"), ("y", "2")])
    assert sorted(bodies(await tracked.due("b", LONG, 10))) == [b"x2", b"y1"]
    await tracked.end(["x"])
    assert (await tracked.waiting())[0] == 1


async def test_a_renewal_extends_each_claim_that_it_names(store):
    marks = MarkStore.of(store).marks()
    for consumer in "gh":
        await marks.claim(consumer, ["a", "b", "c"], "owner", LONG)
    for lease in (10 * LONG, 20 * LONG):
        await marks.renew("owner", lease, [("g", "a"), ("g", "b"), ("h", "c")])
        for consumer, expected in [("g", [lease, lease, LONG]), ("h", [LONG, LONG, lease])]:
            left = await marks.claim(consumer, ["a", "b", "c"], "other", LONG)
            assert [left[one] for one in "abc"] == pytest.approx(expected, abs=LONG / 4)
    assert await marks.claim("g", ["a", "b"], "owner", LONG) == {}
    assert not await marks.known("g", ["a", "b"])


async def test_a_mark_stays_for_its_longest_keep_and_while_it_is_claimed(store):
    marks = MarkStore.of(store).marks()
    over = [tagged(message_id, 1, keep=0) for message_id in "abc"]
    staying = [tagged("first long", 1, LONG), tagged("then long", 1, 0), tagged("claimed", 1, 0)]
    await marks.add("g", [*staying, *over, "plain"])
    await marks.add("g", [tagged("first long", 2, 0), tagged("then long", 2, LONG)])
    await marks.add("h", [tagged("a", 1, LONG), "plain"])
    await marks.claim("g", [tagged("claimed", 2, 0)], "owner", LONG)

    assert [await marks.expire(["g"], LONG, 2) for _ in range(3)] == [2, 1, 0]
    assert await marks.expire(["other", "g"], 0, 10) == 1, "a mark without a keep has that of its consumer"
    assert set(await marks.known("g", [*staying, *over, "plain"])) == set(staying)
    assert len(await marks.known("h", [tagged("a", 1), "plain"])) == 2


async def test_pruning_removes_the_old_marks_of_all_consumers_and_no_owner(store):
    marks = MarkStore.of(store).marks()
    await marks.own("token/pod")
    for consumer in "ghi":
        await marks.add(consumer, [tagged("a", 1, LONG)])
    assert await marks.prune(LONG, 10) == 0
    assert [await marks.prune(0, 2) for _ in range(3)] == [2, 1, 0]
    assert await marks.claim("g", [tagged("a", 1)], "token/pod", LONG) == {}


@on_databases
async def test_held_rows_are_found_by_their_queue_and_key(store, monkeypatch):
    monkeypatch.setattr("streamfw.brokerkit.sql.outbox._INDEX_BATCH_ROWS", 2)
    monkeypatch.setattr("streamfw.brokerkit.sql.outbox._MAX_UNION_TERMS", 2)
    registry = RelayStore.of(store).relays()
    await registry.announce("outbox.mq", KnownRelay("shop", "memory://shop"), LONG)
    held = registry.held()
    targets = ["outbox.mq.to-a", "outbox.mq.to-b"]
    paid, sold, foreign = "outbox.mq.to-a.paid", "outbox.mq.to-b.sold", "outbox.mq.to-ab.paid"
    own = [(paid, "x"), (sold, "y"), (paid, None), (paid, "z"), (sold, "")]
    for queue, key in [(foreign, "f"), *own]:
        assert not any(await store.publish([outgoing(queue, key=key)]))

    for _ in range(2):  # the first search by key moves the rows into an index
        rows = await held.listed(targets)
        ids = [row[0] for row in rows]
        assert [tuple(row[1:]) for row in rows] == own
        assert [row[0] for row in await held.oldest(targets, 2, [sold])] == [ids[0], ids[2]]
        assert sorted(map(tuple, await held.counted([paid, sold], ids[1]))) == [(paid, 2, ids[3]), (sold, 1, ids[4])]
        assert sorted(await held.held_keys([paid], ["f", "", "x", "y", "z"])) == ["x", "z"]
        assert sorted(await held.held_keys([paid, sold], ["f", "", "y", "z"])) == ["", "y", "z"]
    await held.remove_read(await held.read(ids[1:3]))
    assert [row[2] for row in await held.listed(targets)] == ["x", "z", ""]


@on_databases
async def test_a_relay_sees_and_moves_only_the_due_rows_of_its_outbox(store):
    registry = RelayStore.of(store).relays()
    await RelayStore.of(store).relays().announce("outbox.mq2", KnownRelay("web", "memory://web"), LONG)
    await registry.announce("outbox.mq", KnownRelay("shop", "memory://shop"), 0)
    (first,), _ = await registry.look("outbox.mq")
    await registry.announce("outbox.mq", KnownRelay("shop", "memory://shop", ["web"]), LONG)
    (second,), _ = await registry.look("outbox.mq")
    assert (second.alive, list(second.aliases), second.since) == (True, ["web"], first.since)

    old, new = "outbox.mq.to-old", "outbox.mq.to-new"
    rows = [(old, "x", 0), (old, "y", 0), (old, "later", LONG), (new, "x", 0), ("outbox.mq2.to-old", "z", 0)]
    assert not any(await store.publish([outgoing(queue, key=key, delay=delay) for queue, key, delay in rows]))
    assert dict(await registry.find([new, old], ["x", "y", "z", "later"])) == {"x": new, "y": old}
    assert dict(await registry.find([old, new], ["x"])) == {"x": old}
    assert await registry.move(old, new) == 2
    assert list((await registry.look("outbox.mq"))[1]) == [new]
