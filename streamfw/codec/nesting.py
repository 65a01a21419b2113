"""Refuses a body that is nested too deeply to be decoded.

The stack limits the depth, and the decoder needs five times as much of it as the encoder. So a value can be encoded
that would only become a dead letter.
"""

from collections.abc import Callable
from typing import Final

import msgspec

DECODABLE_LEVELS: Final = 20_000  # with the usual stack of 8 MiB

# For each format, the bytes that cannot begin a list or a mapping.
_NOT_OPENING_IN_JSON: Final = bytes(set(range(256)) - set(b"[{"))
_NOT_OPENING_IN_MSGPACK: Final = bytes(set(range(256)) - {*range(0x80, 0xA0), *range(0xDC, 0xE0)})


def refuse_deep_json(body: bytes) -> None:
    """Raise `ValueError` if this JSON is nested too deeply."""
    _refuse_if_too_deep(body, _NOT_OPENING_IN_JSON, msgspec.json.decode)


def refuse_deep_msgpack(body: bytes) -> None:
    """Raise `ValueError` if this MessagePack is nested too deeply."""
    _refuse_if_too_deep(body, _NOT_OPENING_IN_MSGPACK, msgspec.msgpack.decode)


def _refuse_if_too_deep(body: bytes, not_opening: bytes, decode: Callable[[bytes], object]) -> None:
    if len(body.translate(None, not_opening)) <= DECODABLE_LEVELS:
        return
    try:
        decode(body)
    except RecursionError:
        raise ValueError("it is nested too deeply to be decoded: send a flat list instead") from None
    except msgspec.DecodeError, TypeError:
        pass  # A handler's type may allow what decoding without a type does not.
