"""SendMessage and its batch."""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import sha256

from streamfw.errors import Rejected
from streamfw.message import Outgoing, new_message_id

from . import contents
from .attributes import MIB
from .batches import Result, batch_answer, check_batch, single_answer
from .errors import SqsError, invalid, missing, ranged
from .queues import Call, Queue
from .shapes import Send, SendBatch


async def send_message(call: Call, request: Send) -> object:
    queue = await call.queues.at(request.queue_url)
    if queue.fifo and request.message_group_id is None:
        raise missing("MessageGroupId")
    return single_answer(await _send(queue, [request], [_size(request)], call.trace))


async def send_message_batch(call: Call, request: SendBatch) -> object:
    queue = await call.queues.at(request.queue_url)
    check_batch(request.entries)
    sizes = list(map(_size, request.entries))
    if sum(sizes) > MIB:
        raise SqsError("BatchRequestTooLong", f"A batch has at most {MIB} bytes. You have sent {sum(sizes)}.")
    return batch_answer(request.entries, await _send(queue, request.entries, sizes, call.trace))


def _size(entry: Send) -> int:
    values = entry.message_attributes
    return len(entry.message_body.encode()) + (contents.attributes_size(values) if values else 0)


async def _send(queue: Queue, entries: Sequence[Send], sizes: Sequence[int], trace: bytes) -> list[Result]:
    results: list[Result] = []
    messages = []
    tokens = []
    answers = []
    for entry, size in zip(entries, sizes, strict=True):
        token = _token(queue, entry) if queue.fifo else None  # its errors fail the whole batch
        try:
            message, answer = _prepare(queue, entry, size, trace)
        except SqsError as error:
            results.append(error)
            continue
        messages.append(message)
        tokens.append(token)
        answers.append(answer)
        results.append(answer)
    try:
        stored = await queue.stored.append(messages, tokens) if messages else ()
    except Rejected as error:
        raise SqsError("InvalidParameterValueException", f"{error}.") from None
    for answer, sent in zip(answers, stored, strict=True):
        answer["MessageId"] = sent.message_id
        if queue.fifo:
            answer["SequenceNumber"] = str(sent.sequence)
    return results


def _token(queue: Queue, entry: Send) -> str:
    """Complete the deduplication id of an entry, and return it with its scope."""
    if entry.message_group_id is None:
        raise invalid("MessageGroupId", "", "Each message of a FIFO queue needs one")
    if entry.message_deduplication_id is None:
        if not queue.by_content:
            raise invalid("MessageDeduplicationId", "", "Give one, or enable ContentBasedDeduplication for the queue")
        entry.message_deduplication_id = sha256(entry.message_body.encode()).hexdigest()
    return f"{entry.message_group_id if queue.by_group else ''} {entry.message_deduplication_id}"


def _prepare(queue: Queue, entry: Send, size: int, trace: bytes) -> tuple[Outgoing, dict[str, str]]:
    """Check an entry. Return its message and its digests."""
    if size > queue.largest:
        text = f"Message must be shorter than {queue.largest} bytes. With its attributes, it has {size}."
        raise SqsError("InvalidParameterValueException", text)
    contents.check_body(entry.message_body)
    body = entry.message_body.encode()
    group = entry.message_group_id
    once = entry.message_deduplication_id
    message = Outgoing(name=queue.name, body=body, message_id=new_message_id(), key=group, delay=queue.delay)
    if group is not None:
        contents.check_id("MessageGroupId", group)
    if once is not None:
        if not queue.fifo:
            raise invalid("MessageDeduplicationId", once, "Only FIFO queues deduplicate")
        contents.check_id("MessageDeduplicationId", once)
    if entry.delay_seconds is not None and not queue.fifo:
        message.delay = ranged("DelaySeconds", entry.delay_seconds, 0, 900, 0)
    elif entry.delay_seconds:
        raise invalid("DelaySeconds", entry.delay_seconds, "A FIFO queue has only the delay of the whole queue")
    answer = {"MD5OfMessageBody": contents.digest(body)}
    values = entry.message_attributes
    system = entry.message_system_attributes
    if values:
        contents.check_attributes(values)
        answer["MD5OfMessageAttributes"] = contents.attributes_digest(values)
    if values or system or once or trace:
        message.headers = contents.headers_for(values or {}, once, contents.trace_in(system or {}, trace))
    if system:
        answer["MD5OfMessageSystemAttributes"] = contents.attributes_digest(system)
    return message, answer
