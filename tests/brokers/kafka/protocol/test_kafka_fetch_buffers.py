"""`FetchBuffers` reads the same records as aiokafka, without a Python call for each."""

import gc
import struct
import sys
from typing import Any

import pytest
from aiokafka import TopicPartition
from aiokafka.consumer.fetcher import FetchResult, PartitionRecords
from aiokafka.consumer.subscription_state import Assignment
from aiokafka.errors import CorruptRecordException
from aiokafka.record.default_records import DefaultRecordBatchBuilder
from aiokafka.record.legacy_records import LegacyRecordBatchBuilder
from aiokafka.record.memory_records import MemoryRecords
from aiokafka.record.util import calc_crc32c
from hypothesis import given
from hypothesis import strategies as st

from streamfw_kafka.consume.partition import OwnedPartition, delivery_factory
from streamfw_kafka.protocol.fetch_buffers import FetchBuffers, RecordConverter, cut_at_format_change

TP = TopicPartition("orders", 0)
CONTROL = 0x20


def batch(base: int, deltas: list[int], producer: int = -1, marker: int | None = None, cut: int = 0) -> bytes:
    """`marker`: 0 aborts, and 1 commits. `cut`: records that compaction has removed from the end."""
    builder = DefaultRecordBatchBuilder(2, 0, producer >= 0, producer, 0, 0, 1 << 20)
    for delta in deltas:
        builder.append(delta, 1, b"key" if marker is None else struct.pack(">hh", 0, marker), b"value", [])
    raw = bytearray(builder.build())
    struct.pack_into(">q", raw, 0, base)
    struct.pack_into(">i", raw, 23, deltas[-1] + cut)
    if marker is not None:
        raw[22] |= CONTROL
    struct.pack_into(">I", raw, 17, calc_crc32c(bytes(raw[21:])))
    return bytes(raw)


def fetched(
    log: bytes,
    make: RecordConverter | None,
    start: int = 0,
    aborted: list[tuple[int, int]] | None = None,
    isolation: int = 1,
) -> tuple[Any, Any]:
    """Return a response and the state of its partition. Without `make`, it is aiokafka's own."""
    assignment = Assignment([TP])
    assignment.state_value(TP).seek(start)
    records = PartitionRecords(TP, MemoryRecords(log), aborted, start, None, None, True, isolation)
    result = FetchResult(TP, assignment=assignment, partition_records=records, backoff=0)
    if make is not None:
        FetchBuffers(make)[TP] = result
    return result, assignment.state_value(TP)


def as_list(tp: TopicPartition, records: Any) -> list[Any]:
    return list(records)


@pytest.mark.long
@given(
    steps=st.lists(
        st.tuples(
            st.sampled_from([-1, 1, 2]), st.sampled_from([None, None, 0, 1]),
            st.sets(st.integers(0, 5), min_size=1).map(sorted), st.integers(0, 1),
        ),
        max_size=10,
    ),
    start=st.integers(0, 5), most=st.none() | st.integers(1, 7), isolation=st.integers(0, 1),
)  # fmt: skip
async def test_records_and_positions_are_those_of_aiokafka(
    steps: list[tuple[int, int | None, list[int], int]], start: int, most: int | None, isolation: int
) -> None:
    log, end, begun, aborted = batch(0, [0, 1, 3, 5]), 6, {}, []
    for producer, marker, deltas, cut in steps:
        if marker is None or producer < 0:
            begun.setdefault(producer, end)
            log += batch(end, deltas, producer, cut=cut)
            end += deltas[-1] + cut + 1
            continue
        log += batch(end, [0], producer, marker)
        end += 1
        if (first := begun.pop(producer, None)) is not None and marker == 0:
            aborted.append((producer, first))

    def read(make: RecordConverter | None) -> list[object]:
        (result, state), seen = fetched(log, make, start, aborted, isolation), []
        while result.has_more():
            seen.append(([record.offset for record in result.getall(most)], state.position))
        return seen

    assert read(as_list) == read(None)


async def test_nothing_is_read_behind_damage() -> None:
    damaged = batch(2, [0, 1])[:-1] + b"\7"
    result, state = fetched(batch(0, [0, 1]) + damaged + batch(4, [0]), None)
    buffers = FetchBuffers(as_list)
    buffers[TP] = result
    assert (len(result.getall(1)), buffers.failed_partitions()) == (1, [])
    with pytest.raises(CorruptRecordException):
        result.getall(5)
    assert (buffers.failed_partitions(), result.getall(5), state.position) == ([TP], [], 1)


async def test_a_record_becomes_a_delivery_without_a_python_call() -> None:
    make, part = delivery_factory("key", bundled=True), OwnedPartition(TP, 0, 0, 0)

    def calls(count: int) -> int:
        result, _ = fetched(batch(0, [*range(count)]), lambda tp, records: make(part, records))
        events: list[str] = []
        gc.disable()  # the finalizers of earlier tests' objects would count as calls
        sys.setprofile(lambda frame, event, argument: events.append(event))
        try:
            deliveries = result.getall(500)
        finally:
            sys.setprofile(None)
            gc.enable()
        assert len(deliveries) == count
        return events.count("call")

    assert calls(200) == calls(100)


def emptied(raw: bytes) -> bytes:
    """Return a batch as the cleaner leaves it: only its header."""
    head = bytearray(raw[:61])
    struct.pack_into(">i", head, 8, 49)
    struct.pack_into(">i", head, 57, 0)
    struct.pack_into(">I", head, 17, calc_crc32c(bytes(head[21:])))
    return bytes(head)


@pytest.mark.parametrize("isolation", [0, 1])
async def test_emptied_batches_and_unknown_control_records_are_passed_over(isolation: int) -> None:
    log = emptied(batch(0, [0], 1, marker=1)) + emptied(batch(1, [0, 1])) + batch(3, [0])
    log += batch(4, [0], 2) + batch(5, [0], 2, marker=77) + batch(6, [0], 2) + emptied(batch(7, [0], 2, marker=0))
    log += batch(8, [0], 2) + emptied(batch(9, [0], 2, marker=1))
    result, state = fetched(log, as_list, aborted=[(2, 4)], isolation=isolation)
    assert [record.offset for record in result.getall()] == ([3, 8] if isolation else [3, 4, 6, 8])
    assert state.position == 10


async def test_old_formats_end_before_the_first_batch_of_todays() -> None:
    builder = LegacyRecordBatchBuilder(0, 0, 1 << 20)
    builder.append(0, timestamp=None, key=None, value=b"old")
    old, new = bytes(builder.build()), batch(1, [0])
    assert (cut_at_format_change(old + new), cut_at_format_change(new + new)) == (old, new + new)
    result, _ = fetched(old, lambda tp, records: delivery_factory(None, False)(OwnedPartition(tp, 0, 0, 0), records))
    assert [(one.body, one.timestamp) for one in result.getall()] == [(b"old", 0.0)]
