"""What a source claims, and what it gives back without using an attempt."""

import asyncio
from unittest.mock import Mock, call

import pytest

from streamfw.broker import Health, Waiting
from streamfw.brokerkit.leases.in_doubt import InDoubtClaims
from streamfw.brokerkit.leases.source import CLOSE_TIMEOUT_SECONDS
from streamfw.brokerkit.suspects import ALONE, ISOLATION_SECONDS, SURVIVED
from streamfw.contracts.leases import Claim
from streamfw.contracts.supervisor import Supervisor
from streamfw.errors import BrokerClosed, BrokerRefused, BrokerUnavailable
from streamfw.outcome import RELEASE, DeadLetter, Drop
from tests.virtual_time import about, in_virtual_time, moment, now, started

from .kit import ANOTHER, MAX_BODY, POLL, TERM, Stored, ids, opened


@in_virtual_time
async def test_an_idle_source_polls_and_does_so_more_often_after_a_poll_has_found_rows():
    source, table, _ = await opened("-")
    await source.end(await source.take())
    for number, pause in ((2, POLL), (3, POLL / 5)):
        table.sent.clear()
        assert await source.take() == []
        table.rows[number] = Stored()
        await source.end(await source.take(within=2 * POLL))
        empty, poll = table.sent["claim"]
        assert pause <= poll - empty <= 1.3 * pause


@pytest.mark.parametrize(("dead_letter", "outcome"), [("q.dead", DeadLetter), (None, Drop)])
@in_virtual_time
async def test_giants_and_proven_killers_end_without_a_handler(dead_letter, outcome, caplog):
    rows = [Stored(size=MAX_BODY + 1), Stored(recovered=ALONE, attempts=3), Stored(size=MAX_BODY), Stored()]
    source, table, pump = await opened(rows, attempts=3, dead_letter=dead_letter)
    assert [len(row.body) for row in await source.take(max_bytes=2 * MAX_BODY)] == [MAX_BODY, 1]
    assert list(table.rows) == list(source.in_flight.rows) == [3, 4]
    assert table.letters == ({1: "TooLarge", 2: "ProcessDied"} if dead_letter else {})
    assert pump.counted == [(outcome, 1)] * 2
    assert caplog.text.count("moved to 'q.dead'" if dead_letter else "discarded") == 2


@pytest.mark.parametrize(
    ("size", "counts"), [(1, [4, 6, 8]), (50_000, [4, 3, 2]), (140_000, [2, 2, 1]), (400_000, [1, 1, 1])]
)
@in_virtual_time
async def test_claims_follow_the_size_of_the_bodies(size, counts):
    source, table, _ = await opened([Stored(size=size) for _ in range(20)])
    assert [len(await source.take(max_bytes=300_000)) for _ in counts] == counts
    assert table.leased() == list(range(1, sum(counts) + 1))
    assert len(table.sent["write"]) <= 1


@pytest.mark.parametrize("closes", [False, True])
@in_virtual_time
async def test_the_rows_of_a_claim_that_has_failed_half_way_are_given_back(closes):
    source, table, _ = await opened([Stored(size=100_000), Stored()])
    table.before["bodies"] = [BrokerUnavailable("away")]
    with pytest.raises(BrokerUnavailable):
        await source.take(max_bytes=200_000)
    assert not source.has_messages()
    if closes:
        await source.close()
    else:
        await source.reopen()
        assert ids(await source.take()) == [1, 2]
    assert set(table.column("attempts").values()) == {0 if closes else 1}


@in_virtual_time
async def test_a_row_that_is_lost_before_its_body_is_read_is_not_delivered():
    source, table, _ = await opened([Stored(size=100_000), Stored()])
    table.before["bodies"] = [0.1]
    fetching = await started(source.take(max_bytes=200_000))
    table.rows[1].token = ANOTHER
    assert ids(await fetching) == list(source.in_flight.rows) == [2]


@pytest.mark.parametrize("then", ["claims", "waits", "closes"])
@in_virtual_time
async def test_the_rows_of_a_claim_without_an_answer_are_given_back(then, caplog):
    source, table, _ = await opened("---")
    table.after["claim"] = [BrokerUnavailable("cut")]
    with pytest.raises(BrokerUnavailable):
        await source.take(2)
    if then == "claims":
        await source.reopen()
        assert ids(await source.take()) == [1, 2, 3]
    elif then == "closes":
        await source.close()
    await asyncio.sleep(TERM / 2)
    assert set(table.column("attempts").values()) == {1 if then == "claims" else 0}
    assert len(table.sent["unseen"]) == 1
    assert "its 2 messages are released" in caplog.text
    source.home.notify_available.assert_called_with("q")


