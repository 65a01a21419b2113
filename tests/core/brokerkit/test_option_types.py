"""Options are judged by their annotations, also those of another package's broker."""

from decimal import Decimal
from typing import Annotated, Literal

import msgspec
import pytest
from msgspec import Meta

from streamfw.brokerkit import option_mistakes

type Port = Annotated[int, Meta(ge=1, le=9)]


class Measured(float):
    """Like numpy's `float64`."""


def mistakes(annotation, value):
    return option_mistakes(msgspec.defstruct("Settings", [("size", annotation)])(value))


@pytest.mark.parametrize(
    ("annotation", "right", "wrong", "text"),
    [
        (Annotated[int, Meta(ge=1, le=9)], 9, 0, "a whole number from 1 to 9 is needed"),
        (Annotated[int, Meta(ge=1)] | None, None, True, "a whole number of at least 1 is needed"),
        (Port, 1, 0, "a whole number from 1 to 9 is needed"),
        (Annotated[float, Meta(ge=0)], Measured(2), float("nan"), "a number of at least 0 is needed"),
        (float, 2, Decimal(2), "a number is needed"),
        (bool, False, "no", "True or False is needed"),
        (Literal["b", "a"], "a", "\ud800", "one of b, a is needed"),
        (Literal[1, 2], 1, 3, "one of 1, 2 is needed"),
        (Annotated[str, Meta(pattern="^a", description="an a is needed")], "a", "b", "an a is needed"),
        (Annotated[float, Meta(gt=0, le=60)], 60, 0, "> 0"),
        (Annotated[int, Meta(le=9)], 9, 10, "<= 9"),
        (Annotated[int, Meta(ge=1, lt=9)], 8, 9, "<= 8"),
        (Annotated[int, Meta(ge=1), Meta(le=9)], 1, 0, ">= 1"),
        (Annotated[int, "a comment"], 1, "x", "Expected `int`"),
        (Annotated[list[str], Meta(min_length=1)], ["a"], [], "length >= 1"),
    ],
)
def test_a_wrong_value_is_told_what_is_needed(annotation, right, wrong, text):
    assert mistakes(annotation, right) == []
    (mistake,) = mistakes(annotation, wrong)
    assert mistake.startswith(f"size={wrong!r}: ")
    assert text in mistake
