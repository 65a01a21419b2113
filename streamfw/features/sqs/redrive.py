"""Moves messages to dead-letter queues, and back.

Theory of operation
    A move claims a message, appends its copy and finishes it. The copy's token names the original, so a move that is
    repeated within five minutes makes no second one.

    A task is a part of its queue's definition. Its server stores the progress before each batch. Another server takes
    over after `ABANDONED` without that, when the claim of the last batch has ended.
"""

from __future__ import annotations

import asyncio
import logging
import re
import secrets
from base64 import b64decode
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from itertools import groupby
from time import monotonic
from typing import Final

import msgspec

from streamfw.brokerkit.trouble import Trouble
from streamfw.contracts.logs import SharedDelivery
from streamfw.contracts.supervisor import DONE, Pause, Supervisor
from streamfw.errors import BrokerError, Rejected
from streamfw.message import Outgoing, new_message_id

from .attributes import is_name, name_in
from .contents import Extras, unpack, with_extras
from .contracts import Move, StoredQueue
from .errors import SqsError, invalid, no_queue, ranged, shown
from .queues import Call, Queue, Queues
from .shapes import CancelMove, ListMoves, StartMove

log = logging.getLogger("streamfw.sqs")

ABANDONED: Final = 15.0  # seconds
_LEASE: Final = 10.0  # seconds
_BATCH: Final = 100
_HANDLE: Final = re.compile(r"([^:]+):[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")


class _AmazonHandle(msgspec.Struct, rename="camel"):
    task_id: str
    source_arn: str


async def _copy(source: Queue, target: Queue, messages: Sequence[SharedDelivery], dead: bool) -> None:
    copies = []
    for one in messages:
        headers, old = unpack(one)
        extras = Extras(old.types, one.message_id if target.fifo else None, old.trace, source.name if dead else None)
        if dead:
            extras.first_received = old.first_received or int(one.first_claimed * 1000)
        if dead and not source.fifo:
            extras.sent = old.sent or int(one.timestamp * 1000)
            extras.receives = old.receives + one.attempt - 1
        copies.append(
            Outgoing(
                name=target.name,
                body=one.body,
                message_id=one.message_id if dead else new_message_id(),
                key=one.key,
                headers=with_extras(headers, extras),
                delay=0 if dead else target.delay,
                stored=True,
            )
        )
    await target.stored.append(copies, [f"{source.name} {source.stored.created} {one.id}" for one in messages])


async def bury(source: Queue, target: Queue, messages: Sequence[SharedDelivery]) -> None:
    """Store the dead letters of exhausted messages."""
    await _copy(source, target, messages, dead=True)
    source.budget.release()  # the receive may go on to wait


async def _resource(queues: Queues, parameter: str, arn: str) -> Queue:
    if queue := await queues.find(name_in(parameter, arn), fresh=True):
        return queue
    raise SqsError("ResourceNotFoundException", f"The queue of {parameter} does not exist: {shown(arn)}.", 404)


async def start_message_move_task(call: Call, request: StartMove) -> object:
    queues = call.queues
    destination = None
    rate = ranged("MaxNumberOfMessagesPerSecond", request.max_number_of_messages_per_second, 1, 500, 0) or None
    source = await _resource(queues, "SourceArn", request.source_arn)
    if not await queues.catalog.names(limit=1, dead_letter=source.name):
        raise invalid("SourceArn", request.source_arn, "Source queue must be configured as a Dead Letter Queue")
    if request.destination_arn:
        target = await _resource(queues, "DestinationArn", request.destination_arn)
        if target.fifo != source.fifo or target.name == source.name:
            raise invalid("DestinationArn", request.destination_arn, "Another queue of the source's type is needed")
        destination = target.name
    total = (await source.status()).waiting or 0
    handle = f"{source.name}:{new_message_id()}"

    def add(stored: StoredQueue) -> None:
        if stored.definition.moving:
            raise invalid("SourceArn", request.source_arn, "There is already a task running for this queue")
        stored.definition.moves = [Move(handle, destination, rate, total, stored.now), *stored.definition.moves[:9]]

    await queues.change(source.name, add)
    call.start_mover(source.name)
    return {"TaskHandle": handle}


def _queue_of_task(handle: str) -> str:
    """Return the queue in a task handle, or raise `SqsError`. A handle of Amazon is well formed, but names no task."""
    if (ours := _HANDLE.fullmatch(handle)) and is_name(ours[1]):
        return ours[1]
    try:
        return name_in(
            "TaskHandle", msgspec.json.decode(b64decode(handle, validate=True), type=_AmazonHandle).source_arn
        )
    except (ValueError, msgspec.DecodeError, RecursionError):
        raise invalid("TaskHandle", handle, "It is not from StartMessageMoveTask or ListMessageMoveTasks") from None