@pytest.mark.parametrize(
    ("answers", "times"),
    [
        ([False] * 5, [0.5, 1, 3, 11, 18]),
        ([False, True], [0.5, 1]),
        ([BrokerUnavailable("away"), BrokerUnavailable("away"), True], [0.5, 1, 1.5]),
        ([BrokerRefused("denied")], [0.5]),
    ],
)
@in_virtual_time
async def test_the_looks_for_such_rows_go_on_until_shortly_before_their_lease_ends(answers, times):
    began = now()
    looks = []
    answer = Mock(side_effect=answers)

    async def give_back(claim):
        looks.append(now() - began)
        return answer()

    tasks = Supervisor()
    unanswered = InDoubtClaims(give_back, TERM, Mock(), tasks)
    unanswered.record(Claim(1, began + TERM))
    await tasks.wait()
    assert looks == about(times)


@pytest.mark.parametrize(("options", "room"), [({"workers": 2}, 2), ({"workers": 1, "batch": 3}, 3)])
@in_virtual_time
async def test_after_a_crash_only_idle_workers_get_rows(options, room):
    source, table, pump = await opened([Stored(recovered=int(place < room + 2)) for place in range(12)], **options)
    rows = await source.take()
    assert ids(rows) == table.leased() == list(range(1, room + 1))
    fetching = await started(source.take())
    assert not fetching.done()
    assert not await source.due_messages()
    await source.end(rows[:1])
    assert ids(await fetching) == [room + 1]
    pump.retry(rows[1], 5)
    assert ids(await source.take()) == [room + 2]
    assert await source.take() == []
    assert ids(await source.take(within=POLL + 1)) == [room + 3]
    assert ids(await source.take()) == list(range(room + 4, 13))


@in_virtual_time
async def test_suspects_run_apart_in_groups_that_shrink_with_each_crash():
    source, table, pump = await opened([Stored(recovered=count) for count in (0, 1, 2, 2, 2, 3, 2, 0)], workers=16)
    running = await source.take()
    assert ids(running) == [1, 2]
    for group in ([3, 4], [5], [6], [7], [8]):
        fetching = await started(source.take(within=5))
        await asyncio.sleep(1)
        assert not fetching.done()
        assert not await source.due_messages()
        await source.end(running)
        running = await fetching
        assert ids(running) == table.leased() == group
        assert (pump.solo.owner is pump) is (group != [8])
        assert (table.rows[group[0]].recovered >= ALONE) is (group in ([5], [6], [7]))


@pytest.mark.parametrize("event", ["survives", "is retried", "commits", "closes"])
@in_virtual_time
async def test_the_others_go_on_after_a_suspect(event):
    source, table, pump = await opened([Stored(recovered=2), Stored()])
    (suspect,) = await source.take()
    if event == "is retried":
        pump.retry(suspect, 5)
    elif event == "commits":
        source.record_committed([suspect.id])
    elif event == "closes":
        await source.close()
    await asyncio.sleep({"survives": ISOLATION_SECONDS + 1, "is retried": 0.2}.get(event, 0))
    assert pump.solo.owner is None
    assert table.rows[1].recovered == 2 + (SURVIVED if event == "survives" else ALONE)
    if event != "closes":
        assert ids(await source.take()) == [2]


@in_virtual_time
async def test_a_suspect_behind_a_retry_of_its_key_stops_nobody():
    source, table, pump = await opened([Stored("a"), Stored("a", recovered=2)], ordered_by="key")
    pump.retry(*await source.take(), 5)
    assert ids(await source.take()) == [2]
    assert pump.solo.owner is None
    assert table.rows[2].recovered == 2


@in_virtual_time
async def test_a_suspect_whose_lease_ends_before_it_begins_is_not_blamed():
    source, table, _ = await opened([Stored(recovered=2)])
    table.before["mark"] = [TERM / 4]
    fetching = await started(source.take(within=TERM / 2))
    table.rows[1].token = ANOTHER
    assert await fetching == []
    assert table.rows[1].recovered == 2


@pytest.mark.parametrize("event", ["stop", "another suspect"])
@in_virtual_time
async def test_a_waiting_suspect_is_given_back(event):
    source, table, pump = await opened([Stored(), Stored(recovered=2)])
    running = await source.take()
    fetching = await started(source.take(within=5))
    assert table.leased() == [1, 2]
    if event == "stop":
        await source.stop()
        await asyncio.sleep(0.2)
    else:
        await pump.solo.enter("another pump", 0)
        await source.commit_finished()
    assert table.column("attempts") == {1: 1, 2: 0}
    await source.end(running)
    await asyncio.sleep(1)
    assert table.leased() == []
    if event != "stop":
        pump.solo.leave()
    assert ids(await fetching) == ([] if event == "stop" else [2])


@pytest.mark.parametrize(("claim", "seconds"), [("none yet", 0), ("under way", 2), ("ended", 0)])
@in_virtual_time
async def test_the_suspect_of_another_source_waits_only_for_a_claim_that_is_under_way(claim, seconds):
    source, table, pump = await opened("")
    table.before["claim"] = [seconds]
    if claim != "none yet":
        await started(source.take(within=5))
    await pump.solo.enter("another pump", 0)
    began = now()
    await source.commit_finished()
    assert round(now() - began) == seconds


