"""Headers are a complete mapping of text, whatever a broker delivers in them."""

import copy
import pickle

import pytest

from streamfw.message import Headers

PAIRS = {
    "none": (),
    "plain": (("a", b"1"), ("b", b"2")),
    "repeated": (("a", b"1"), ("b", b"2"), ("a", b"3")),
    "null": (("a", b"1"), ("gone", None)),
    "only null": (("gone", None),),
    "null at last": (("a", b"1"), ("a", None)),
    "null at first": (("a", None), ("a", b"1")),
    "not UTF-8": (("a", b"\xff\x00"), ("b", b"2")),
}


@pytest.mark.parametrize("pairs", PAIRS.values(), ids=PAIRS)
def test_all_ways_to_read_it_agree(pairs: tuple[tuple[str, bytes | None], ...]) -> None:
    headers = Headers.of(pairs)
    names = list(headers)
    assert dict(headers) == {name: headers[name] for name in names} == dict(headers.items())
    assert list(headers.values()) == [headers[name] for name in names]
    assert len(headers) == len(names) == len(set(names))
    assert bool(headers) == bool(names)
    for name in ("a", "b", "gone", "other"):
        assert (name in headers) == (name in names) == (headers.get(name) is not None)
        assert (headers.raw(name) is not None) == (name in names)
    assert headers == dict(headers)


def test_bytes_that_are_not_text_survive_a_copy() -> None:
    headers = Headers.of((("a", b"\xff\x00"), ("b", "ü".encode())))
    assert Headers(dict(headers)).pairs == headers.pairs


def test_surrogates_that_stand_for_no_byte_are_refused() -> None:
    with pytest.raises(ValueError, match="lone surrogates"):
        Headers({"a": "\ud800"})


def test_a_change_is_refused_because_messages_share_them():
    headers = Headers({"a": "1"})
    with pytest.raises(AttributeError, match="merged"):
        headers.pairs += (("b", b"2"),)
    assert pickle.loads(pickle.dumps(headers)) == copy.deepcopy(headers) == Headers({"a": "1"})


def test_a_subclass_keeps_its_own_attributes():
    class Signed(Headers):
        def __init__(self, pairs, signer):
            self.pairs, self.signer = pairs, signer

    headers = Signed((("a", b"1"),), "shop")
    for one in (headers, copy.copy(headers)):
        assert (one["a"], one.signer) == ("1", "shop")
