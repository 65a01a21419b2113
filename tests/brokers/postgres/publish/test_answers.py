"""Each message of a shared statement gets its own answer, and only stored ones wake subscribers."""

import asyncio
import random
from itertools import pairwise
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import asyncpg
import pytest

from streamfw.contracts.supervisor import Supervisor
from streamfw.errors import (
    BrokerClosed,
    BrokerRefused,
    BrokerUnavailable,
    OutcomeUnknown,
    Rejected,
    TooLarge,
    Unavailable,
    Unroutable,
    Unsupported,
)
from streamfw.errors.publishes import TransactionFailed
from streamfw.message import Outgoing, Unique
from streamfw_postgres.publish.drivers import connections_of
from streamfw_postgres.publish.emit_slots import CHECK_VALID_SECONDS, MISSING, READY, EmitSlots
from streamfw_postgres.publish.emitting import emit
from streamfw_postgres.publish.in_transaction import TransactionPublisher
from streamfw_postgres.publish.publisher import PostgresPublisher
from streamfw_postgres.publish.statements import cached_statements
from streamfw_postgres.sessions.dedicated import Cut
from tests.brokers.postgres.fakes import caused, session
from tests.virtual_time import block, in_virtual_time, moment, started

SQL = cached_statements("streamfw")
MAX_BODY = 10
KINDS = [
    ({}, None),
    ({"name": "other", "key": "é"}, None),
    ({"delay": 5}, None),
    ({"priority": -3}, None),
    ({"kept": False}, None),
    ({"name": "new"}, None),
    ({"name": "newer", "delay": 5}, None),
    ({"name": "unread", "kept": False}, Unroutable),
    ({"name": "mail"}, Unroutable),
    ({"name": "unregistered"}, Unavailable),
    ({"name": "removed"}, Unavailable),
    ({"body": bytes(MAX_BODY + 1)}, TooLarge),
    ({"key": "\0"}, Rejected),
    ({"name": "\ud800"}, Rejected),
    ({"priority": 2**30}, Rejected),
    ({"delay": 10**9}, Rejected),
]


def message(number=0, **fields):
    return Outgoing(**{"name": "q", "body": b"x", "message_id": str(number), **fields})


def check(sent, answer, kind):
    assert isinstance(answer, kind or type(None)), sent
    assert answer is None or (answer.name, answer.message_id) == (sent.name, sent.message_id)


class Server:
    """`stored`: the id, queue, priority and delay of each row."""

    def __init__(self):
        self.queues = {"q", "other"}
        self.stored = []
        self.groups = []
        self.woken = []
        self.error = None
        registering = Mock(new_sibling=lambda: Mock(fetch=lambda _, name: self.register(name)))
        self.publisher = PostgresPublisher(
            self, registering, SQL, MAX_BODY, lambda *told: self.woken.append(told), Supervisor()
        )
        self.host = Mock(
            settings=Mock(schema="streamfw", max_body=MAX_BODY), routes=None, pooled=False, ensure_queue=self.register
        )
        self.transaction = TransactionPublisher(self.host)

    async def register(self, name):
        if name == "unregistered":
            raise Cut("cut")
        self.queues |= {name} - {"removed", "mail"}

    async def value(self, _sql, names, ids, _keys, _headers, bodies, priorities, delays, queues):
        self.groups.append(len(ids))
        await asyncio.sleep(1)
        if self.error or b"bad" in bodies:
            raise self.error or caused(asyncpg.CheckViolationError("bad"))
        rows = zip(ids, names, priorities or [0] * len(ids), delays, strict=True)
        self.stored += [row for row in rows if row[1] in self.queues]
        own_tables = {"mail": "job"}
        return [value for name in queues if name not in self.queues for value in (name, own_tables.get(name))]

    async def count(self, sql, *values):
        if sql != SQL.publish_to_one_queue:
            values = values[-1], *[[one] for one in values[:-1]], None
        name, ids, *columns = values
        return not await self.value(sql, [name] * len(ids), ids, *columns, [0] * len(ids), [name])

    def fetchval(self, sql, *values):
        return (self.count if sql == SQL.publish_single else self.value)(sql, *values)

    async def publish(self, messages, in_transaction=False):
        if in_transaction:
            return await self.transaction.publish(self, messages)
        return await self.publisher.publish(messages) or [None] * len(messages)


