"""Reads records whose header names are not valid UTF-8.

The server accepts such records. aiokafka decodes the names while it reads a batch, and raises `UnicodeDecodeError` from
``getmany``. The position stays in front of the batch, so one such record stops its partition for good. After
`tolerate_undecodable_headers`, the names are read with surrogate escapes, like keys.
"""

from __future__ import annotations

import itertools
import struct
from collections.abc import Iterator
from typing import Any, Final

import msgspec
from aiokafka.consumer import fetcher
from aiokafka.errors import CorruptRecordException
from aiokafka.record import default_records
from aiokafka.record.memory_records import MemoryRecords
from aiokafka.record.util import decode_varint

_LENGTH_AT: Final = 8  # a batch starts with its first offset (8 bytes) and the length of the rest (4 bytes)
_OVERHEAD: Final = 12


def tolerate_undecodable_headers() -> None:
    """Read such records in all consumers of this process from now on. Call it after one has raised an error, and repeat
    its ``getmany``. It costs 0.04 us per record, so it is off until then."""
    fetcher.MemoryRecords = TolerantRecords


class Record(msgspec.Struct, gc=False):
    """The same fields as aiokafka's record."""

    offset: int
    timestamp: int
    timestamp_type: int
    key: bytes | None
    value: bytes | None
    headers: list[tuple[str, bytes | None]]
    checksum: None = None


class TolerantRecords:
    """The records of one partition in a fetch response. Replaces aiokafka's `MemoryRecords`."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._records = MemoryRecords(data)
        self._at = 0

    def has_next(self) -> bool:
        """Return whether there is another batch."""
        there: bool = self._records.has_next()
        return there

    def size_in_bytes(self) -> int:
        """Return the size of all batches."""
        return len(self._data)

    def next_batch(self) -> Any:
        """Return the next batch, or None."""
        batch = self._records.next_batch()
        if batch is None:
            return None
        (length,) = struct.unpack_from(">i", self._data, self._at + _LENGTH_AT)
        start = self._at
        self._at = self._at + _OVERHEAD + length
        return _Batch(batch, memoryview(self._data)[start : self._at])


class _Batch:
    """A batch of aiokafka that reads its records with escapes where needed."""

    def __init__(self, batch: Any, data: memoryview) -> None:
        self._batch = batch
        self._bytes = data

    def __getattr__(self, name: str) -> Any:
        return getattr(self._batch, name)

    def __next__(self) -> Any:  # called for control batches
        return next(self._batch)

    def __iter__(self) -> Iterator[Any]:
        read = 0
        try:
            for record in self._batch:
                yield record
                read += 1
        except UnicodeDecodeError:
            pass
        except CorruptRecordException as error:  # aiokafka without its C extension
            if not isinstance(error.__cause__, UnicodeDecodeError):
                raise
        else:
            return
        yield from itertools.islice(_read(self._bytes), read, None)


def _read(data: memoryview) -> Iterator[Record]:
    """Yield the records of a batch (Kafka documentation, "Message Format")."""
    batch = default_records._DefaultRecordBatchPy(data)
    batch._maybe_uncompress()
    buffer = batch._buffer
    at = batch._pos
    count = batch._num_records
    appended = batch.max_timestamp if batch.timestamp_type == batch.LOG_APPEND_TIME else None

    def number() -> int:
        nonlocal at
        value, at = decode_varint(buffer, at)
        return int(value)

    def some() -> bytes | None:
        nonlocal at
        length = number()
        if length < 0:
            return None
        start = at
        at = at + length
        return bytes(buffer[start:at])

    for _ in range(count):
        number()  # length
        number()  # attributes, unused
        time = number()
        offset = number()
        key = some()
        value = some()
        headers = [((some() or b"").decode("utf-8", "surrogateescape"), some()) for _ in range(number())]
        stamp = batch.first_timestamp + time if appended is None else appended
        yield Record(batch.base_offset + offset, stamp, batch.timestamp_type, key, value, headers)
