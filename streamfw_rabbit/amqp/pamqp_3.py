"""Patches pamqp 3, which aiormq 6 needs. Delete this module when aiormq 6 is no longer supported."""

import re
import struct

from pamqp import constants, encode


def patch_pamqp() -> None:
    """Let pamqp 3 write what it would refuse and pamqp 4 writes. Does nothing to pamqp 4."""
    _allow_plus()
    _allow_negative_numbers()


def _allow_plus() -> None:
    """Let the names of queues and exchanges contain ``+``.

    We need that, because a dot in a group's name becomes ``+2E``.
    """
    for domain, pattern in constants.DOMAIN_REGEX.items():
        if not pattern.fullmatch("+"):
            # Adds "+" to the pattern's character class.
            constants.DOMAIN_REGEX[domain] = re.compile(pattern.pattern.replace("/", "/+"))


def _allow_negative_numbers() -> None:
    """Let tables have the numbers from -128 to -1, as in ``consumer_priority=-1``. pamqp 3 raises an error for them."""
    original = encode.table_integer

    def table_integer(value: int) -> bytes:
        try:
            return original(value)
        except struct.error:
            return b"b" + struct.pack(">b", value)  # AMQP's type "b": a signed byte

    # Patch only a version that has the fault.
    try:
        original(-1)
    except struct.error:
        encode.table_integer = table_integer
