"""With an order, two handlers of one key never overlap and they end in order, also when the key changes its owner."""

import pytest

from streamfw import Limit

from .cell import ORDERED, cells
from .forms import SHORT
from .links import link_of

# Clients of Kafka find its nodes by themselves, so tests/brokers/kafka cuts them off on a cluster with proxies.
CUT_OFF = [name for name in ORDERED if not name.startswith(("memory", "kafka", "stored_kafka"))]


def assert_one_at_a_time(cell):
    """Each handler of a key ends before the next one begins, and none goes back to an earlier message."""
    steps = sorted(cell.ledger.of("begin") + cell.ledger.of("end"), key=lambda entry: entry.place)
    for key in {step.items[0].key for step in steps}:
        own = [(step.kind, step.items[0].number, step.replica) for step in steps if step.items[0].key == key]
        assert [kind for kind, _, _ in own] == ["begin", "end"] * (len(own) // 2), own
        numbers = [number for _, number, _ in own]
        assert numbers == sorted(numbers), own


async def held_at_work(cell, keys):
    """Publish three messages for each key. Return them when the first ones run, which wait for the gate."""
    first = await cell.publish(*cell.items(keys, act="hold pass"))
    await cell.until("the first handlers run", lambda: all(map(cell.begins, first)))
    return [*first, *await cell.publish(*cell.items(keys), *cell.items(keys))]


@cells("kafka_plain-key", ORDERED)
@pytest.mark.parametrize("thread", [False, True], ids=["async", "thread"])
async def test_a_new_process_waits_for_the_handlers_of_its_keys(cell, thread):
    if cell.form in ("kafka_plain", "stored_kafka"):
        cell.site.options = {"rebalance_drain": 0.1}
    await cell.start(workers=8, thread=thread, attempts=1)
    items = await held_at_work(cell, 8)
    cell.launch(workers=8, thread=thread, attempts=1)
    await cell.stay_quiet()
    await cell.stay_quiet()
    cell.open_gate()
    await cell.until_handled(items)
    await cell.stop()
    assert_one_at_a_time(cell)
    if thread:
        assert cell.handled() == dict.fromkeys(items, 1)


@cells("kafka_plain-none", ["kafka_plain-none"])
async def test_a_limit_by_key_holds_when_a_partition_moves(cell):
    """Of the sources without an order, only Kafka moves the key of a running handler."""
    cell.site.options = {"rebalance_drain": 0.1}
    options = {"workers": 8, "attempts": 1, "limit": Limit(1, by="key")}
    await cell.start(**options)
    items = await cell.publish(*cell.items(8, act="hold pass"))
    await cell.until("the handlers run", lambda: all(map(cell.begins, items)))
    cell.launch(**options)
    await cell.until("a key has moved", lambda: len({entry.replica for entry in cell.ledger.of("begin")}) == 2)
    cell.open_gate()
    await cell.until_handled(items)
    await cell.stop()
    assert_one_at_a_time(cell)


@pytest.mark.slow
@cells("sqlite_lease-key postgres_lease-key", CUT_OFF)
async def test_a_process_that_is_cut_off_ends_its_handlers(cell):
    async with link_of(cell) as (link, start_behind_link):
        await start_behind_link(workers=4, lease=2 * SHORT)
        items = await held_at_work(cell, 4)
        await link.fail()
        await cell.until("the handlers are cancelled", lambda: len(cell.ledger.of("end")) >= 4)
        if cell.form.startswith("sqlite"):
            await link.heal()
        await cell.start(workers=4)
        await cell.until_handled(items)
        assert_one_at_a_time(cell)


@cells("", [name for name in CUT_OFF if not name.startswith("sqlite")])
async def test_they_end_before_a_waiting_process_begins(cell):
    """The two processes race for a twentieth of a lease's term. tests/core/brokerkit checks that time itself."""
    async with link_of(cell) as (link, start_behind_link):
        await start_behind_link(workers=4, lease=6 * SHORT)
        items = await held_at_work(cell, 4)
        await link.fail()
        await cell.start(workers=4)
        await cell.until_handled(items)
        assert_one_at_a_time(cell)
