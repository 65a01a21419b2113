"""The size of a shown body does not depend on its nesting, or on what is left out."""

import json

import pytest

from streamfw.message import Message
from streamfw.observe.messages import MAX_SHOWN_CHARS, body_of
from streamfw.util.json_text import indent_json

DEEP = b"[" * 400 + b"1," * 40_000 + b"1" + b"]" * 400


@pytest.mark.slow
@pytest.mark.parametrize("text", ["[" * 50_000, '\\"[' * 50_000, "\\"], ids=["brackets", "quotes", "backslash"])
def test_only_nesting_keeps_json_in_one_line(text):
    assert indent_json(json.dumps([text, 1]).encode()) == json.dumps([text, 1], indent=2)
    closing = json.dumps(text.replace("[", "]")).encode()
    deep = indent_json(b"[" + closing + b"," + DEEP + b"]")
    assert "\n" not in deep and json.loads(deep)[1] == json.loads(DEEP)


@pytest.mark.parametrize("unit", [b"x", "я".encode(), "😀".encode(), b"\xff"])
def test_a_page_gets_only_the_start_of_a_body(unit):
    text = body_of(Message(name="", body=b'"' + unit * 2_000_000 + b'"'))
    assert len(text) == MAX_SHOWN_CHARS + 1
    assert text.startswith("b'" if unit == b"\xff" else f'"{unit.decode()}')
