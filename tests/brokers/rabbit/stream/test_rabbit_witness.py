"""Recognising a stream by the message that was read last."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from streamfw.brokerkit.watermark import Watermark
from streamfw_rabbit.stream.identity import IdentityTracker, SeenMessage, StreamIdentity
from streamfw_rabbit.stream.resume_point import ResumePoint


def seen(offset: int) -> SeenMessage:
    return SeenMessage(offset, f"m-{offset}", 1.0, b"%d" % offset)


def test_each_part_of_a_message_tells() -> None:
    one = seen(5).identity()
    assert one == seen(5).identity()
    others = [
        seen(6),
        seen(5)._replace(message_id="m-6"),
        seen(5)._replace(timestamp=2.0),
        seen(5)._replace(body=b"6"),
        seen(5)._replace(message_id="", body=b"m-55"),
    ]
    assert len({one, *(other.identity() for other in others)}) == 6
    assert seen(5)._replace(message_id="\udcff").identity() != one


@pytest.mark.parametrize(
    ("arrived", "first", "verdict"),
    [
        (seen(5), 0, "well"),
        (seen(5)._replace(body=b"new"), 0, "another"),
        (seen(5)._replace(body=b"new"), 5, "another"),
        (seen(6), 0, "another"),
        (seen(6), 6, "no telling"),
    ],
)
def test_a_reader_continues_only_behind_its_own_message(arrived: SeenMessage, first: int, verdict: str) -> None:
    point = ResumePoint(8, seen(5).identity())
    assert point.requested_offset == 5
    assert point.accept_first(arrived) == (verdict == "well")
    assert point.check_bounds(first, 20, now=0.0, timeout=1.0) == verdict


def test_as_text_and_back() -> None:
    one = seen(2**40).identity()
    assert len(one.to_text()) <= 60
    assert StreamIdentity.from_text(one.to_text(), 2**40 + 1, 10) == one


@pytest.mark.parametrize("text", [None, "", "4", "x:abc", "-1:abc", "10:abc", "11:abc", "4:abc", "²:abc"])
def test_what_does_not_serve_is_none(text: str | None) -> None:
    assert StreamIdentity.from_text(text, 10, 5) is None


@given(st.lists(st.one_of(st.integers(1, 4), st.lists(st.integers(0, 30), max_size=8)), max_size=40))
def test_what_is_stored_was_seen_and_lies_below_the_watermark(steps: list[int | list[int]]) -> None:
    mark, trail = Watermark(0), IdentityTracker()
    for step in steps:
        if isinstance(step, int):
            mark.hold(mark.end, step)
            trail.record_message(seen(mark.end - 1))
            assert trail.last == seen(mark.end - 1).identity()
        else:
            mark.resolve_all(sorted({offset for offset in step if offset < mark.end}))
        before = trail.stored
        trail.advance(mark.position)
        if trail.stored is not None:
            assert trail.stored == seen(trail.stored.offset).identity()
            assert trail.stored.offset < mark.position
            assert before is None or before.offset <= trail.stored.offset
        if mark.position == mark.end > 0:
            assert trail.stored == trail.last
