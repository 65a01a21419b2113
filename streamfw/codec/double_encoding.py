"""Recognises a payload that was turned into text before it was published, so that the codec encoded it again.

For example, ``publish(json.dumps(order))`` sends a JSON string that contains JSON. The handler's decoder then only says
that it expected an object and got `str`. `double_encoding_hint` adds the likely cause to that error.
"""

import re
from contextlib import suppress
from typing import Final

import msgspec

_BODY_IS_TEXT_ERROR: Final = re.compile(r"got `str`$|^Input should be (an object|a valid).* - at `\$`$")
"""Matches the errors by which msgspec and pydantic report that the whole body is text."""


def double_encoding_hint(error_text: str, body: object) -> str:
    """Return advice to append to a decoder's error, if the body is text that spells an object or a list. Else ""."""
    text = _decode_as_text(body).strip() if _BODY_IS_TEXT_ERROR.search(error_text) else ""
    if text.startswith(("{'", "[{'", "['")):  # single quotes come from Python's repr
        return "; the payload seems to have gone through str(): give the value itself, because streamfw encodes it"
    if text[:1] + text[-1:] in ("{}", "[]"):  # the first and the last character
        return (
            "; the payload was encoded twice, by json.dumps() or model_dump_json() and then by the codec: give the "
            "value itself, because streamfw encodes it, or give finished JSON as bytes"
        )
    return ""


def _decode_as_text(body: object) -> str:
    """Return the text that is the whole body in JSON or MessagePack, or an empty one."""
    if isinstance(body, bytes | bytearray | memoryview):
        for decode in (msgspec.json.decode, msgspec.msgpack.decode):
            with suppress(msgspec.DecodeError, UnicodeDecodeError):
                return decode(body, type=str)
    return ""
