"""Each statement that chooses rows meets each state of a row, in each database, table and form.

`make mutants` does not change SQL, so this is where a wrong condition shows. A row's body and id name its state.
"""

import asyncio

import pytest

from streamfw.administration import Administration, Discarding, Retrying
from streamfw.broker import Waiting
from streamfw.contracts.administration import Removal
from streamfw.contracts.unique import UniqueMessages
from streamfw.outcome import ACK, RELEASE, DeadLetter, Retry
from streamfw.testing.conformance._kit import errors_of, outgoing
from tests.features.rows.rows_kit import PLACES, Rows, database_for

BRIEFLY = 0.001
HOUR = 3600.0

OUTCOMES = {
    "released": RELEASE,
    "retry_due": Retry(BRIEFLY),
    "retry_paused": Retry(HOUR),
    "acknowledged": ACK,
    "dead": DeadLetter("hopeless"),
}
DELAYS = {"new": 0.0, "delay_over": BRIEFLY, "delayed": HOUR}

DUE = {"new", "delay_over", "released", "retry_due", "killed"}
LATER = {"delayed", "retry_paused"}
FREE = DUE | LATER
STATES = sorted(FREE | {"claimed", "acknowledged", "dead"})

CASES = [f"{place}-unordered" for place in PLACES]
CASES += [f"{place}-ordered" for place in PLACES if place.endswith("lease")]
QUICK = [case for case in CASES if case.startswith("sqlite")] + ["postgres-standard-lease-unordered"]

pytestmark = pytest.mark.cases("slow", queue=[case for case in CASES if case not in QUICK])
in_each_table = pytest.mark.parametrize("queue", CASES, indirect=True)
in_our_tables = pytest.mark.parametrize("queue", [case for case in CASES if "standard" in case], indirect=True)


class Queue:
    """A queue with one row in each state. `process` has the claimed row."""

    def __init__(self, rows, process):
        self.rows = rows
        self.process = process
        self.connection = process.connection
        self.subscription = process.subscription

    async def put(self, state, delay=0.0):
        message = outgoing("q", state.encode(), key=state, message_id=state, delay=delay)
        assert errors_of(await self.connection.publish([message])) == []

    async def take(self, state):
        await self.put(state)
        (delivery,) = await self.process.take(1)
        return delivery

    async def fill(self):
        await self.take("claimed")
        taken = {state: await self.take(state) for state in OUTCOMES}
        for state, delivery in taken.items():
            await self._end(delivery, OUTCOMES[state])
        await self.process.source.commit_finished()
        for state, delay in DELAYS.items():
            await self.put(state, delay)
        await self.put("killed")
        if self.rows.form == "lease":  # a lock leaves no trace in its row
            await self.rows.lease_to_another("message_id = 'killed'", self.rows.past)
        await asyncio.sleep(10 * BRIEFLY)  # a fast machine gets here before the brief delays have ended

    async def _end(self, delivery, outcome):
        if not (self.subscription.ordered_by and isinstance(outcome, Retry)):
            assert await self.process.settle([delivery], outcome) == []
            return
        await self.process.retry_in_place(delivery, 2)
        self.process.source.requeue([Waiting(delivery, outcome.after, True)])
        await self.process.source.flush_requeued()  # otherwise the next claim would

    async def remove(self, **choice):
        """Return the removed states, and the number of rows that were left to a worker."""
        portions = [
            portion async for portion in Discarding.of(self.connection).remove(self.subscription, Removal(**choice))
        ]
        removed = {state for portion in portions for state in portion.message_ids}
        return removed, sum(portion.claimed for portion in portions)

    async def assert_delivers(self, expected):
        """A last message shows that the claims have passed all other rows."""
        found = await self.process.take(len(expected))
        await self.put("last")
        found += await self.process.until("last")
        assert sorted(delivery.message_id for delivery in found) == sorted({*expected, "last"})


@pytest.fixture
async def queue(request, migrated):
    name, table, form, order = request.param.split("-")
    with database_for(name, request) as db:
        rows = Rows(db, table, form)
        async with rows.process(ordered_by="key" if order == "ordered" else None) as process:
            queue = Queue(rows, process)
            await queue.fill()
            yield queue


def states_of(messages):
    return {message.message_id for message in messages}


@pytest.mark.sampled
@in_each_table
async def test_a_claim_takes_the_due_rows(queue):
    await queue.assert_delivers(DUE)


@pytest.mark.sampled
@in_each_table
async def test_status_and_peek_tell_the_states_apart(queue):
    (status,) = [
        one for one in await Administration.of(queue.connection).queues([queue.subscription]) if one.name == "q"
    ]
    peeked = states_of(await Administration.of(queue.connection).peek(queue.subscription))
    assert (status.delayed, peeked - {"claimed"}) == (len(LATER), FREE)
    if queue.rows.form == "lease":
        assert (status.waiting, status.in_work, peeked) == (len(DUE), 1, FREE)
    else:  # a locked row may count as waiting
        assert status.waiting in (len(DUE), len(DUE) + 1)


@pytest.mark.sampled
@pytest.mark.parametrize("queue", [case for case in CASES if "standard-lease" in case], indirect=True)
async def test_the_row_of_a_killed_process_counts_as_crashed_and_not_as_claimed(queue):
    assert states_of(await Administration.of(queue.connection).claimed(queue.subscription, 100)) == {"claimed"}
    await queue.rows.db.sql(f"update {queue.rows.table} set recovered = 1")
    (status,) = [one for one in await Administration.of(queue.connection).queues() if one.name == "q"]
    assert (status.crashed, status.crashes) == ("killed", 2)


@pytest.mark.sampled
@in_each_table
async def test_a_purge_spares_only_the_claimed_row(queue):
    assert await queue.remove() == (FREE, 1)
    await queue.assert_delivers(set())


@pytest.mark.slow
@pytest.mark.sampled
@in_each_table
async def test_a_discard_finds_each_free_row(queue):
    for state in STATES:
        assert await queue.remove(message_id=state) == ({state} & FREE, state == "claimed"), state


@pytest.mark.sampled
@in_each_table
async def test_only_a_paused_retry_is_made_due(queue):
    assert states_of(await Retrying.of(queue.connection).retries(queue.subscription)) - {"retry_due"} == {
        "retry_paused"
    }
    assert await Retrying.of(queue.connection).retry_now(queue.subscription, sorted({*STATES} - {"retry_due"})) == 1
    await queue.assert_delivers(DUE | {"retry_paused"})


@pytest.mark.sampled
@in_each_table
async def test_a_requeue_returns_only_the_dead_letter(queue):
    letters = await Administration.of(queue.connection).dead_letters("q.dead")
    assert states_of(await letters.list()) == {"dead"}
    assert await letters.requeue(STATES) == 1
    await queue.assert_delivers(DUE | {"dead"})


@pytest.mark.sampled
@in_each_table
async def test_a_purge_of_letters_removes_no_other_row(queue):
    letters = await Administration.of(queue.connection).dead_letters("q.dead")
    assert await letters.purge() == 1
    assert await queue.remove() == (FREE, 1)


@pytest.mark.sampled
@in_our_tables
async def test_a_cancel_finds_each_free_row(queue):
    assert {
        state for state in STATES if await UniqueMessages.of(queue.connection).cancel("q", message_id=state)
    } == FREE
    await queue.assert_delivers(set())


@pytest.mark.sampled
@in_our_tables
async def test_a_reschedule_finds_each_free_row(queue):
    assert {
        state for state in STATES if await UniqueMessages.of(queue.connection).reschedule("q", 0.0, message_id=state)
    } == FREE
    await queue.assert_delivers(FREE)
