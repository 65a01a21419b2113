"""The JSON protocol of SQS as an ASGI endpoint."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Final, TypeAlias, TypeVar

import msgspec
from starlette.types import Receive, Scope, Send

from streamfw.brokerkit.trouble import Trouble
from streamfw.contracts.logs import Removed
from streamfw.errors import BrokerClosed, StreamError
from streamfw.message import new_message_id

from . import managing, receiving, redrive, sending, shapes
from .attributes import MIB
from .budget import SMALL, Budget
from .errors import SqsError, shown
from .queues import Call, Queues
from .signatures import Signature

log = logging.getLogger("streamfw.sqs")

T = TypeVar("T")
Operation: TypeAlias = Callable[[Call, bytes], Awaitable[object]]

LARGEST: Final = 7 * MIB  # JSON may need six bytes for one byte of a message
_UPLOAD: Final = 60.0  # seconds
_STALLED: Final = 20.0  # seconds in which a client has to read one part of a large answer
_JSON: Final = b"application/x-amz-json-1.0"
_OLD_CLIENT: Final = SqsError(
    "UnsupportedOperation",
    "This server needs the JSON protocol of SQS: a POST with the header X-Amz-Target. Upgrade a client that uses the "
    "query protocol, for example to JavaScript 3.447, Java 1.12.584 or Java 2.21.19.",
)


def _operation(run: Callable[[Call, T], Awaitable[object]], shape: type[T]) -> tuple[bytes, Operation]:
    target = f"AmazonSQS.{run.__name__.title().replace('_', '')}"
    return target.encode(), lambda call, body: run(call, shapes.decode(body, shape))


OPERATIONS: Final = dict(
    [
        _operation(sending.send_message, shapes.Send),
        _operation(sending.send_message_batch, shapes.SendBatch),
        _operation(receiving.receive_message, shapes.Receive),
        _operation(receiving.delete_message, shapes.Settle),
        _operation(receiving.delete_message_batch, shapes.SettleBatch),
        _operation(receiving.change_message_visibility, shapes.Settle),
        _operation(receiving.change_message_visibility_batch, shapes.SettleBatch),
        _operation(managing.create_queue, shapes.Create),
        _operation(managing.delete_queue, shapes.OfQueue),
        _operation(managing.purge_queue, shapes.OfQueue),
        _operation(managing.get_queue_url, shapes.Named),
        _operation(managing.list_queues, shapes.Listing),
        _operation(managing.list_dead_letter_source_queues, shapes.Listing),
        _operation(managing.get_queue_attributes, shapes.GetAttributes),
        _operation(managing.set_queue_attributes, shapes.SetAttributes),
        _operation(managing.tag_queue, shapes.Tag),
        _operation(managing.untag_queue, shapes.Untag),
        _operation(managing.list_queue_tags, shapes.OfQueue),
        _operation(managing.add_permission, shapes.Permission),
        _operation(managing.remove_permission, shapes.Labelled),
        _operation(redrive.start_message_move_task, shapes.StartMove),
        _operation(redrive.cancel_message_move_task, shapes.CancelMove),
        _operation(redrive.list_message_move_tasks, shapes.ListMoves),
    ]
)


class Endpoint:
    """Answers on any path. Without `keys`, signatures are ignored."""

    def __init__(self, queues: Queues, movers: redrive.Movers, keys: Mapping[bytes, bytes]) -> None:
        self._queues = queues
        self._movers = movers
        self._keys = keys
        # It is never reset, because successes on other queues would let each failure be logged.
        self._trouble = Trouble(log, "a request")
        self._uploads = Budget()  # apart from that of receives, so that no task waits while it holds a share

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            await self._serve(scope, receive, send)
        finally:
            self._uploads.release()
            self._queues.budget.release()

    async def _serve(self, scope: Scope, receive: Receive, send: Send) -> None:
        headers: dict[bytes, bytes] = {}
        for name, value in scope["headers"]:
            headers[name] = headers[name] + b"," + value if name in headers else value
        error = None
        kind = _JSON
        if scope["method"] != "POST" or b"x-amz-target" not in headers:
            error = _OLD_CLIENT
            kind = b"text/xml"
            details = f"<Type>Sender</Type><Code>{error.code}</Code><Message>{error}</Message>"
            body = f"<ErrorResponse><Error>{details}</Error></ErrorResponse>".encode()
        else:
            try:
                answer = await self._answer(scope, headers, receive)
            except Exception as raised:
                error = self._for_client(raised)
                answer = {"__type": f"com.amazonaws.sqs#{error.kind}", "message": str(error)}
            body = msgspec.json.encode(answer)
            del answer
        sent = [
            (b"content-type", kind),
            (b"content-length", b"%d" % len(body)),
            (b"x-amzn-requestid", new_message_id().encode()),
        ]
        if error is not None:
            fault = "Sender" if error.status < 500 else "Receiver"
            sent.append((b"x-amzn-query-error", f"{error.code};{fault}".encode()))
        await send({"type": "http.response.start", "status": error.status if error else 200, "headers": sent})
        if len(body) <= SMALL:
            await send({"type": "http.response.body", "body": body})
            return
        with suppress(TimeoutError):  # the connection is closed, and the messages return after their visibility timeout
            for at in range(0, len(body), SMALL):  # each part waits until the one before has left the process
                async with asyncio.timeout(_STALLED):
                    part = body[at : at + SMALL]
                    await send({"type": "http.response.body", "body": part, "more_body": at + SMALL < len(body)})

    def _for_client(self, error: Exception) -> SqsError:
        if isinstance(error, SqsError):
            return error
        if isinstance(error, StreamError):
            self._trouble.failed(error)
            return SqsError("ServiceUnavailable", "The database has failed; see the server's log. Try again.", 503)
        self._trouble.failed(repr(error))
        log.debug("the cause of an InternalFailure", exc_info=error)
        return SqsError("InternalFailure", "The request has failed; see the server's log.", 500)

    async def _answer(self, scope: Scope, headers: Mapping[bytes, bytes], receive: Receive) -> object:
        signature = Signature(self._keys, headers) if self._keys else None
        if signature is None and b"origin" in headers:  # any web page can point its own name at loopback
            raise SqsError("AccessDenied", "A server without sqs_credentials refuses requests from browsers.", 403)
        if (operation := OPERATIONS.get(target := headers[b"x-amz-target"])) is None:
            raise SqsError("InvalidAction", f"The action {shown(target.decode('latin-1'))} is not one of SQS.")
        body = await _body(receive, int(headers.get(b"content-length", 0)), self._uploads)
        if signature is not None:
            signature.verify(scope["raw_path"], scope["query_string"], body)
        origin = f"{scope['scheme']}://{headers.get(b'host', b'localhost').decode('latin-1')}"
        call = Call(self._queues, origin, receive, self._movers.start, headers.get(b"x-amzn-trace-id", b""))
        try:
            return await operation(call, body)
        except (Removed, BrokerClosed):  # a queue was deleted, and may have been created again
            self._queues.doubt()
            return await operation(call, body)


async def _body(receive: Receive, announced: int, budget: Budget) -> bytes:
    parts = []
    size = 0
    try:
        async with asyncio.timeout(_UPLOAD):
            while announced <= LARGEST:
                event = await receive()
                if event["type"] == "http.disconnect":
                    raise TimeoutError
                parts.append(event["body"])
                if (size := size + len(parts[-1])) > LARGEST:
                    break
                if not event.get("more_body"):
                    return b"".join(parts)
                if size - len(parts[-1]) <= SMALL < size:
                    await budget.take(announced or LARGEST)
    except TimeoutError:
        raise SqsError("RequestTimeout", f"The body did not arrive within {_UPLOAD:g} seconds.", 408) from None
    text = f"The request is larger than {LARGEST} bytes. A message or batch has at most {MIB}."
    raise SqsError("InvalidParameterValueException", text, 413)
