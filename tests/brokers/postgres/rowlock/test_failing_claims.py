"""What becomes of locked rows and their outcomes when a statement fails."""

import asyncio
from unittest.mock import AsyncMock, MagicMock, Mock, call

import pytest

from streamfw.broker import Settlement, Subscription
from streamfw.errors import BrokerRefused, BrokerUnavailable
from streamfw.outcome import ACK, RELEASE, Drop, Retry
from streamfw_postgres.consume.statements import Statements
from streamfw_postgres.queue import MAX_ROWLOCK_CLAIM_SECONDS
from streamfw_postgres.rowlock.attempt_journal import AttemptJournal
from streamfw_postgres.rowlock.locked_claims import OwnClaimConnection, write_nothing
from streamfw_postgres.rowlock.source import MessageTransaction, row_lock_source
from streamfw_postgres.rowlock.statements import LockStatements
from streamfw_postgres.sessions.dedicated import Cut
from tests.brokers.postgres.fakes import session, values_of
from tests.virtual_time import about, block, in_virtual_time, moment, now

SQL = Statements()
LOCKS = LockStatements()
LEASE = 30


def record(number, attempt=1, recovered=0, body=b"x"):
    return number, attempt, recovered, 0, 0.0, str(number), None, None, body, 99


def borrowed(connection):
    return Mock(run=lambda work: work(connection), statements=0, settings_sql="", close=AsyncMock())


class Process:
    """A source whose claims run on `connection`, and whose other statements run on `beside`."""

    def __init__(self, isolation="read_committed", **options):
        self.beside = session(value=lambda *_: [], row=lambda *_: (0, []), count=None, fetch=lambda *_: [], close=None)
        self.host = Mock(
            statements=SQL, shared=lambda _: self.beside, sessions=Mock(timeout=30, lent_count=0), closed=False
        )
        self.host.settings = Mock(schema="streamfw", poll=1, max_body=1000, pool_size=2)
        self.host.pool.isolation = isolation
        self.host.poller.next_at = 0
        self.source = row_lock_source(self.host, Subscription("q", attempts=3, **options), 1, LEASE, 1)
        self.journal = self.source.reader.locks.open_claims.journal
        self.source.reader.group.settle_connection = self.beside
        self.source.reader.messages._connection = self.journal._connection = self.beside
        self.connection = session(execute=None, fetch=None, fetchval=lambda _, ids, *__: ids, _get_statement=None)
        self.role = borrowed(self.connection)
        for holder in self.source.reader.locks.open_claims.connections.all:
            holder.borrowed = self.role

    async def claim(self, *records):
        self.connection.fetch.return_value = list(records)
        return (await self.source._claim(10, 10**8)).deliveries

    def cut(self):
        self.connection.add_termination_listener.call_args.args[0](self.connection)


@pytest.mark.parametrize(
    ("options", "expected"), [({}, True), ({"batch": 2}, False), ({"isolation": "serializable"}, False)]
)
@in_virtual_time
async def test_batches_and_serializable_handlers_do_not_run_in_the_transaction_of_their_claim(options, expected):
    assert Process(transactional=True, **options).source.reader.locks.locker.is_for_handlers is expected


@pytest.mark.parametrize(
    ("row", "is_locked"),
    [({"attempt": 3}, True), ({"attempt": 4}, False), ({"recovered": 1}, False), ({"body": None}, False)],
)
@in_virtual_time
async def test_rows_that_need_care_are_released_and_claimed_by_lease(row, is_locked):
    process = Process()
    assert [one.id for one in await process.claim(record(2), record(1, **row))] == [1, 2] * is_locked
    assert (
        (call("commit") in process.connection.execute.mock_calls) is process.role.return_session.called is not is_locked
    )
    assert process.beside.row.called is process.beside.fetch.called is not is_locked


@pytest.mark.parametrize("fault", ["cut", "suspended", "cut commit", "refused commit"])
@in_virtual_time
async def test_only_the_successes_of_a_lost_claim_count(fault, caplog):
    process = Process()
    source = process.source
    done, retried, succeeding, failing, unbegun = await process.claim(*map(record, range(1, 6)))
    source.pump.release = lambda drop: [unbegun]
    source._timing.start_tick()
    source.reader.cursors.claimed(0, 5, full=True)
    await source.settle([Settlement(done, ACK), Settlement(retried, Retry(after=1))])
    if fault == "cut":
        process.cut()
    elif fault == "suspended":
        block(LEASE + 1)
        source._check_leases()
    else:
        process.connection.execute.side_effect = Cut(fault) if fault == "cut commit" else BrokerRefused(fault)
        await asyncio.sleep(MAX_ROWLOCK_CLAIM_SECONDS + 0.001)
    assert [row.lost for row in (succeeding, failing, unbegun)] == [True] * 3
    assert (process.journal.cut_tokens, process.journal.unstarted_ids) == ({done.claim.journal_token}, {5})
    assert process.role.terminate.called is (fault != "cut")
    assert bool(source.claims.in_doubt.search_at) is (fault == "cut commit")
    assert source._timing.start_tick() is not None
    assert source.reader.cursors.ranges(now())[1] == [0], "the next claim must find the freed rows"
    assert "dead letters of 1 messages were lost" in caplog.text
    late = [Settlement(succeeding, ACK), Settlement(failing, Drop())]
    if fault == "refused commit":
        for use in (process.claim, lambda: source.settle(late)):
            with pytest.raises(BrokerRefused):
                await use()
    else:
        assert [error.delivery for error in await source.settle(late)] == [failing]
        assert process.beside.row.await_args.args[:2] == (SQL.end_late, [1, 3])


