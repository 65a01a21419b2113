"""Tells the layers within a call what the verdict on a result will be, if no layer further out changes the result.

All functions raise what `read` raises.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager
from contextvars import ContextVar
from functools import partial
from itertools import compress
from typing import Final, TypeVar

import msgspec

from streamfw.message import Message, MessageBatch
from streamfw.outcome import Ack, Alone

from .deciding import Options, decide
from .reading import MAY_SUCCEED, Answer, is_plain, read

T = TypeVar("T")


class BatchCall(msgspec.Struct, frozen=True):
    """The worker's call of a batch handler.

    `undone` has the messages that have not failed, but whose writes were rolled back with another's failure, by their
    `id`. They would look like successes if middleware repeated only the failed messages, or replaced their errors.
    """

    options: Options
    undone: dict[int, Message] = {}


BATCH_CALL: Final[ContextVar[BatchCall]] = ContextVar("streamfw_batch_call")
_BATCH: Final[ContextVar[tuple[MessageBatch, bool]]] = ContextVar("streamfw_batch")  # see `noting_batch`


def messages_of(given: Message | MessageBatch) -> Sequence[Message]:
    """Return the messages of a call."""
    return given.messages if isinstance(given, MessageBatch) else (given,)


def answers_for(given: Message | MessageBatch | None, result: object) -> list[Answer]:
    """Read the result of a call."""
    return read(result, len(given.messages) if isinstance(given, MessageBatch) else None)


def before_middleware(given: Message | MessageBatch | None, result: object) -> object:
    """Return None for a plain value, and any other result as it is. A batch cannot end with such a value, but
    middleware further out may still make outcomes of it."""
    if isinstance(given, MessageBatch) and is_plain(result, len(given.messages)):
        return None
    return result


def said_successes(given: Message | MessageBatch | None, result: object) -> list[bool]:
    """Return for each message of a call whether its own answer is a success. None stands for any single message."""
    return [answer.is_success for answer in answers_for(given, result)]


def successes(given: Message | MessageBatch | None, result: object) -> list[bool]:
    """Return for each message of a call whether it succeeds, which also depends on the others."""
    said = said_successes(given, result)
    if not isinstance(given, MessageBatch) or all(said) or not any(said):
        return said
    call = BATCH_CALL.get(None)
    options = Options(transactional=given.unit is not None) if call is None else call.options
    return [ending.succeeded for ending in decide(options, given.messages, answers_for(given, result))]


def keeps_writes(given: Message | MessageBatch | None, result: object) -> bool:
    """Return whether the transaction and the providers of a call commit."""
    return result is None or any(successes(given, result))


def note_undone(messages: Iterable[Message]) -> None:
    """See `BatchCall.undone`."""
    if (call := BATCH_CALL.get(None)) is not None:
        call.undone.update((id(message), message) for message in messages)


def note_called(messages: Iterable[Message]) -> None:
    """Note that the writes of these messages are made again."""
    if (call := BATCH_CALL.get(None)) is not None and call.undone:
        for message in messages:
            call.undone.pop(id(message), None)


async def repeating_undone(batch: MessageBatch, call_next: Callable[[MessageBatch], Awaitable[object]]) -> object:
    """Middleware around the user's. It lets a message run alone that would succeed without its writes."""
    try:
        result = await call_next(batch)
    except MAY_SUCCEED as raised:
        result = raised
    undone = BATCH_CALL.get().undone
    if not undone or len(batch.messages) == 1:
        return result
    ids = {message.message_id for message in undone.values()}  # middleware may have passed on copies
    said = [answer.said for answer in answers_for(batch, result)]
    for index, succeeds in enumerate(successes(batch, result)):
        if succeeds and batch.messages[index].message_id in ids:
            said[index] = Alone()
            result = said
    return result


def noting_batch(
    call: Callable[[MessageBatch], Awaitable[T]], has_middleware: bool
) -> Callable[[MessageBatch], Awaitable[T]]:
    """Return the innermost call of a batch handler, so that `reason_to_undo` knows what middleware has passed on."""

    async def call_noted(batch: MessageBatch) -> T:
        note_called(batch.messages)
        token = _BATCH.set((batch, has_middleware))
        try:
            return await call(batch)
        finally:
            _BATCH.reset(token)

    return call_noted


def reason_to_undo(result: object) -> BaseException | None:
    """Return the exception that rolls back the writes of the running handler, or None if they are kept."""
    batch, has_middleware = _BATCH.get((None, False))
    if keeps_writes(batch, before_middleware(batch, result) if has_middleware else result):
        return None
    if isinstance(result, BaseException):
        return result
    return next((answer.said for answer in answers_for(batch, result) if not answer.is_success), None)


def as_success(raised: Exception) -> Exception:
    """Return what the running handler has raised if its writes are kept, and otherwise raise it again."""
    if reason_to_undo(raised) is not None:
        raise raised
    return raised


async def in_providers(scope: AbstractAsyncContextManager[T], handler: Callable[[T], Awaitable[object]]) -> object:
    """Call `handler` in the `scope` of its providers, which get an exception unless its writes are kept. They can fail
    the call with an error of their own, but cannot swallow a failure."""
    ended = _Ended()
    try:
        async with scope as entered:
            await ended.run(partial(handler, entered))
    except BaseException as error:
        if error is not ended.reason:
            raise
    return ended.pass_on()


class _Ended:
    """The result of a handler, while its providers end."""

    reason: BaseException | None = None
    _result: object = None
    _raised: BaseException | None = None

    async def run(self, handler: Callable[[], Awaitable[object]]) -> None:
        """Call `handler`, and raise the `reason` to undo its writes."""
        try:
            await self._call(handler)
            self.reason = reason_to_undo(self._result)
            batch, _ = _BATCH.get((None, False))
            if self.reason is not None and batch is not None:
                note_undone(compress(batch.messages, said_successes(batch, self._result)))
        except BaseException as error:
            self.reason = error
            self._raised = error
        if self.reason is not None:
            raise self.reason

    async def _call(self, handler: Callable[[], Awaitable[object]]) -> None:
        try:
            self._result = await handler()
        except MAY_SUCCEED as raised:
            self._result = raised
            if not isinstance(raised, Ack):  # which is returned, so that the session of a middleware commits too
                self._raised = raised

    def pass_on(self) -> object:
        """Return or raise what the handler did."""
        try:
            if self._raised is not None:
                raise self._raised
            return self._result
        finally:
            # Their tracebacks refer to this object.
            self.reason = None
            self._result = None
            self._raised = None
