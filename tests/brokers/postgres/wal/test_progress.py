"""The finished beginning of a transaction, without a server."""

import random
from itertools import takewhile

import pytest

from streamfw_postgres.wal.pgoutput import LogicalMessage, Transaction
from streamfw_postgres.wal.positions import ReaderPositions
from streamfw_postgres.wal.progress import Bookmark, TransactionProgress

LARGE = Transaction(lsn=900, committed_at=5.0, xid=7)


def change(place, lsn, transaction=LARGE):
    return LogicalMessage("sold", b"", transaction, place, lsn)


def skipped(bookmark, changes):
    progress = TransactionProgress()
    progress.resume(bookmark)
    return list(filter(progress.should_skip, changes))


@pytest.mark.parametrize("seed", range(20))
def test_exactly_the_settled_beginning_is_skipped(seed):
    chance = random.Random(seed)
    positions = ReaderPositions(0)
    changes = []
    for first in range(0, 50, 5):  # the places in between are those of unwanted changes
        run = [change(place, place // 3) for place in range(first, first + chance.randint(1, 5))]
        positions.progress.add(positions.allocate_numbers(len(run)), run)
        changes += run
    positions.track_allocated()
    settled = set()
    for number in sorted(range(len(changes)), key=lambda number: number + chance.uniform(0, 12)):
        settled.add(changes[number])
        positions.settle([number])
        positions.confirm()
        assert skipped(positions.progress.bookmark, changes) == list(takewhile(settled.__contains__, changes))
    assert not positions.progress.runs


@pytest.mark.parametrize("other", [Transaction(800, 5.0, 7), Transaction(900, 6.0, 7), Transaction(900, 5.0, 8)])
def test_nothing_is_skipped_after_another_transaction(other):
    assert not skipped(Bookmark(900, 5.0, 7, place=5, lsn=50), [change(0, 10, other), change(0, 10)])


def test_a_later_change_is_not_skipped_if_the_server_now_sends_fewer_before_it():
    assert not skipped(Bookmark(900, 5.0, 7, place=5, lsn=50), [change(0, 60)])
