"""Indents JSON from outside, such as a message's body, for people to read."""

from __future__ import annotations

import re
from itertools import accumulate
from typing import Final

import msgspec

_ALWAYS_INDENTED_DEPTH: Final = 8  # JSON up to this many levels is indented at any size
_MAX_DEPTH_TIMES_BYTES: Final = 4_000_000  # the limit for deeper JSON
_NON_STRUCTURAL_BYTES: Final = bytes(set(range(256)) - set(b'[]{}"'))
_DEPTH_CHANGES: Final = {ord("["): 1, ord("{"): 1, ord("]"): -1, ord("}"): -1}


def indent_json(encoded: bytes) -> str | None:
    """Return JSON with indentation, or None if it is no JSON. It stays in one line if it is so large and so deeply
    nested that the indentation would multiply its size."""
    try:
        compact = msgspec.json.format(encoded, indent=0)
        depth = _nesting_depth(compact)
        if depth > _ALWAYS_INDENTED_DEPTH and depth * len(compact) > _MAX_DEPTH_TIMES_BYTES:
            return compact.decode()
        return msgspec.json.format(compact, indent=2).decode()
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):  # the last one: nested too deeply
        return None


def _nesting_depth(valid_json: bytes) -> int:
    """Return how deeply valid JSON is nested, without decoding it. Brackets inside strings are removed first."""
    without_escapes = valid_json.replace(b"\\\\", b"").replace(b'\\"', b"")
    structure = without_escapes.translate(None, _NON_STRUCTURAL_BYTES).replace(b'""', b"")
    brackets = re.sub(rb'"[^"]*"', b"", structure)
    return max(accumulate(map(_DEPTH_CHANGES.__getitem__, brackets)), default=0)
