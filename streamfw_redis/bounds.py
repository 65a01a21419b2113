"""Keeps requests within the 3,999 arguments that ElastiCache Serverless allows.

A plain command is sent in parts. A script must stay atomic, so its arguments are folded into a few long ones.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, TypeVar

from .wire import Argument

T = TypeVar("T")
MOST_ARGUMENTS: Final = 3960  # leaves room for the words of a command, and for the keys that every script has
_PIECE: Final = 512 * 1024  # bytes; below the lowest proto-max-bulk-len

UNFOLD_LUA: Final = """
local ARGV, folded, offset = {}, table.concat(ARGV), 1
while offset <= #folded do ARGV[#ARGV + 1], offset = struct.unpack('>I4c0', folded, offset) end
"""


def folded(arguments: Iterable[Argument]) -> list[bytes]:
    """Return the arguments as `UNFOLD_LUA` reads them: each behind its length, and the whole cut into pieces."""
    whole = bytearray()
    for argument in arguments:
        value = str(argument).encode() if isinstance(argument, (str, int)) else argument
        whole += len(value).to_bytes(4, "big")
        whole += value
    return [bytes(piece) for piece in parts(whole, _PIECE)]


def parts(items: Sequence[T], size: int) -> list[Sequence[T]]:
    """Divide items into parts of at most `size`."""
    return [items[first : first + size] for first in range(0, len(items), size)]
