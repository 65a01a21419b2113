"""Which claims and acknowledgements share a statement, and which go alone."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import asyncpg
import pytest

from streamfw.contracts.leases import Claim
from streamfw.contracts.supervisor import Supervisor
from streamfw.errors import BrokerClosed, BrokerUnavailable
from streamfw_postgres.consume.batching import (
    LONG_SCAN_PAGES,
    MAX_ACK_DELAY,
    STUCK_SECONDS,
    BatchedQueue,
    StatementBatcher,
)
from streamfw_postgres.consume.claim_requests import ClaimRequest
from streamfw_postgres.sessions.dedicated import Cut
from tests.brokers.postgres.fakes import caused, locked
from tests.virtual_time import about, in_virtual_time, moment, now, started


class Server:
    """Each queue has two rows. Only even ids can be acknowledged."""

    def __init__(self, keyed=False, members=1, finds_much=True):
        self.last_duration = 0.002
        self.pages = 1
        self.error = None
        self.sent = []
        self.batcher = StatementBatcher(
            Mock(timeout=60), "", Mock(members=members, finds_much=finds_much), keyed, Supervisor()
        )
        self.batcher.connection = self

    async def fetch(self, _sql, *values):
        self.sent.append(values)
        ids, _, consumers, *_ = values
        await asyncio.sleep(self.last_duration)
        if self.error:
            raise self.error
        rows = [(consumer, f"{consumer}{letter}") for letter in "ab" for consumer in consumers]
        return [*rows, (*[None] * 10, [one for one in ids if one % 2 == 0], [self.pages] * len(consumers))]

    def claim(self, consumer):
        return asyncio.create_task(self.batcher.claim(request(consumer)))

    def ack(self, *ids):
        return asyncio.create_task(
            self.batcher.acknowledge([SimpleNamespace(id=one, claim=Claim(7, 0)) for one in ids], (8, 9))
        )


def request(consumer):
    return ClaimRequest(consumer, 10, 20, 30, 40, [50 + consumer], 60, 70, deadline=100 - consumer)


def answer(consumer):
    return [(f"{consumer}a",), (f"{consumer}b",)], 1


@pytest.mark.parametrize(("keyed", "last"), [(False, (98,)), (True, ((60, 60), (70, 70), (8,), (9,)))])
@in_virtual_time
async def test_each_caller_gets_its_part_of_one_statement(keyed, last):
    server = Server(keyed, finds_much=False)
    calls = server.ack(8), server.claim(1), server.claim(2), server.claim(1), server.ack(1, 2), server.ack(4, 6)
    assert await asyncio.gather(*calls) == [None, answer(1), answer(2), None, 1, 2]
    assert server.sent == [([1, 2, 4, 6], [7], (1, 2), (10, 10), (20, 20), (30, 30), (40, 40), [51, 52], *last)]


@pytest.mark.parametrize("keyed", [False, True])
@in_virtual_time
async def test_acknowledgements_wait_briefly_for_a_claim(keyed):
    server = Server(keyed)
    for event, wait in [
        (list, MAX_ACK_DELAY),
        (server.batcher.flush_acks, 0.01),
        (lambda: server.claim(1), 0.01),
        (list, MAX_ACK_DELAY),
    ]:
        began = now()
        first = server.ack(2)
        await asyncio.sleep(0.01)
        second = await started(server.ack(4))
        event()
        assert await first == await second == 1
        assert now() - began == about(wait + server.last_duration)
    assert [len(values) for values in server.sent] == [12 if keyed else 9] * 4


@pytest.mark.parametrize(("gap", "acknowledged"), [(0.002, 1), (0.02, None)])
@in_virtual_time
async def test_they_wait_only_if_claims_are_frequent(gap, acknowledged):
    server = Server(finds_much=False)
    server.last_duration = gap
    for _ in range(60):
        await server.claim(1)
    assert await server.ack(2) == acknowledged


@in_virtual_time
async def test_nobody_waits_behind_a_stuck_statement():
    server = Server()
    for _ in range(2):
        server.last_duration = 0.1
        assert await server.claim(1) == answer(1)
        server.last_duration = 5
        began = now()
        stuck = await started(server.claim(1))
        for _ in range(2):
            assert await asyncio.gather(server.claim(2), server.ack(2)) == [None, None]
            assert now() - began == about(STUCK_SECONDS)
        assert await stuck == answer(1)
    assert len(server.sent) == 4


@pytest.mark.parametrize(
    ("error", "goes_alone", "lasts"),
    [
        (locked(), True, False),
        (caused(asyncpg.InsufficientPrivilegeError("pg_stat_get_xact_blocks_fetched")), True, True),
        (caused(asyncpg.AdminShutdownError("shut down"), Cut), False, False),
        (BrokerUnavailable("away"), False, False),
    ],
)
@in_virtual_time
async def test_the_parts_of_a_failed_statement_go_alone_if_it_had_no_effect(error, goes_alone, lasts, caplog):
    server = Server()
    server.error = error
    for _ in range(2):
        cancelled, *calls = server.claim(1), server.claim(2), server.ack(2)
        await moment()
        cancelled.cancel()
        assert await asyncio.gather(*calls, return_exceptions=True) == [None if goes_alone else error] * 2
    assert BatchedQueue(server.batcher).is_open is not lasts
    assert caplog.text.count("each queue claims by itself") == lasts


@in_virtual_time
async def test_closing_answers_every_caller():
    server = Server()
    sent = await started(server.claim(1))
    waiting = await started(asyncio.gather(server.claim(2), server.ack(2)))
    await server.batcher.close()
    with pytest.raises(BrokerClosed):
        await sent
    assert await waiting == await asyncio.gather(server.claim(3), server.ack(2)) == [None, None]


@pytest.mark.parametrize(("keyed", "rest"), [(False, 0), (True, 0.02)])
@in_virtual_time
async def test_members_that_divide_the_keys_leave_time_to_each_other(keyed, rest):
    server = Server(keyed, members=5)
    server.last_duration = 0.01
    began = now()
    for _ in range(3):
        await server.claim(1)
    assert now() - began == about(3 * server.last_duration + rest)


@in_virtual_time
async def test_a_queue_with_many_dead_rows_claims_alone_for_a_while():
    server = Server()
    queue = BatchedQueue(server.batcher)
    for server.pages, rows in ((None, None), (LONG_SCAN_PAGES, answer(1)[0]), (50, answer(1)[0])):
        assert queue.is_open
        assert await queue.claim(request(1)) == rows
    assert queue.claim_count == 2
    for is_open in (False, True):
        await asyncio.sleep(6)
        assert queue.is_open is is_open