async def cancel_message_move_task(call: Call, request: CancelMove) -> object:
    name = _queue_of_task(request.task_handle)
    unknown = SqsError("ResourceNotFoundException", f"No task {shown(request.task_handle)} is running.", 404)

    def cancel(stored: StoredQueue) -> None:
        if not stored.definition.moving or stored.definition.moves[0].handle != request.task_handle:
            raise unknown
        stored.definition.moves[0].status = "CANCELLING"

    if await call.queues.find(name, fresh=True) is None:
        raise unknown
    return {"ApproximateNumberOfMessagesMoved": (await call.queues.change(name, cancel)).definition.moves[0].moved}


async def list_message_move_tasks(call: Call, request: ListMoves) -> object:
    limit = ranged("MaxResults", request.max_results, 1, 10, 1)
    source = await _resource(call.queues, "SourceArn", request.source_arn)
    arn = call.queues.options.arn
    results = [
        {
            "TaskHandle": move.handle if move.status == "RUNNING" else None,
            "Status": move.status,
            "SourceArn": arn(source.name),
            "DestinationArn": move.destination and arn(move.destination),
            "MaxNumberOfMessagesPerSecond": move.rate,
            "ApproximateNumberOfMessagesMoved": move.moved,
            "ApproximateNumberOfMessagesToMove": move.total,
            "FailureReason": move.failure,
            "StartedTimestamp": int(move.started * 1000),
        }
        for move in source.stored.definition.moves[:limit]
    ]
    return {"Results": [{name: value for name, value in one.items() if value is not None} for one in results]}


class _NotOurs(Exception):
    """The task has ended, or another server works on it."""


class Movers:
    """The tasks that this server works on."""

    def __init__(self, queues: Queues) -> None:
        self._queues = queues
        self._owner = secrets.token_hex(8)
        self._tasks = Supervisor()
        self._trouble = Trouble(log, "moving dead letters")

    def start(self, name: str) -> None:
        """Work on the task of a queue, unless a server does."""
        self._tasks.repeat(f"moving the dead letters of {name!r}", partial(self._run, name), retry=5.0)

    async def resume(self) -> None:
        """Take over abandoned tasks."""
        for name in await self._queues.catalog.names(moving=True):
            self.start(name)

    async def _run(self, name: str) -> Pause:
        move = None
        try:
            with suppress(_NotOurs, SqsError):  # the latter: its queue was deleted, or `resume` has to try again
                while True:
                    try:
                        move = (await self._queues.change(name, partial(self._note, move))).definition.moves[0]
                        if move.status == "RUNNING":
                            await self._step(await self._queues.at(name), move)
                        self._trouble.worked()
                    except BrokerError as error:
                        self._trouble.failed(error)
                        await asyncio.sleep(1.0)
        finally:
            self._queues.budget.release()
        return DONE

    def _note(self, progress: Move | None, stored: StoredQueue) -> None:
        if not stored.definition.moving:
            raise _NotOurs
        move = stored.definition.moves[0]
        if move.owner != self._owner and abs(stored.now - move.touched) < ABANDONED:
            raise _NotOurs
        cancelled = move.status == "CANCELLING"
        if progress is not None and (move.handle, move.owner) == (progress.handle, self._owner):
            move.moved = progress.moved
            move.status = progress.status
            move.failure = progress.failure
        move.owner = self._owner
        move.touched = stored.now
        if cancelled:
            move.status = "CANCELLED"

    async def _step(self, source: Queue, move: Move) -> None:
        """Move one batch, and note the result in `move`."""
        began = monotonic()
        reader = await source.reader()
        limit = min(_BATCH, move.rate or _BATCH, move.total - move.moved)
        batch = await reader.receive(limit, _LEASE, run=limit if source.fifo else 0, greedy=True) if limit else []
        done = 0
        try:
            for name, group in groupby(batch, lambda one: move.destination or unpack(one)[1].source):
                if name is None or (target := await self._queues.find(name)) is None:
                    move.status = "FAILED"
                    move.failure = no_queue(name).code if name else "CouldNotDetermineMessageSource"
                    return
                some = list(group)
                await _copy(source, target, some, dead=False)
                await reader.finish([one.receipt for one in some])
                done += len(some)
        except Rejected as error:
            move.status = "FAILED"
            move.failure = str(error)
            return
        finally:
            move.moved += done
            self._queues.budget.release()
            reader.release([one.receipt for one in batch[done:]])
        if move.moved >= move.total or not (batch or (await reader.status()).waiting):
            move.status = "COMPLETED"
        elif not batch:  # a receiver holds their FIFO group, or the queue is paused
            await asyncio.sleep(1.0)
        elif move.rate:
            await asyncio.sleep(began + done / move.rate - monotonic())

    async def close(self) -> None:
        """Stop. Another server, or the next one, continues."""
        await self._tasks.close()
