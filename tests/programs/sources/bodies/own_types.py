"""Types of the program that both libraries understand."""

import collections
import dataclasses
import enum
from typing import NamedTuple, NewType, TypedDict


class Size(enum.Enum):
    SMALL = "small"


class Level(enum.IntEnum):
    HIGH = 3


class Colour(enum.StrEnum):
    RED = "red"


class Extra(enum.Flag):
    MILK = 1
    SUGAR = 2


class Right(enum.IntFlag):
    READ = 1
    WRITE = 2


@dataclasses.dataclass
class Line:
    item: str


class Point(NamedTuple):
    x: int
    y: float


class Address(TypedDict):
    city: str


@dataclasses.dataclass
class Page[T]:
    rows: list[T]


Pair = collections.namedtuple("Pair", "left right")
CustomerId = NewType("CustomerId", int)
type Scores = list[float]
