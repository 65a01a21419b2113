"""Mends pamqp 3, which aiormq 6 needs. Delete this module when aiormq 6 is no longer supported."""

from __future__ import annotations

import re
import struct

from pamqp import constants, encode


def mend_pamqp() -> None:
    """Let pamqp 3 write what it would refuse and pamqp 4 writes. Does nothing to pamqp 4."""
    _allow_plus()
    _allow_negative_numbers()


def _allow_plus() -> None:
    """Let names have a ``+``, as the queue of a group with a dot does."""
    for kind, legal in constants.DOMAIN_REGEX.items():
        if not legal.fullmatch("+"):
            constants.DOMAIN_REGEX[kind] = re.compile(legal.pattern.replace("/", "/+"))


def _allow_negative_numbers() -> None:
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
