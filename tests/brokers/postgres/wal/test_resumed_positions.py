"""After a new connection, the last seen transaction proves that the server still has the same log."""

import pytest

from streamfw_postgres.wal.pgoutput import ChangedRow, Relation, Transaction
from streamfw_postgres.wal.positions import ReaderPositions

TABLE = Relation(1, "public", "sale", "d", ())
LAST = Transaction(lsn=200, committed_at=5.0, xid=7)
LONE_MESSAGE = Transaction(lsn=200, committed_at=0.0, xid=0)


def events_of(*transactions):
    return [TABLE, *(ChangedRow("insert", TABLE, transaction, 0, b"") for transaction in transactions)]


def resumed(last, start):
    positions = ReaderPositions(0)
    positions.record_latest(events_of(Transaction(150, 4.0, 6), last))
    positions.resume(start)
    return positions


@pytest.mark.parametrize(
    ("last", "start", "awaited"),
    [(LAST, 200, LAST), (LAST, 201, None), (LONE_MESSAGE, 199, LONE_MESSAGE), (LONE_MESSAGE, 200, None)],
)
def test_a_transaction_is_awaited_only_if_the_server_sends_it_again(last, start, awaited):
    assert resumed(last, start).awaited_transaction == awaited


@pytest.mark.parametrize("other", [Transaction(200, 6.0, 7), Transaction(200, 5.0, 8), Transaction(201, 5.0, 7)])
def test_another_transaction_in_its_place_shows_another_log(other):
    assert not resumed(LAST, 100).check_continuity(events_of(other))


def test_a_transaction_stays_awaited_over_a_second_lost_connection():
    positions = resumed(LAST, 100)
    assert positions.check_continuity(events_of(LONE_MESSAGE), position=200)
    positions.record_latest(events_of(LONE_MESSAGE))

    positions.resume(100)
    assert positions.awaited_transaction == LAST
    assert not positions.check_continuity([], position=201)
    assert positions.check_continuity(events_of(LAST))
    assert positions.awaited_transaction is None


def test_an_idle_part_of_the_old_log_is_not_confirmed_on_a_new_connection():
    """A restored server may have written changes there."""
    positions = ReaderPositions(0)
    positions.end_transaction(210)
    positions.confirm()
    positions.confirmed = 900  # as after a keepalive
    positions.resume(100)
    assert positions.confirm() == 210
