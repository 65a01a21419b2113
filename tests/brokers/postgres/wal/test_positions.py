"""The positions of a log that may be confirmed."""

import itertools
import math

from streamfw_postgres.wal.positions import ReaderPositions
from streamfw_postgres.wal.timelines import TimelineHistory


def _given(positions: ReaderPositions, count: int) -> list[int]:
    numbers = [positions.allocate_numbers() for _ in range(count)]
    assert positions.track_allocated() == count
    return numbers


def test_a_transaction_is_confirmed_when_all_before_it_are_settled() -> None:
    positions = ReaderPositions(0)
    first, second = _given(positions, 3), _given(positions, 2)
    positions.end_transaction(500)
    assert not positions.is_in_transaction
    positions.settle(second)
    assert (positions.confirm(), positions.unsettled_count, positions.all_settled) == (0, 3, False)
    positions.settle(first)
    assert (positions.confirm(), positions.all_settled) == (500, True)
    _given(positions, 1)
    assert positions.is_in_transaction


def test_no_transaction_is_confirmed_while_one_of_its_changes_is_open() -> None:
    transactions = {10: {0, 1}, 20: {2}, 30: set(), 40: {3, 4}}
    for order in itertools.permutations(range(5)):
        positions, unsettled = ReaderPositions(0), set(order)
        for end, changes in transactions.items():
            _given(positions, len(changes))
            positions.end_transaction(end)
        for number in order:
            first_open = min(end for end, changes in transactions.items() if changes & unsettled)
            assert (positions.confirm(), positions.all_settled) == (first_open - 10, False)
            assert [positions.is_settled_until(n) for n in range(6)] == [n <= min(unsettled) for n in range(6)]
            positions.settle([number])
            unsettled.remove(number)
        assert (positions.confirm(), positions.all_settled) == (40, True)


def test_an_old_transaction_that_comes_again_moves_nothing_back() -> None:
    """After a lost connection, the server sends again what it does not know to be confirmed."""
    positions = ReaderPositions(0)
    assert positions.record_if_new(100, 0)
    positions.settle(_given(positions, 1))
    positions.end_transaction(150)
    assert positions.confirm() == 150
    assert not positions.record_if_new(100, 0)
    assert not positions.record_if_new(50, 7)
    positions.end_transaction(60)
    positions.end_transaction(150)
    assert (positions.confirm(), positions.all_settled) == (150, True)
    assert positions.record_if_new(200, 0)


def test_what_has_to_be_finished_before_another_reader_continues() -> None:
    """Transactions of 3, 2 and 2 changes."""
    positions = ReaderPositions(0)
    for count, end in ((3, 10), (2, 20), (2, 30)):
        _given(positions, count)
        positions.end_transaction(end)
    assert positions.end_of_partly_settled() == 0
    positions.settle([0, 1])
    assert positions.end_of_partly_settled() == 3
    positions.settle([4])
    assert positions.end_of_partly_settled() == 5, "the second one is partly settled"
    positions.settle([2, 3])
    assert positions.confirm() == 20
    assert positions.end_of_partly_settled() == 5
    _given(positions, 2)
    positions.settle([8])
    assert positions.end_of_partly_settled() == math.inf, "the last one has not ended"


def test_message_ids_tell_shards_and_servers_apart() -> None:
    positions = ReaderPositions(2)
    positions.history = TimelineHistory(0xABC, (1, 2), (0, 0x100))
    assert positions.message_id(0x50, 3) == "abc.1.50.3.2"
    assert positions.message_id(0x150, 0) == "abc.2.150.0.2"
    positions.history = TimelineHistory(0xABC, (1, 2, 3), (0, 0x100, 0x120))
    assert positions.message_id(0x150, 0) == "abc.3.150.0.2"


def test_numbers_are_not_used_again() -> None:
    """A handler of a lost change may end late, and must not settle another change."""
    positions = ReaderPositions(0)
    lost = _given(positions, 3)
    positions.reset()
    new = _given(positions, 3)
    positions.end_transaction(100)
    assert not {*lost} & {*new}
    positions.settle(lost)
    assert (positions.confirm(), positions.unsettled_count) == (0, 3)
    positions.settle(new)
    assert (positions.confirm(), positions.unsettled_count) == (100, 0)
