"""Defers what middleware stores about a success, until no other middleware and no commit can fail the message."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from contextvars import ContextVar
from functools import partial
from typing import Final, TypeAlias

from streamfw.message import Message, MessageBatch
from streamfw.outcome.asking import before_middleware, messages_of, said_successes, successes
from streamfw.outcome.reading import MAY_SUCCEED
from streamfw.unit_of_work import CURRENT_STEPS
from streamfw.vocabulary.middleware import Call

Succeeded: TypeAlias = Callable[[Message], bool]
_Step: TypeAlias = Callable[[Succeeded], Awaitable[object]]


class _Call:
    """The steps that wait for the end of a call without a transaction."""

    def __init__(self, messages: Sequence[Message]) -> None:
        self.steps = AsyncExitStack()  # it goes on after an error, so every claim is given up
        self.is_over = False
        self._messages = {id(message): message for message in messages}
        self._failed = dict(self._messages)

    def note_success(self, message: Message) -> None:
        self._failed.pop(id(message), None)

    def succeeded(self, message: Message) -> bool:
        if id(message) in self._messages:
            return id(message) not in self._failed
        return all(failed.message_id != message.message_id for failed in self._failed.values())  # middleware made it


_CALL: Final[ContextVar[_Call]] = ContextVar("streamfw_call")


def with_steps_after_verdict(call: Call) -> Call:
    """Return `call`, a handler in all its middleware, followed by its steps. A transaction runs its steps itself."""

    async def call_with_steps(given: Message | MessageBatch) -> object:
        current = _Call(messages_of(given))
        token = _CALL.set(current)
        try:
            return await call_noting_successes(given, partial(call, given), current.note_success, is_final=True)
        finally:
            current.is_over = True
            _CALL.reset(token)
            await current.steps.aclose()

    return call_with_steps


async def call_noting_successes(
    given: Message | MessageBatch,
    call: Callable[[], Awaitable[object]],
    note: Callable[[Message], None],
    is_final: bool,
) -> object:
    """Return or raise what `call` does, and `note` each of the `given` messages that succeeds by that."""
    try:
        result = await call()
    except MAY_SUCCEED as raised:
        _note_each(given, raised, note, is_final)
        raise
    _note_each(given, result, note, is_final)
    return result


def _note_each(given: Message | MessageBatch, result: object, note: Callable[[Message], None], is_final: bool) -> None:
    each = successes(given, result) if is_final else said_successes(given, before_middleware(given, result))
    for message, succeeded in zip(messages_of(given), each, strict=True):
        if succeeded:
            note(message)


def open_verdict() -> object | None:
    """Return the current call or transaction, as an object that only tells it from others."""
    return _CALL.get(None) or CURRENT_STEPS.get(None)


async def after_verdict(step: _Step, if_detached: bool) -> None:
    """Call `step` when it is final which messages of the current call have succeeded.

    Middleware may have left the handler to a task that outlives the call. `if_detached` says whether its messages count
    as successes then, even if the call has failed.
    """
    if (call := _CALL.get(None)) is not None:
        if call.is_over:
            await step(lambda message: if_detached or call.succeeded(message))
        else:
            call.steps.push_async_callback(step, call.succeeded)
    elif (steps := CURRENT_STEPS.get(None)) is not None:
        after_transaction = partial(step, lambda _: bool(steps.committed))
        if steps.committed is None:
            steps.waiting.append((after_transaction, after_transaction))
        else:
            await after_transaction()
    else:  # middleware has emptied the context
        await step(lambda _: True)
