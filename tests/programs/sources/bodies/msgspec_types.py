"""Each type of the page "Supported Types" in msgspec's manual, with a sample in JSON.

`Ext` is left out, because JSON has no form for it.
"""

from collections import abc
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from types import NoneType
from typing import Annotated, Any, Literal
from uuid import UUID

import attrs
import msgspec
import own_types


class Customer(msgspec.Struct, rename="camel"):
    first_name: str
    nickname: str | msgspec.UnsetType = msgspec.UNSET


@attrs.define
class Parcel:
    grams: int


TYPES = {
    "None": (NoneType, "null"),
    "bool": (bool, "true"),
    "int": (int, "9007199254740993"),
    "float": (float, "0.1"),
    "str": (str, '"thé ☕"'),
    "bytes": (bytes, '"/wA="'),
    "bytearray": (bytearray, '"/wA="'),
    "tuple": (tuple[int, str], '[1, "a"]'),
    "list": (list[int], "[1, 2]"),
    "dict": (dict[int, str], '{"1": "a"}'),
    "set": (set[int], "[1, 2]"),
    "frozenset": (frozenset[int], "[1, 2]"),
    "Raw": (msgspec.Raw, '{"a":1}'),
    "Struct": (Customer, '{"firstName": "Ada"}'),
    "datetime": (datetime, '"2027-01-09T10:20:30.000400+02:30"'),
    "date": (date, '"2027-01-09"'),
    "time": (time, '"10:20:30"'),
    "timedelta": (timedelta, '"P400DT30.5S"'),
    "UUID": (UUID, '"c4524ac0-e81e-4aa8-a595-0aec605a659a"'),
    "Decimal": (Decimal, '"4.20"'),
    "Enum": (own_types.Size, '"small"'),
    "IntEnum": (own_types.Level, "3"),
    "StrEnum": (own_types.Colour, '"red"'),
    "Flag": (own_types.Extra, "3"),
    "IntFlag": (own_types.Right, "3"),
    "dataclass": (own_types.Line, '{"item": "tea"}'),
    "Any": (Any, '{"a": [1, null]}'),
    "Union": (int | str, '"1"'),
    "Literal": (Literal["a", "b"], '"b"'),
    "NewType": (own_types.CustomerId, "7"),
    "TypeAliasType": (own_types.Scores, "[1, 2.5]"),
    "NamedTuple": (own_types.Point, "[1, 2]"),
    "namedtuple": (own_types.Pair, "[1, 2]"),
    "TypedDict": (own_types.Address, '{"city": "Oslo"}'),
    "Generic": (own_types.Page[float], '{"rows": [1]}'),
    "Meta": (Annotated[int, msgspec.Meta(gt=0)], "1"),
    "Collection": (abc.Collection[int], "[1]"),
    "Sequence": (abc.Sequence[int], "[1]"),
    "MutableSequence": (abc.MutableSequence[int], "[1]"),
    "AbstractSet": (abc.Set[int], "[1]"),
    "MutableSet": (abc.MutableSet[int], "[1]"),
    "Mapping": (abc.Mapping[str, int], '{"a": 1}'),
    "MutableMapping": (abc.MutableMapping[str, int], '{"a": 1}'),
    "attrs": (Parcel, '{"grams": 250}'),
}


def can_hold(container, name):
    return name != "Raw" or container in ("model", "dataclass", "list")  # msgspec decodes it nowhere else


def can_write(container, name):
    return True


def model_of(field_type, tag=None):
    return msgspec.defstruct("Order", [("value", field_type)], tag=tag)


def union_of(field_type):
    return model_of(field_type | None, tag="order") | msgspec.defstruct("Cancelled", [], tag="cancelled")


def decode(text, annotation):
    return msgspec.json.decode(text, type=annotation)
