"""What a source asks for in its next claim, after the answers to the earlier ones."""

import asyncio
import json
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import DEFAULT, AsyncMock, Mock, call

import pytest

from streamfw.brokerkit.leases.rows import OpenRows
from streamfw.contracts.leases import Claim
from streamfw.contracts.supervisor import Supervisor
from streamfw_postgres.consume.batching import MAX_ACK_DELAY, BatchedQueue, StatementBatcher
from streamfw_postgres.consume.claim_requests import ClaimRequest
from streamfw_postgres.consume.keyed_claims import COOL_KEY_ROWS, HOT_KEY_ROWS, KeyedClaims
from streamfw_postgres.consume.keyed_starts import KeyedCursors
from streamfw_postgres.schema.fair import FIRST_TURN
from tests.brokers.postgres.fakes import session, values_of
from tests.virtual_time import block, in_virtual_time, now, started

from .simulation import SQL, Process, Row, Server


def record(number, priority=0):
    return number, 1, 0, priority, 0.0, "m", None, None, b"x"


def source_on(role, batches=False):
    process = Process(Server(), 1, batches, is_relay=False)
    process.fetch = role.fetch
    return process.source


@in_virtual_time
async def test_claims_start_behind_each_priority_and_look_for_late_commits_once_they_are_empty():
    role = session(fetch=[[record(9, 5), record(7), record(2, 5), record(4)], [], []])
    claimer = source_on(role).claims
    assert [row.id for row in (await claimer.claim(4, 10**8)).deliveries] == [4, 7, 2, 9]
    for _ in range(2):
        assert not (await claimer.claim(4, 10**8)).found_rows
    assert [starts for *_, starts, _, _, _ in values_of(role.fetch)] == [[0], [0, 7, 9], [0]]


@pytest.mark.parametrize(("turns", "ready", "restarts"), [(5, [], False), (2**29, [1], False), (2**29, [], True)])
@in_virtual_time
async def test_a_tick_tells_the_turn_of_a_fair_queue_and_restarts_an_old_empty_one(turns, ready, restarts):
    role = session(fetch=[[record(1, FIRST_TURN + turns)], [], []])
    source = source_on(role)
    await source.claims.claim(1, 10**8)
    for _ in range(2):
        await source.reader.claimer.apply_tick((ready, ready, 0, None, False, FIRST_TURN))
    assert role.fetch.mock_calls[1:] == [
        call(SQL.move_round, 1, FIRST_TURN + turns),
        *[call(SQL.restart_rounds, 1)] * restarts,
    ]


@pytest.mark.parametrize("batches", [False, True])
@in_virtual_time
async def test_a_source_without_a_backlog_claims_in_the_shared_statement(batches):
    server = Server()
    process = Process(server, 100, batches, is_relay=False)
    process._statements[SQL.claim] = alone = Mock(wraps=server.claim)
    await started(process.consume())
    await asyncio.sleep(1)
    for number in range(1, 4):
        server.rows.append(Row(number, now(), now(), is_delayed=False))
        process.hear("n=q")
        await asyncio.sleep(1)
        assert server.rows[-1].claimed_at < now()
    assert alone.call_count == (0 if batches else 3)


@pytest.mark.parametrize(("left", "keyed", "is_lost"), [(1, True, False), (-1, False, False), (-1, True, True)])
@in_virtual_time
async def test_open_rows_are_lost_with_the_keys_but_not_with_the_permits(left, keyed, is_lost):
    source = source_on(session(fetch=[[record(1)]]))
    (row,) = (await source.claims.claim(1, 10**8)).deliveries
    source.reader._owns_keys = keyed
    source._traits = replace(source._traits, owns_keys=keyed)
    source.reader._shards = Mock(valid_until=now() + left)
    source._check_leases()
    assert (row.lost, source.reader._shards.lose_all.called) == (is_lost, left < 0)


class Keyed:
    def __init__(self, is_fair=False):
        self.role = session(fetch=None, count=None, value=lambda *_: True)
        self.out = OpenRows()
        self.shards = Mock(row=Mock(consumer=1, token=7), claimable=1)
        self.claims = KeyedClaims(
            Mock(claim_connection=self.role, sql=SQL, is_fair=is_fair), self.out, KeyedCursors(), self.shards
        )

    async def claim(self, spared=(), batched=None, **found):
        """Ask for two rows, of which the server has one."""
        survey = {"member": True, "snapshot": "", "arrived": [], "skipped": []} | found
        self.role.fetch.return_value = [record(1), [None] * 5 + [json.dumps(survey)]]
        return await self.claims.claim_rows(ClaimRequest(1, 2, 3, 4, 5), dict(spared), batched)

    async def passed(self, **options):
        await self.claim(**options)
        return set(self.role.fetch.await_args.args[-2])


