"""The requests in a journal. They are a stored format, together with the rules of `machine`.

`streamfw.contracts.logs` explains addresses and key hashes. It also has `Scan`, the request with the tag 1, because a
log returns it. Times are microseconds. A claim's number is chosen by its process.
"""

from __future__ import annotations

from typing import Annotated, Final, TypeAlias
from zlib import crc32

import msgspec

from streamfw.contracts.logs import Count, Scan
from streamfw.errors import BrokerRefused

VERSION: Final = 1
"""The first byte of each row and snapshot. Any change of the rules needs a new one."""

Int64: TypeAlias = Annotated[int, msgspec.Meta(ge=-(2**62), le=2**63 - 1)]
"""A number in a snapshot that can still be stored after rows have changed it."""
ClaimNumber: TypeAlias = Annotated[int, msgspec.Meta(ge=1, le=2**63 - 1)]
Micros: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=10**16)]
Held: TypeAlias = tuple[int, int, int]
"""The claim and the address of the last message that a process has of a key, and how many it has."""


class _Request(msgspec.Struct, array_like=True, omit_defaults=True, gc=False):
    pass


class Refill(_Request, tag=2):
    """Gives parked keys all their addresses from `first` to before `end`."""

    first: Count
    end: Count
    addresses: dict[int, list[Count]]


class Claim(_Request, tag=3):
    """Leases up to `limit` messages, one per key and turn. A repeat returns the same lease.

    With a `run`, it is ordered: it takes at most so many messages of a key, and locks the key. `greedy`: each key gives
    all that fit. With `follows`, it only continues keys that its process holds.
    """

    claim: ClaimNumber
    limit: Count
    lease: Micros
    run: Count = 0
    greedy: bool = False
    follows: list[Held] = []


class Finish(_Request, tag=4):
    """Ends messages. `late`: also those that the claim has lost."""

    claim: ClaimNumber
    addresses: list[int]
    late: bool = True


class Return(_Request, tag=5):
    """Makes messages available after `pause`. None: the whole lease. Unless `counted`, the attempt is taken back."""

    claim: ClaimNumber
    addresses: list[int] | None = None
    pause: Micros = 0
    counted: bool = False
    holds_key: bool = True


class Renew(_Request, tag=6):
    """Lets a whole lease end `lease` from now."""

    claim: ClaimNumber
    lease: Micros


class Extend(_Request, tag=7):
    """Gives one message a lease of its own. `late`: also if the claim has lost it."""

    claim: ClaimNumber
    address: int
    lease: Micros
    late: bool = False


class Note(_Request, tag=8):
    """Sets the counts of a claimed message."""

    claim: ClaimNumber
    address: int
    attempts: Count
    recovered: Count


class Trim(_Request, tag=9):
    """Forgets the waiting messages of a partition before address `start`, because the log has dropped them."""

    start: Count


class Seek(_Request, tag=10):
    """Restarts partitions at these addresses. With an `epoch`, it applies only after exactly `seeks` earlier ones."""

    addresses: list[Count]
    epoch: str = ""
    seeks: Count = 0


Request: TypeAlias = Scan | Refill | Claim | Finish | Return | Renew | Extend | Note | Trim | Seek


class Row(msgspec.Struct, array_like=True, gc=False):
    """Concurrent requests of one process. `digest` is that of its replica after row `seen`."""

    writer: int
    seen: int
    digest: int
    requests: list[Request]


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Row).decode


def check_version(data: bytes) -> None:
    """Raise `BrokerRefused` for a row or snapshot with rules that this release does not know."""
    if data and data[0] > VERSION:
        raise BrokerRefused(
            f"a shared reader's journal has format {data[0]}, and this release knows {VERSION}: upgrade streamfw"
        )


def validate(requests: list[Request]) -> None:
    """Raise `ValueError` for requests that replicas could not read. Such a row would stop all of them."""
    try:
        _decode(_encode(Row(0, 0, 0, requests)))
    except (msgspec.MsgspecError, OverflowError, TypeError) as error:
        raise ValueError(f"invalid request to a shared reader: {error}") from None


def sealed(payload: bytes) -> bytes:
    """Return the payload behind the version and its checksum."""
    return bytes([VERSION]) + crc32(payload).to_bytes(4) + payload


def opened(data: bytes) -> bytes:
    """Undo `sealed`. Raises `ValueError` for damaged data, and `BrokerRefused` for a newer version."""
    check_version(data)
    payload = data[5:]
    if data[1:5] != crc32(payload).to_bytes(4):
        raise ValueError("wrong checksum")
    return payload


def encode_row(row: Row) -> bytes:
    """Return a row as it is stored."""
    return sealed(_encode(row))


def decode_row(data: bytes) -> Row:
    """Undo `encode_row`. Raises like `opened`."""
    try:
        return _decode(opened(data))
    except msgspec.DecodeError as error:
        raise ValueError(str(error)) from error
