"""Claims start behind the finished rows, and go back for each row that appears before that place."""

import pytest

from streamfw_postgres.consume.claim_cursors import ClaimCursors
from streamfw_postgres.consume.keyed_starts import ClaimReport, KeyedCursors
from streamfw_postgres.schema.fair import FIRST_TURN


def starts_of(ranges):
    """Return the id after which each known priority is read."""
    return {priority: low for priority, low, _ in zip(*ranges, strict=True) if priority >= -(2**31)}


def survey(arrived=(), skipped=()):
    return ClaimReport(True, "snapshot", list(arrived), list(skipped))


def test_a_short_claim_starts_where_claims_did_a_moment_ago():
    starts = ClaimCursors()
    for second, expected in enumerate([{}, {0: 10}, {0: 20}], 1):
        starts.claimed(0, 10 * second, full=False)
        assert starts_of(starts.ranges(second)) == starts_of(starts.ranges(second + 0.05)) == expected
    starts.claimed(0, 5, full=True)
    assert starts_of(starts.ranges(3)) == {0: 30}
    starts.record_empty_claim()
    assert starts_of(starts.ranges(3)) == {0: 20}
    starts.clear()
    assert starts_of(starts.ranges(4)) == {}


@pytest.mark.parametrize("by_tick", [False, True])
@pytest.mark.parametrize("kind", [ClaimCursors, KeyedCursors])
def test_all_later_claims_go_back_for_the_rows_of_each_priority(kind, by_tick):
    starts = kind()
    for second, priority in enumerate((0, 5, 9, 9), 1):
        starts.claimed(priority, 100, full=False)
        starts.ranges(second)
    if by_tick:
        starts.apply_tick([0, 5], [40, 100])
    else:
        for priority, row in ((0, 40), (0, 60), (5, 100), (9, 200)):
            starts.rewind_to(priority, row)
    for second in (4, 5, 6):
        ranges = starts.ranges(second) if kind is ClaimCursors else starts.before_claim(second, 0, set())
        assert starts_of(ranges) == {0: 39, 5: 99, 9: 100}


def test_the_first_64_priorities_have_a_start_that_goes_on_moving():
    starts = ClaimCursors()
    starts.apply_tick(range(64), [1] * 64)
    for priority in range(70):
        starts.claimed(priority, 7, full=True)
    assert starts_of(starts.ranges(1)) == dict.fromkeys(range(64), 7)


def test_each_tenth_claim_begins_with_another_priority():
    starts = ClaimCursors()
    for priority in (1, 2, 3):
        starts.claimed(priority, 10 * priority, full=True)
    claims = [list(zip(*starts.ranges(1), strict=True)) for _ in range(30)]
    assert all(sorted(claim) == claims[0] for claim in claims)
    assert {number: claim[0][0] for number, claim in enumerate(claims, 1) if claim != claims[0]} == {
        10: 2,
        20: 3,
        30: 1,
    }
    assert [starts.other_priority() for _ in range(10)] == [None] * 9 + [2]


@pytest.mark.parametrize(
    ("event", "start"),
    [
        (lambda starts: None, 210),
        (lambda starts: setattr(starts, "has_neighbours", False), 120),
        (lambda starts: starts.record_empty_claim(), 10),
        (lambda starts: starts.rewind_to(0, 50), 49),
        (lambda starts: starts.apply_tick([0], [50]), 49),
        (lambda starts: starts.apply_tick([5], [50]), 120),
    ],
)
def test_only_a_full_claim_beside_other_processes_jumps_over_their_rows(event, start):
    starts = ClaimCursors()
    starts.has_neighbours = True
    starts.claimed(0, 10, full=True, first=1)
    starts.ranges(1)
    starts.claimed(0, 120, full=True, first=110)
    event(starts)
    assert starts_of(starts.ranges(2))[0] == start
    assert starts.may_have_skipped_rows is (start == 210)
    starts.apply_tick([], [])
    assert not starts.may_have_skipped_rows


def test_a_short_claim_of_a_fair_queue_starts_at_the_turn_that_publishers_know():
    starts = ClaimCursors()
    starts.fair_time = FIRST_TURN + 3
    starts.claimed(FIRST_TURN + 8, 50, full=True)
    assert starts_of(starts.ranges(1)) == {FIRST_TURN + 8: 50}
    starts.record_empty_claim()
    assert starts_of(starts.ranges(2)) == {FIRST_TURN + 3: 2**63 - 1}


def test_claims_go_back_for_each_key_that_they_have_passed_over():
    starts = KeyedCursors()
    starts.newest_id = 90

    def claim(passed, last, full=True, shards=0b11, **found):
        begun = starts_of(starts.before_claim(0, shards, set(passed)))
        starts.after_claim(survey(**found), [(5, last + 1), (0, last), (0, last - 1)], full)
        return begun

    claim("", 10)
    assert starts.snapshot == "snapshot"
    assert claim("ab", 20) == {0: 10, 5: 11}
    assert claim("abc", 30, full=False) == {0: 20, 5: 21}
    assert claim("abc", 95) == {0: 90, 5: 90}
    assert claim("ab", 25) == {0: 20, 5: 21}
    assert claim("abc", 96, arrived=[(5, 4)]) == {0: 90, 5: 90}, "their backlog is not read again"
    assert claim("", 40) == {0: 10, 5: 3}
    assert claim("", 50, skipped=[(0, 45, "d"), (0, 55, "e")]) == {0: 40, 5: 41}
    assert claim("de", 60) == {0: 55, 5: 51}
    assert claim("d", 70) == {0: 40, 5: 41}
    assert claim("d", 80, shards=0b01) == {0: 70, 5: 71}
    assert claim("abcd", 10) == {0: 0, 5: 0}, "a new shard"
    starts.clear()
    assert claim("abcd", 10) == {0: 0, 5: 0}


def test_rows_from_before_a_queue_was_fair_precede_its_turns():
    starts = KeyedCursors()
    starts.before_claim(0, 1, set())
    starts.after_claim(survey(), [(0, 3), (FIRST_TURN + 1, 9)], is_full=True)
    for _ in range(20):
        assert list(starts_of(starts.before_claim(0, 1, set())).items()) == [(0, 3), (FIRST_TURN + 1, 9)]