@in_virtual_time
async def test_claims_pass_over_keys_that_are_hot_locked_or_still_at_work():
    keyed = Keyed()
    for count, passed in (
        (HOT_KEY_ROWS - 1, set()),
        (HOT_KEY_ROWS, {"hot"}),
        (COOL_KEY_ROWS, {"hot"}),
        (COOL_KEY_ROWS - 1, set()),
    ):
        keyed.out.rows = {
            number: SimpleNamespace(key=key, claim=Claim(1, 0)) for number, key in enumerate(["hot", None] * count)
        }
        assert keyed.claims.has_cooled_key is (count < COOL_KEY_ROWS)
        assert await keyed.passed() == passed
    assert await keyed.claim(skipped=[(0, 2, "locked")]) == ([record(1)], True)
    assert await keyed.passed(spared={8: "lost", 9: None}, batched=Mock(claim=None)) == {"locked", "lost"}
    assert await keyed.claims.apply_tick([])
    assert await keyed.passed() == set()
    assert [await keyed.claims.apply_tick([], newest) for newest in (9, None, 9, 10)] == [True, False, False, True]


@in_virtual_time
async def test_the_answer_to_a_former_member_is_dropped():
    keyed = Keyed()
    batched = session(claim=lambda _: [record(2)])
    for batched.is_open in (False, True):
        assert await keyed.claim(batched=batched) == ([record(2)], not batched.is_open)
    assert await keyed.claim(member=False) == ([], False)

    def lose_shards(*_):
        keyed.shards.row.token += 1
        return DEFAULT

    keyed.role.fetch.side_effect = lose_shards
    batched.claim = AsyncMock(side_effect=lose_shards, return_value=[record(2)])
    assert await keyed.claim() == await keyed.claim(batched=batched) == ([], False)


@in_virtual_time
async def test_holds_end_again_when_claims_have_reached_the_end_or_after_ten_seconds():
    keyed = Keyed()
    for seconds, claims, ended in ((0, False, 1), (9, False, 1), (2, False, 2), (0, True, 3)):
        block(seconds)
        if claims:
            await keyed.claim()
        assert await keyed.claims.apply_tick([], has_expired_hold=True)
        assert keyed.role.count.await_count == ended


@pytest.mark.parametrize("is_fair", [False, True])
async def test_a_fair_queue_mends_misplaced_turns_before_any_tick_has_seen_a_turn(is_fair):
    assert await Keyed(is_fair).claims.mend_misplaced_rounds([SimpleNamespace(id=1, key="a")]) is is_fair


@pytest.mark.parametrize("still_batches", [False, True])
@in_virtual_time
async def test_waiting_acknowledgements_are_sent_at_once_when_their_source_stops_batching(still_batches):
    batcher = StatementBatcher(Mock(timeout=30), "", Mock(finds_much=True), is_ordered=False, owner=Supervisor())
    batcher.connection = session(fetch=lambda *_: [(*[None] * 10, [1], [])])
    queue = BatchedQueue(batcher)
    queue.batch_acks(True)
    began = now()
    acknowledging = await started(batcher.acknowledge([SimpleNamespace(id=1, claim=Claim(1, 0))], ()))
    queue.batch_acks(still_batches)
    assert await acknowledging == 1
    assert (now() - began >= MAX_ACK_DELAY) is still_batches


@pytest.mark.parametrize(("part_of_lease", "is_sent"), [(0.4, True), (0.6, False)])
@in_virtual_time
async def test_a_claim_that_the_batch_refuses_is_sent_alone_unless_it_is_late(part_of_lease, is_sent):
    connection = session(fetch=[[record(1)]])
    source = source_on(connection)

    async def refuse(request):
        await asyncio.sleep(part_of_lease * request.lease)

    source.reader.claimer._batched = Mock(takes_claims=True, claim=refuse)
    claimed = await source.claims.claim(1, 10**8)
    assert (connection.fetch.called, len(claimed.deliveries)) == (is_sent, int(is_sent))


@in_virtual_time
async def test_a_batched_claim_of_a_member_names_its_rows_in_flight():
    keyed = Keyed()
    keyed.out.rows = {1: SimpleNamespace(key="a", claim=Claim(9, 0))}
    batched = session(claim=lambda _: [])
    await keyed.claim(batched=batched)
    batched.claim.assert_awaited_once_with(ClaimRequest(1, 2, 3, 4, 5, open_tokens=[9], shards=1, member=7))
