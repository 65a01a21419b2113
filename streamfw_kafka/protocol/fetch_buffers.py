"""Takes fetched records out of aiokafka's buffers, batch by batch.

aiokafka passes each record through a generator, and builds a `ConsumerRecord` for it in Python. That costs five times
as much as parsing. The parser's own records have the same attributes except ``topic`` and ``partition``, and a list of
headers. `test_kafka_fetch_buffers.py` compares what is read here with what aiokafka reads.

`FetchBuffers` replaces the dict in which aiokafka's fetcher keeps a `FetchResult` per partition. This module also
repeats aiokafka's rules for skipping aborted transactions and control batches, in `readable_batches`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain, islice
from typing import Any, Final, TypeAlias

from aiokafka import TopicPartition
from aiokafka.consumer.fetcher import READ_COMMITTED, FetchResult
from aiokafka.errors import CorruptRecordException

RecordConverter: TypeAlias = Callable[[TopicPartition, Iterable[Any]], "list[Any]"]
"""Converts each record of a partition to something with its ``offset``."""

_ABORT_MARKER: Final = b"\0\0"  # the type in the key of a control record, after two bytes for its version
_FETCH_API_KEY: Final = 1
# Byte positions in a batch of any format. The length has 4 bytes, and counts what follows it. The format is Kafka's
# "magic" byte, and is 2 today.
_LENGTH_AT = 8
_FORMAT_AT = 16


class FetchBuffers(dict[TopicPartition, Any]):
    """The fetched records of a consumer by partition. Replaces the dict of aiokafka's fetcher."""

    def __init__(self, convert: RecordConverter) -> None:
        self._convert = convert

    def __setitem__(self, tp: TopicPartition, fetched: Any) -> None:
        """Store a fetch result, and replace its ``getall`` by the faster `_take`."""
        if type(fetched) is FetchResult:  # otherwise it is an error
            records = chain.from_iterable(readable_batches(tp, fetched._partition_records))
            fetched.getall = partial(self._take, tp, fetched, records)
        super().__setitem__(tp, fetched)

    def failed_partitions(self) -> list[TopicPartition]:
        """Return the partitions whose records have raised an error. aiokafka removes other ended buffers at once."""
        return [tp for tp, fetched in self.items() if type(fetched) is FetchResult and not fetched.has_more()]

    def _take(
        self, tp: TopicPartition, fetched: Any, records: Iterator[Any], max_records: int | None = None
    ) -> list[Any]:
        """Take up to `max_records` records in one step, and move the consumer's position.

        Replaces `FetchResult.getall`.
        """
        if not fetched.has_more() or not fetched.check_assignment(tp):
            return []
        try:
            taken = self._convert(tp, islice(records, max_records))
        except BaseException:
            # Ends this buffer. Otherwise the next call would go on after the lost records.
            fetched._partition_records = None
            raise
        may_have_more = len(taken) == max_records
        if may_have_more:
            fetched._partition_records.next_fetch_offset = taken[-1].offset + 1
        fetched._update_position()
        if not may_have_more:
            fetched._partition_records = None  # tells aiokafka that this buffer is used up
        return taken


def separate_formats(client: Any) -> None:
    """Apply `cut_at_format_change` to the fetch responses of an aiokafka client."""
    send = client.send

    async def fetch(node: int, request: Any, **options: object) -> Any:
        response = await send(node, request, **options)
        for _, results in response.topics:
            for index, result in enumerate(results):
                if result[-1]:  # the last field has the records' bytes
                    results[index] = (*result[:-1], cut_at_format_change(result[-1]))
        return response

    def send_separated(node: int, request: Any, **options: object) -> object:
        return (fetch if request.API_KEY == _FETCH_API_KEY else send)(node, request, **options)

    client.send = send_separated


def cut_at_format_change(data: bytes) -> bytes:
    """Return the fetched batches up to the first change from an old message format to today's.

    aiokafka's C code parses all batches in the format of the first one, and would call the later ones damaged. The next
    fetch gets the rest.
    """
    position = 0
    # Skip over the batches of an old format.
    while position + _FORMAT_AT < len(data) and data[position + _FORMAT_AT] < 2:
        position += _LENGTH_AT + 4 + int.from_bytes(data[position + _LENGTH_AT : position + _LENGTH_AT + 4])
    return data[:position] if position else data


def readable_batches(tp: TopicPartition, response: Any) -> Iterator[Iterable[Any]]:
    """Yield the records of each batch that may be read, and move the position of `response` past each finished batch.

    `response` is aiokafka's `PartitionRecords`. Control batches are left out, and with ``read_committed`` so are
    aborted ones.
    """
    batches = response._records
    while batches.has_next():
        batch = batches.next_batch()
        if response._check_crcs and not batch.validate_crc():
            raise CorruptRecordException(f"Invalid CRC - {tp}")
        old_format = batch.producer_id is None
        aborted = not old_format and response._isolation_level == READ_COMMITTED and _is_aborted(batch, response)
        if not (aborted or batch.is_control_batch):
            next_offset = response.next_fetch_offset
            # The server sends whole batches, so the first one may start before the requested offset.
            if old_format or batch.base_offset < next_offset:
                yield (record for record in batch if record.offset >= next_offset)
            else:
                yield batch
        response.next_fetch_offset = batch.next_offset


def _is_aborted(batch: Any, response: Any) -> bool:
    """Follow the aborted transactions up to this batch, and return whether it belongs to one."""
    response._consume_aborted_up_to(batch.base_offset)
    if batch.is_control_batch and _ends_aborted(batch):
        response._aborted_producers.discard(batch.producer_id)
    return bool(batch.is_transactional) and batch.producer_id in response._aborted_producers


def _ends_aborted(control: Any) -> bool:
    """Return whether a control batch ends its producer's aborted transaction, if there is one.

    Kafka's log cleaner leaves an empty batch in the place of an old marker, and aiokafka's own check raises an error
    for that.
    """
    marker = next(control, None)
    return marker is None or (marker.key or b"")[2:4] == _ABORT_MARKER