@pytest.mark.parametrize("in_transaction", [False, True])
@in_virtual_time
async def test_random_concurrent_calls(in_transaction, monkeypatch):
    monkeypatch.setattr("streamfw_postgres.publish.publisher._MAX_BATCH_MESSAGES", 5)
    if in_transaction:
        kinds = [one for one in KINDS if one[0] != {"name": "unregistered"}] + [({"unique": Unique("\0")}, Rejected)]
    else:
        kinds = [*KINDS, ({"body": b"bad"}, Rejected)]
    chance = random.Random(1)
    for chosen in [[one] for one in kinds] + [chance.choices(kinds, k=14) for _ in range(20)]:
        server = Server()
        messages = [message(number, **fields) for number, (fields, _) in enumerate(chosen)]
        calls = [messages[start:end] for start, end in pairwise((0, 1, 3, 4, 14)) if messages[start:end]]
        found = await asyncio.gather(*(server.publish(some, in_transaction) for some in calls))
        stored = []
        for sent, answer, (_, kind) in zip(messages, [one for some in found for one in some], chosen, strict=True):
            check(sent, answer, kind)
            if kind is None:
                stored.append(sent)
        assert sorted(server.stored) == sorted((one.message_id, one.name, one.priority, one.delay) for one in stored)
        if in_transaction:
            server.transaction.committed()
            assert {one.args[0] for one in server.host.committed.mock_calls} == {one.name for one in stored}
        else:
            woken = [pair for queues, _ in server.woken for pair in queues.items()]
            assert {name for name, _ in woken} == {one.name for one in stored}
            assert {name for name, is_delayed in woken if is_delayed} == {one.name for one in stored if one.delay}


@pytest.mark.parametrize("limit", ["_MAX_BATCH_MESSAGES", "_MAX_BATCH_BYTES"])
@in_virtual_time
async def test_a_statement_has_a_limited_size(limit, monkeypatch):
    monkeypatch.setattr(f"streamfw_postgres.publish.publisher.{limit}", 3)
    server = Server()
    await asyncio.gather(server.publish([message()] * 7), *(server.publish([message()]) for _ in range(3)))
    await server.publish([message(body=b"large")] * 2)
    assert server.groups == [3, 3, 3, 1, *([2] if limit == "_MAX_BATCH_MESSAGES" else [1, 1])]


@in_virtual_time
async def test_only_a_single_message_wakes_just_the_owner_of_its_key():
    server = Server()
    first = message(key="a")
    for messages in (
        [first],
        [first, message(key="b")],
        [first, message(kept=False)],
        [first, message(body=b"bad"), message(key="b")],
    ):
        await server.publish(messages)
    assert [keys["q"] for _, keys in server.woken] == ["a", None, None, None]


@pytest.mark.parametrize("end", ["cancelled", "closed", "bug"])
@in_virtual_time
async def test_every_caller_gets_an_answer_when_sending_ends(end):
    server = Server()
    sent, cancelled, waiting = [await started(server.publish([message(number)])) for number in range(3)]
    cancelled.cancel()
    if end == "cancelled":
        server.publisher._sender.cancel()
    server.error = RuntimeError() if end == "bug" else BrokerClosed("closed")
    answers = await asyncio.gather(sent, waiting, return_exceptions=True)
    if end == "bug":
        assert answers == [server.error] * 2
    else:
        check(message(0), *answers[0], OutcomeUnknown)
        check(message(2), *answers[1], Unavailable)
        assert "may be stored" in str(answers[0][0])
    server.error = None
    await started(server.publish([message(3)]))
    for stored in ([], ["3"]):
        await server.publisher.close(0.6)
        assert [row[0] for row in server.stored] == stored


@in_virtual_time
async def test_a_cancelled_publish_in_a_transaction_leaves_only_its_own_statement_in_doubt():
    server = Server()
    first, unsent, sending, joined = [await started(server.publish([message(number)], True)) for number in range(4)]
    unsent.cancel()
    assert await first == [None]
    await moment()
    sending.cancel()
    check(message(3), *await joined, OutcomeUnknown)
    await server.transaction.end()
    assert all(await server.publish([message()], True))
    assert all(await server.transaction.emit(server, [message()], "g"))
    with pytest.raises(BrokerRefused, match="is over"):
        await server.transaction.execute(server, "", ())
    assert server.groups == [1, 2]