@pytest.mark.parametrize("recovered", [0, 2])
@in_virtual_time
async def test_a_claim_that_is_under_way_at_the_stop_is_given_back(recovered):
    source, table, _ = await opened([Stored(recovered=recovered)])
    table.after["claim"] = [0.1]
    fetching = await started(source.take())
    await source.stop()
    assert await fetching == []
    assert table.column("attempts") == {1: 0}


@pytest.mark.parametrize("event", ["released", "put back", "lost"])
@in_virtual_time
async def test_a_claim_that_is_under_way_overtakes_no_row_that_has_left(event):
    source, table, _ = await opened("a-ab-", ordered_by="key")
    rows = await source.take(2)
    table.after["claim"] = [0.1]
    fetching = await started(source.take())
    if event == "released":
        await source.end(rows, RELEASE)
    elif event == "put back":
        source.requeue(list(map(Waiting, rows)))
    else:
        source.pump.queued = rows
        source.drop_lost(source.in_flight.lose(rows))
    assert ids(await fetching) == [4, 5]
    assert ids(await source.take()) == [1, 2, 3]
    assert set(table.column("attempts").values()) == {1}


@pytest.mark.parametrize(("order", "due"), [(None, [2, 3, 4, 5, 6, 8]), ("key", [3, 5, 6])])
@in_virtual_time
async def test_due_messages_are_those_that_a_claim_could_take(order, due):
    source, table, _ = await opened("aabb--cc", ordered_by=order)
    await source.take(1)
    table.rows[1].until = 0
    table.rows[7].obstacle = "locked"
    assert ids(await source.due_messages()) == due


@pytest.mark.parametrize("has_others", [False, True])
@in_virtual_time
async def test_a_busy_source_leaves_new_rows_to_others_but_helps_with_a_backlog(has_others):
    source, table, pump = await opened("--")
    source.join_election(Mock(has_others=has_others))
    pump.has_idle_worker = False
    assert [ids(await source.take(1)) for _ in range(3)] == [[1], [2], []]
    assert source.candidate.start_sampling.call_args == (call(source) if has_others else None)
    table.rows[3] = Stored()
    source.wake()
    fetching = await started(source.take())
    assert fetching.done() is not has_others
    if has_others:
        pump.has_idle_worker = True
        pump.on_idle()
        await moment()
    assert ids(fetching.result()) == [3]


@pytest.mark.parametrize("event", ["busy", "retry", "stop", "wake"])
@in_virtual_time
async def test_a_source_tells_its_candidate_since_when_it_is_occupied(event):
    source, _, pump = await opened("-")
    (row,) = await source.take(1)
    assert source.busy_since() == -1
    claimed_at = now()
    await source.take()
    assert source.busy_since() is None
    pump.has_idle_worker = event != "busy"
    if event == "retry":
        pump.retry(row, 5)
    elif event == "stop":
        await source.stop()
    elif event == "wake":
        source.wake()
    assert source.busy_since() == about(claimed_at)
    assert source.has_capacity() is (event == "wake")


@in_virtual_time
async def test_closing_gives_back_all_rows_but_those_of_a_transaction():
    source, table, pump = await opened("abc", ordered_by="key")
    rows = await source.take()
    pump.retry(rows[0], 5)
    source.in_flight.locked_ids.add(2)
    for _ in range(2):
        await source.close()
    assert table.leased() == [2]
    assert table.rows[1].until == about(now() + 5)
    source.home.forget_source.assert_called_once_with(source)
    source.home.notify_available.assert_called_with("q")
    assert source.health() == Health(False, "closed")


@pytest.mark.parametrize("closed", ["source", "connection"])
@pytest.mark.parametrize("answer", [0, BrokerUnavailable("cut")])
@in_virtual_time
async def test_every_call_is_refused_after_closing(closed, answer):
    source, table, _ = await opened("")
    table.before["claim"] = [0.1]
    table.after["claim"] = [answer]
    fetching = await started(source.take())
    if closed == "source":
        await source.close()
    else:
        source.home.closed = True
    for use in (lambda: fetching, source.take, source.reopen, lambda: source.end([]), lambda: source.flush(0)):
        with pytest.raises(BrokerClosed):
            await use()


@in_virtual_time
async def test_closing_outlasts_a_silent_server_and_renews_no_more(caplog):
    source, table, _ = await opened("-")
    await source.take()
    table.before["write"] = [100]
    source._disconnect = asyncio.Event().wait
    began = now()
    await source.close()
    assert now() - began == about(2 * CLOSE_TIMEOUT_SECONDS)
    assert caplog.text.count("no answer within 4 s") == 2
    assert table.sent["renew"] == []
