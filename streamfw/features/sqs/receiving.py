"""ReceiveMessage, and the operations on receipt handles."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Collection, Sequence
from functools import partial

from streamfw.contracts.logs import SharedDelivery
from streamfw.features.shared.reader import Receipt

from . import contents
from .attributes import LONGEST_LEASE
from .batches import Result, batch_answer, check_batch, single_answer
from .errors import SqsError, invalid, missing, ranged
from .queues import Call, Options, Queue
from .receipts import claim_for
from .redrive import bury
from .shapes import Receive, Settle, SettleBatch, Value

_EXPIRED = "The receipt handle has expired"
_GONE = "Message does not exist or is not available for visibility timeout change"


async def receive_message(call: Call, request: Receive) -> object:
    queues = call.queues
    queue = await queues.at(request.queue_url)
    limit = ranged("MaxNumberOfMessages", request.max_number_of_messages, 1, 10, 1)
    lease = ranged("VisibilityTimeout", request.visibility_timeout, 0, LONGEST_LEASE, queue.lease)
    wait = ranged("WaitTimeSeconds", request.wait_time_seconds, 0, 20, queue.wait)
    claim = None
    if queue.fifo and request.receive_request_attempt_id is not None:
        contents.check_id("ReceiveRequestAttemptId", request.receive_request_attempt_id)
        claim = claim_for(request.receive_request_attempt_id)
    reader = await queue.reader()
    # Without a dead-letter queue, messages stay. A copy into their own queue would restart their retention.
    target = await queues.find(queue.dead_letter) if queue.dead_letter and queue.dead_letter != queue.name else None
    receiving = reader.receive(
        limit,
        lease,
        wait=0 if queues.stopping else wait,
        run=limit if queue.fifo else 0,
        greedy=queue.fifo,
        returned=queue.fifo,
        claim=claim,
        attempts=queue.attempts if target else None,
        move=partial(bury, queue, target) if target else None,
    )
    found = await (_while_connected(call, receiving) if wait else receiving)
    if not found:
        queue.check_open()
        if not (wait or queue.fifo) and reader.limit_reached.startswith("leased"):
            raise SqsError("OverLimit", "Too many messages are in flight. Delete those that are processed.")
        return {}
    machine = reader.replica.machine
    held = machine.leases.get(found[0].claim.token)
    received = held.began if held else machine.wall  # a repeated receive gives the same handles
    system = {*(request.attribute_names or ()), *(request.message_system_attribute_names or ())}
    filters = set(request.message_attribute_names or ())
    return {"Messages": [_message(queue, queues.options, one, received, system, filters) for one in found]}


async def _while_connected(call: Call, receiving: Awaitable[list[SharedDelivery]]) -> list[SharedDelivery]:
    async def watch() -> None:
        await call.disconnected()
        limit.reschedule(0)

    try:
        async with asyncio.timeout(None) as limit:
            watching = asyncio.create_task(watch())
            try:
                return await receiving
            finally:
                watching.cancel()
    except TimeoutError:
        return []


def _message(
    queue: Queue,
    options: Options,
    one: SharedDelivery,
    received: int,
    system: Collection[str],
    filters: Collection[str],
) -> object:
    answer: dict[str, object] = {
        "MessageId": one.message_id,
        "ReceiptHandle": queue.handles.write(one.claim.token, one.id, received),
    }
    values: dict[str, Value] = {}
    if system or filters:
        headers, extras = contents.unpack(one)
        if filters and headers.pairs:
            values = contents.selected(headers, extras.types, filters)
        if system and (facts := _facts(queue, options, one, extras, system)):
            answer["Attributes"] = facts
    body = one.body
    if (text := contents.text_of(body)) is None:
        body = contents.as_base64(body, values)
        text = body.decode()
    answer["Body"] = text
    answer["MD5OfBody"] = contents.digest(body)
    if values:
        answer["MessageAttributes"] = values
        answer["MD5OfMessageAttributes"] = contents.attributes_digest(values)
    return answer


def _facts(
    queue: Queue, options: Options, one: SharedDelivery, extras: contents.Extras, names: Collection[str]
) -> dict[str, str]:
    facts = {
        "SenderId": options.account,
        "SentTimestamp": extras.sent or int(one.timestamp * 1000),
        "ApproximateReceiveCount": extras.receives + one.attempt,
        "ApproximateFirstReceiveTimestamp": extras.first_received or int(one.first_claimed * 1000),
        "MessageGroupId": one.key,
        "MessageDeduplicationId": queue.fifo and (extras.deduplication or one.message_id),
        "SequenceNumber": queue.fifo and round(one.timestamp * 1e6),
        contents.TRACE: extras.trace,
        "DeadLetterQueueSourceArn": extras.source and options.arn(extras.source),
    }
    return {name: str(value) for name, value in facts.items() if value and ("All" in names or name in names)}


async def delete_message(call: Call, request: Settle) -> object:
    return single_answer(await _delete(await call.queues.at(request.queue_url), [request]))


async def delete_message_batch(call: Call, request: SettleBatch) -> object:
    queue = await call.queues.at(request.queue_url)
    check_batch(request.entries)
    return batch_answer(request.entries, await _delete(queue, request.entries))


async def _delete(queue: Queue, entries: Sequence[Settle]) -> list[Result]:
    results: list[Result] = [{} for _ in entries]
    receipts: dict[int, Receipt] = {}
    for place, entry in enumerate(entries):
        try:
            receipts[place] = queue.handles.read(entry.receipt_handle)[0]
        except SqsError as error:
            results[place] = error
    expired = await (await queue.reader()).finish(list(receipts.values()), late=not queue.fifo)
    if expired and queue.fifo:
        for place, receipt in receipts.items():
            if receipt in expired:
                results[place] = invalid("ReceiptHandle", entries[place].receipt_handle, _EXPIRED)
    return results


async def change_message_visibility(call: Call, request: Settle) -> object:
    return single_answer(await _change(await call.queues.at(request.queue_url), [request]))


async def change_message_visibility_batch(call: Call, request: SettleBatch) -> object:
    queue = await call.queues.at(request.queue_url)
    check_batch(request.entries)
    return batch_answer(request.entries, await _change(queue, request.entries))


async def _change(queue: Queue, entries: Sequence[Settle]) -> list[Result]:
    results: list[Result] = [{} for _ in entries]
    changes: dict[int, tuple[Receipt, float]] = {}
    for place, entry in enumerate(entries):
        try:
            changes[place] = _new_lease(queue, entry)
        except SqsError as error:
            results[place] = error
    standings = await (await queue.reader()).extend(list(changes.values()), late=not queue.fifo)
    for place, standing in zip(changes, standings, strict=True):
        if standing == "finished" or (standing == "expired" and queue.fifo):
            reason = _GONE if standing == "finished" else _EXPIRED
            results[place] = invalid("ReceiptHandle", entries[place].receipt_handle, reason)
    return results


def _new_lease(queue: Queue, entry: Settle) -> tuple[Receipt, float]:
    if entry.visibility_timeout is None:
        raise missing("VisibilityTimeout")
    seconds = ranged("VisibilityTimeout", entry.visibility_timeout, 0, LONGEST_LEASE, 0)
    receipt, received = queue.handles.read(entry.receipt_handle)
    if seconds and int(queue.now() - received / 1e6) + seconds > LONGEST_LEASE:
        reason = f"Total VisibilityTimeout for the message is beyond the limit [{LONGEST_LEASE} seconds]"
        raise invalid("VisibilityTimeout", seconds, reason)
    return receipt, seconds
