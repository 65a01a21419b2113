"""The types that only pydantic knows work in a dataclass, or are refused before a message is lost."""

import re
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated, NewType

import msgspec
import pydantic
import pytest

from streamfw.codec import JsonCodec, MsgpackCodec, undecoded
from streamfw.codec.row_types import RowType
from streamfw.errors.message_errors import log_text_of


@dataclass
class Upload:
    path: Path
    sender: IPv4Address
    sizes: deque[int]
    start: bytes


@dataclass
class Page[T]:
    rows: deque[T]


UPLOAD = Upload(Path("a.png"), IPv4Address("192.0.2.1"), deque([1]), b"\x89")


@pytest.mark.parametrize("codec", [JsonCodec(), MsgpackCodec()], ids=["json", "msgpack"])
def test_they_arrive_beside_bytes(codec):
    assert codec.decoder(Upload)(codec.encode(UPLOAD)) == UPLOAD


def test_a_new_type_of_pydantic_leaves_the_form_of_bytes_alone():
    codec = JsonCodec()
    decode = codec.decoder(dict[NewType("UserId", pydantic.PositiveInt), bytes])
    assert decode(codec.encode({1: b"hi"})) == {1: b"hi"}


def test_a_type_need_not_be_hashable():
    assert JsonCodec().decoder(deque[Annotated[int, {"unit": "g"}]])(b"[1]") == deque([1])


def test_a_row_has_them_as_text_or_as_the_driver_made_them():
    row = {"path": "a.png", "sender": UPLOAD.sender, "sizes": [1], "start": b"\x89"}
    assert RowType(Upload).build(row) == UPLOAD


@pytest.mark.parametrize(
    "annotation",
    [deque[bytes], deque[NewType("Photo", bytes)], deque[Annotated[int, msgspec.Meta(gt=0)]], Page[int], Iterable[int]],
)
def test_a_type_that_would_arrive_changed_is_refused(annotation):
    with pytest.raises(TypeError, match=r"only in a pydantic model|nothing that becomes Iterable"):
        JsonCodec().decoder(annotation)


@pytest.mark.parametrize("pattern", [re.compile("a", re.IGNORECASE), re.compile(b"a")])
def test_a_pattern_that_would_arrive_changed_is_not_encoded(pattern):
    with pytest.raises(TypeError, match="no encoding"):
        JsonCodec().encode([pattern])


def test_the_log_names_the_kind_of_a_wrong_value():
    body = b'["hunter2"]'
    with pytest.raises(msgspec.ValidationError) as raised:
        JsonCodec().decoder(list[IPv4Address])(body)
    assert log_text_of(undecoded(raised.value, body)) == "the body cannot be decoded: ip_v4_address - at `$[0]`"
