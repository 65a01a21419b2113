"""Refuses JSON that is nested too deeply to be decoded.

The stack limits the depth, and the decoder needs five times as much of it as the encoder. So a value can be encoded
that would only become a dead letter.
"""

from typing import Final

import msgspec

MIN_DEEP_BYTES: Final = 40_000  # the brackets of 20,000 levels, which the usual stack of 8 MiB can decode
_USUAL_LEVELS: Final = 16
_SQUARE_BRACKETS: Final = bytes.maketrans(b"{}", b"[]")
_OTHER_BYTES: Final = bytes(set(range(256)) - set(b"[]{}"))


def refuse_deep_json(body: bytes) -> None:
    """Raise `ValueError` if this JSON is nested too deeply. A flat body is not decoded for that."""
    brackets = body.translate(_SQUARE_BRACKETS, _OTHER_BYTES)
    for _ in range(_USUAL_LEVELS):
        if len(brackets) < MIN_DEEP_BYTES:
            return
        brackets = brackets.replace(b"[]", b"")  # removes the innermost level
    try:
        msgspec.json.decode(body)
    except RecursionError:
        raise ValueError("it is nested too deeply to be decoded: send a flat list instead") from None
    except msgspec.DecodeError:
        pass  # A handler's type may allow what decoding without a type does not, such as a huge number.
