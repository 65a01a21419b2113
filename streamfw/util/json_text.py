"""Lays out foreign JSON for people."""

from __future__ import annotations

import re
from itertools import accumulate
from typing import Final

import msgspec

_SHALLOW: Final = 8  # levels that are indented at any size
_BUDGET: Final = 4_000_000  # levels times bytes, for deeper JSON
_NO_STRUCTURE: Final = bytes(set(range(256)) - set(b'[]{}"'))
_STEPS: Final = {ord("["): 1, ord("{"): 1, ord("]"): -1, ord("}"): -1}


def indented(encoded: bytes) -> str | None:
    """Return JSON with indentation, or None if it is no JSON. It stays in one line if it is so large and so deeply
    nested that the indentation would multiply its size."""
    try:
        line = msgspec.json.format(encoded, indent=0)
        depth = _depth(line)
        if depth > _SHALLOW and depth * len(line) > _BUDGET:
            return line.decode()
        return msgspec.json.format(line, indent=2).decode()
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):  # the last one: nested too deeply
        return None


def _depth(valid: bytes) -> int:
    without_escapes = valid.replace(b"\\\\", b"").replace(b'\\"', b"")
    structure = without_escapes.translate(None, _NO_STRUCTURE).replace(b'""', b"")
    brackets = re.sub(rb'"[^"]*"', b"", structure)
    return max(accumulate(map(_STEPS.__getitem__, brackets)), default=0)
