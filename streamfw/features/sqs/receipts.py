"""Receipt handles: a claim, an address and a time, signed with the queue's secret. Any server accepts them."""

from __future__ import annotations

from hashlib import blake2s
from hmac import compare_digest
from struct import Struct
from typing import Final

from streamfw.features.shared.reader import Receipt

from .errors import SqsError, missing, shown

_FIELDS: Final = Struct(">qqq")


class Handles:
    """The handles of one queue. Times are microseconds since 1970."""

    def __init__(self, secret: bytes) -> None:
        self._keyed = blake2s(key=secret, digest_size=12)

    def _signature(self, data: bytes) -> bytes:
        state = self._keyed.copy()
        state.update(data)
        return state.digest()

    def write(self, claim: int, address: int, received: int) -> str:
        """Return a handle."""
        data = _FIELDS.pack(claim, address, received)
        return (data + self._signature(data)).hex()

    def read(self, handle: str) -> tuple[Receipt, int]:
        """Undo `write`, or raise `SqsError`."""
        if not handle:
            raise missing("ReceiptHandle")
        try:
            raw = bytes.fromhex(handle)
        except ValueError:
            raw = b""
        data = raw[: _FIELDS.size]
        if not compare_digest(raw[_FIELDS.size :], self._signature(data)):
            raise SqsError("ReceiptHandleIsInvalid", f"{shown(handle)} is not a valid receipt handle for this queue.")
        claim, address, received = _FIELDS.unpack(data)
        return (claim, address), received


def claim_for(attempt: str) -> int:
    """Return the number of the claim with this ``ReceiveRequestAttemptId``."""
    return int.from_bytes(blake2s(attempt.encode(), digest_size=8).digest()) >> 1 | 1