@pytest.mark.parametrize("fault", ["cut", "suspended", "journal"])
@in_virtual_time
async def test_a_claim_that_fails_before_its_handlers_counts_nothing(fault):
    process = Process()
    faults = {"cut": process.cut, "suspended": lambda: block(LEASE + 1), "journal": Mock(side_effect=Cut("cut"))}
    process.beside.value.side_effect = lambda *_: faults[fault]()
    with pytest.raises(BrokerUnavailable):
        await process.claim(record(1))
    (token,) = process.journal.void_tokens
    assert process.beside.count.mock_calls == [call(LOCKS.delete_entry, 1, token)] * (fault == "journal")
    assert not process.journal.cut_tokens
    assert process.role.terminate.called
    process.beside.value.side_effect = [[]]
    assert await process.claim(record(1))


@in_virtual_time
async def test_a_first_claim_that_the_journal_refuses_is_released():
    process = Process()
    process.journal.admit = AsyncMock(side_effect=[False, True])
    assert not await process.claim(record(1))
    process.connection.execute.assert_awaited_with("commit")
    assert await process.claim(record(1))


@in_virtual_time
async def test_a_release_ends_its_claim_at_once_and_the_other_rows_get_a_lease():
    process = Process()
    released, running = await process.claim(record(1), record(2))
    await process.source.settle([Settlement(released, RELEASE)])
    await moment()
    assert (running.claim.leased, running.claim.until) == (True, about(now() + LEASE / 0.75))
    process.connection.execute.assert_awaited_with("commit")


@in_virtual_time
async def test_closing_stores_which_handlers_were_interrupted():
    process = Process()
    _, running = await process.claim(record(1), record(2))
    running.interrupted = True
    await process.source.close()
    process.beside.count.assert_awaited_once_with(LOCKS.mark_interrupted, [2])
    process.host.notify_available.assert_called_once_with("q")
    process.role.close.assert_awaited_once()


@pytest.mark.parametrize("next_claim", [None, "a later claim"])
@in_virtual_time
async def test_the_end_of_a_lost_claim_keeps_no_session_and_disturbs_no_later_claim(next_claim):
    role = borrowed(session(execute=None, fetch=None))
    holder = OwnClaimConnection(role, Mock(), (), LEASE)
    await holder.fetch("")
    holder.claim = next_claim
    with pytest.raises(Cut):
        await holder.end("a lost claim", write_nothing)
    assert role.terminate.called is role.return_session.called is (next_claim is None)


@in_virtual_time
async def test_the_journal_remembers_a_cut_claim_until_all_its_rows_are_counted():
    role = session(row=[(1, [2]), (1, []), (0, [])])
    journal = AttemptJournal(role, LOCKS, 9)
    vars(journal).update(cut_tokens={1, 2}, void_tokens={3}, unstarted_ids={4})
    for _ in range(3):
        await journal.fold()
    assert values_of(role.row) == [(9, [1, 2], [3], [4]), (9, [2], [], [4]), (9, [], [], [])]


@pytest.mark.parametrize(
    ("answers", "error", "has_begun"),
    [([ConnectionError()], BrokerUnavailable, False), (["", asyncio.CancelledError()], asyncio.CancelledError, True)],
    ids=["begin is cut", "commit is cancelled"],
)
async def test_a_broken_transaction_of_a_handler_frees_its_row(answers, error, has_begun, monkeypatch):
    run_script = AsyncMock(side_effect=answers)
    for module in ("store.unit", "rowlock.transaction"):
        monkeypatch.setattr(f"streamfw_postgres.{module}.run_script", run_script)
    locks = Mock(leases_before_handling=False)
    holder = MagicMock(drop=AsyncMock(), connection=Mock(_con=None, is_closed=lambda: False))
    claim = Mock(lost=False)
    with pytest.raises(error):
        async with MessageTransaction(locks, AsyncMock(), Mock(), claim, holder) as unit:
            await unit.finish(ACK)
    locks.open_claims.lose.assert_called_once_with(claim)
    holder.drop.assert_awaited_once()
    assert locks.open_claims.mark_void.called is not has_begun
    assert holder.connection.terminate.called is has_begun