@in_virtual_time
async def test_messages_for_the_log_are_refused_by_name_while_their_slot_is_missing():
    slots = EmitSlots(Mock(max_body=MAX_BODY, log_host=None))
    source = Mock(slot_of=lambda _: "own")
    source.name = "b"
    slots.register(source, "g")
    messages = [message(1, key="\0"), message(2), message(3, name="b"), message(4, name="b"), message(5)]
    for state, advice in ((MISSING, "'own' is missing in this database"), ("wal_removed", "--drop own")):
        fetch = AsyncMock(side_effect=[2, 0, state])
        answers = await emit(fetch, messages, "g", slots)
        for sent, answer, kind in zip(messages, answers, [Rejected, None, Unroutable, Unroutable, None], strict=True):
            check(sent, answer, kind)
        assert advice in str(answers[2])
        assert not answers[2].lacks_subscriber, "allow_unroutable must not drop it"
        assert slots.needed == {"own"}
    assert await emit(AsyncMock(return_value=2), messages[2:4], "g", slots) == [None, None]
    assert slots.is_ready("own")


@in_virtual_time
async def test_a_publish_relies_on_the_last_answer_of_a_standby(monkeypatch):
    role = session(value=None, close=None, run=None)
    monkeypatch.setattr("streamfw_postgres.publish.emit_slots.DedicatedConnection", Mock(return_value=role))
    monkeypatch.setattr("streamfw_postgres.wal.slot_records.SlotRecords.read", AsyncMock(return_value=None))
    slots = EmitSlots(Mock(max_body=MAX_BODY, log_host="standby", schema="streamfw"))
    away = BrokerUnavailable("away")
    steps = [  # seconds before it, the standby's answers, whether the primary has a sign of the slot, the refusal
        (0, [away], False, "standby does not answer"),
        (0, [away], True, None),
        (CHECK_VALID_SECONDS + 1, [], False, None),
        (CHECK_VALID_SECONDS, [away], False, None),
        (3 * CHECK_VALID_SECONDS, [MISSING], True, "is missing on log_host standby"),
        (0, [away], True, "is missing"),
        (0, [READY], False, None),
        (CHECK_VALID_SECONDS - 1, [], False, None),
        (2, ["wal_removed"], False, "is lost"),
    ]
    for seconds, answers, role.run.return_value, refusal in steps:
        block(seconds)
        role.reset_mock()
        role.value.side_effect = answers
        fetch = AsyncMock(return_value=0)
        (answer,) = await emit(fetch, [message()], "g", slots)
        assert refusal in str(answer) if refusal else answer is None
        assert ("pg_replication_slots" in fetch.await_args.args[0]) is bool(refusal)
        assert role.value.await_count == role.close.await_count / 2 == len(answers)
        if answers:
            assert bool(slots.trouble.text) is role.terminate.called is (answers == [away])
    assert await emit(AsyncMock(return_value=1), [message()], "g", slots) == [None], "the primary has the slot"


def test_a_part_of_a_psycopg_connection_is_refused():
    with pytest.raises(Unsupported, match="pass its connection"):
        connections_of(SimpleNamespace(pgconn=None))


@in_virtual_time
async def test_each_message_of_a_transaction_gets_the_error_of_its_statement():
    server = Server()
    messages = [message(1), message(2)]
    errors = {
        Cut("cut"): OutcomeUnknown,
        asyncpg.CheckViolationError("bad"): Rejected,
        asyncpg.InFailedSQLTransactionError("aborted"): TransactionFailed,
    }
    for server.error, kind in errors.items():
        for sent, answer in zip(messages, await server.publish(messages, True), strict=True):
            check(sent, answer, kind)
    server.error = None
    server.host.ensure_queue = AsyncMock(side_effect=BrokerUnavailable("away"))
    refused, stored = await server.publish([message(1, name="new"), message(2)], True)
    assert "away" in str(refused)
    assert stored is None
