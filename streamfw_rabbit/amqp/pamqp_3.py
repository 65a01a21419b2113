"""Mends pamqp 3, which aiormq 6 needs. Delete this module when aiormq 6 is no longer supported."""

from __future__ import annotations

import struct

from pamqp import encode

__all__ = ["mend_negative_numbers"]


def mend_negative_numbers() -> None:
    """Let tables have the numbers from -128 to -1, as in ``consumer_priority=-1``. pamqp 3 raises an error for them."""
    written = encode.table_integer

    def table_integer(value: int) -> bytes:
        try:
            return written(value)
        except struct.error:
            return b"b" + struct.pack(">b", value)

    try:
        written(-1)
    except struct.error:
        encode.table_integer = table_integer
