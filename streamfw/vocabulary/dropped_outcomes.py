"""Warns when middleware turns a failure into a success, because it does not pass on the answer of ``call_next``.

Theory of operation
    The *answer* of ``call_next`` is its result, or the outcome that it raised. Each call of a user's middleware keeps
    the last answer for each message, so middleware that repeats a call is judged by its last try. The answer is
    *dropped* if it is a failure, and the middleware then returns something that is neither an outcome nor an error.
    The message still ends as the middleware says. Middleware that means this returns `Ack`, and gets no warning.

    An ordinary error that middleware catches around a handler is not reported, because only an ``except`` can do that,
    and error handling is a usual job of middleware. But ``except Exception`` also catches a raised `Retry`.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import Any, Final, TypeAlias, TypeVar

from streamfw.contracts.slot import SLOT
from streamfw.errors import PublishError
from streamfw.errors.tracebacks import summary_of
from streamfw.errors.unawaited import unstarted_in
from streamfw.message import Message, MessageBatch, Outgoing
from streamfw.outcome import Outcome, Release
from streamfw.outcome.reading import DELIBERATE, is_explicit, read
from streamfw.util.functions import function_of, location_of, name_of
from streamfw.util.printable import one_line
from streamfw.util.seldom import Seldom

from .missing_awaits import check_not_dropped, checking_call_next

logger = logging.getLogger("streamfw")
_Call: TypeAlias = Callable[[Any], Awaitable[object]]
_Layer: TypeAlias = Callable[[Any, _Call], Awaitable[object]]
_Fill: TypeAlias = Callable[[Any, Any, _Call], Awaitable[Any]]
_Failed: TypeAlias = tuple[Message, object]  # with its outcome or error
_F = TypeVar("_F", bound=Callable[..., object])
_STORES_RESULT: Final = "_streamfw_stores_result"
_RETURN_IT: Final = "write `return await call_next(message)`"


def is_ours(layer: Callable[..., object]) -> bool:
    """Return whether the code of `layer` is that of streamfw, which drops nothing and so is not watched."""
    module = getattr(function_of(layer), "__globals__", {}).get("__name__", "")
    return str(module).startswith("streamfw.")


def stores_result(layer: _F) -> _F:
    """Mark middleware that stores the handler's value as the result of a job, so the layers in it must return that."""
    setattr(layer, _STORES_RESULT, True)
    return layer


def is_storing(layer: _Layer) -> bool:
    """Return whether `layer` has the mark of `stores_result`."""
    return is_ours(layer) and hasattr(layer, _STORES_RESULT)


def watched(layer: _Layer, inner: _Call, result_is_stored: bool) -> _Call:
    """Return `inner` inside the middleware of a handler."""
    warnings = _Warnings(layer)

    def compare(message: Message, answer: object, result: object) -> None:
        if _is_failure(answer):
            if not is_explicit(result):
                warnings.outcome(message, answer, 1)
        elif result_is_stored and result is None and not is_explicit(answer) and not unstarted_in(answer):
            warnings.result(message)

    return _comparing(checking_call_next(layer), inner, Outcome, compare)


def watched_publish(layer: _Layer, inner: _Call) -> _Call:
    """Return `inner` inside publish middleware."""
    warnings = _Warnings(layer)

    def compare(message: Outgoing, answer: object, result: object) -> None:
        if isinstance(answer, PublishError) and not _is_ack(result):
            warnings.refusal(message, answer)

    return _comparing(checking_call_next(layer), inner, PublishError, compare)


def watched_fill(fill: _Fill) -> _Fill:
    """Return `Component.fill` with a warning. It runs around the handler too, and inside replies and ``publishes=``."""
    warnings = _Warnings(fill, "the method")

    def compare(message: Message | MessageBatch, answer: object, result: object) -> None:
        if isinstance(message, MessageBatch):
            is_lost = bool(_failures_of(message.messages, answer))
            message = message.messages[0]
        else:
            is_lost = _is_failure(answer) or not is_explicit(answer)
        if is_lost and result is None:
            warnings.any_result(message)

    def watching(message: object, claimed: object, handler: _Call) -> Awaitable[object]:
        return _comparing(lambda one, call_next: fill(one, claimed, call_next), handler, Outcome, compare)(message)

    return watching


def _comparing(
    layer: _Layer, inner: _Call, raised_answer: type[Exception], compare: Callable[[Any, object, object], None]
) -> _Call:
    """Return `inner` inside `layer`. Call `compare` with the message, the answer and the result of `layer`, if there
    is an answer other than None."""

    async def call(message: object) -> object:
        answer: object = None
        result: object = None
        was_raised = False
        has_returned = False

        async def call_next(given: object) -> object:
            nonlocal answer, was_raised
            try:
                answer = await inner(given)
                return answer
            except raised_answer as error:
                answer = error
                was_raised = True
                raise
            finally:
                if has_returned and answer is not None:  # The middleware has left the call to a task.
                    compare(message, answer, result)

        try:
            result = await layer(message, call_next)
            has_returned = True
            if answer is not None and (answer is not result or was_raised):
                compare(message, answer, result)
                coroutines = unstarted_in(answer)
                answer = None
                check_not_dropped(coroutines)
            return result
        finally:
            answer = None  # The traceback of a raised answer refers to this variable.

    return call


def watched_batch(layer: _Layer) -> _Layer:
    """Return the middleware of a batch handler, with the same warnings."""
    warnings = _Warnings(layer)
    checked = checking_call_next(layer)

    async def watching(batch: MessageBatch, inner: _Call) -> object:
        failures: dict[int, _Failed] = {}  # by the `id` of the message
        coroutines: list[Any] = []
        result: object = None
        has_returned = False

        def note(given: MessageBatch, answer: object) -> None:
            for message in given.messages:
                failures.pop(id(message), None)
            answered = given if given.kept is None else batch  # After `without`, the answer is for the whole batch.
            failures.update(_failures_of(answered.messages, answer))
            if has_returned:  # The middleware has left the call to a task.
                compare()

        def compare() -> None:
            if failures and (lost := len(failures) - _count_explicit(result, len(failures))) > 0:
                warnings.outcome(*next(iter(failures.values())), lost)

        async def call_next(given: MessageBatch) -> object:
            try:
                answer = await inner(given)
            except DELIBERATE as raised:
                note(given, raised)
                raise
            if answer is not None or failures:
                note(given, answer)
                coroutines.extend(unstarted_in(answer))
            return answer

        try:
            result = await checked(batch, call_next)
            has_returned = True
            compare()
        finally:
            failures.clear()  # The traceback of a raised answer refers to this variable.
        check_not_dropped(coroutines)
        return result

    return watching


def _failures_of(messages: list[Message], answer: object) -> dict[int, _Failed]:
    """Return the failure of each message of a batch that has one in `answer`."""
    if unstarted_in(answer):  # reading would close them
        return {}
    try:
        pairs = zip(messages, read(answer, len(messages)), strict=True)
    except (TypeError, IndexError):  # middleware may still make outcomes of it
        return {}
    return {id(message): (message, one.said) for message, one in pairs if _is_failure(one.said)}


def _count_explicit(result: object, most: int) -> int:
    """Return for how many messages the `result` of a batch names an end. `most` stands for all."""
    if isinstance(result, list | tuple):
        return sum(one is not None for one in result)
    return 0 if result is None else most  # The runtime refuses any other value that is no outcome.


def _is_ack(result: object) -> bool:
    return is_explicit(result) and read(result)[0].is_success


def _is_failure(answer: object) -> bool:
    """The runtime does not rely on middleware to pass on a `Release`."""
    return is_explicit(answer) and not _is_ack(answer) and not isinstance(answer, Release)


class _Warnings:
    """Logs what one middleware of one subscriber or broker drops."""

    def __init__(self, layer: Callable[..., object], role: str = "the middleware") -> None:
        self._layer = layer
        self._role = role
        self._seldom = Seldom()

    def outcome(self, message: Message, failure: object, count: int) -> None:
        """Log that `count` messages are acknowledged, although `message`, one of them, had this `failure`."""
        name = (failure if isinstance(failure, type) else type(failure)).__name__
        more = f" and {count - 1} more of its batch" if count > 1 else ""
        text = (
            f"dropped the {name} of message {one_line(message.message_id)}{more}, which is acknowledged instead: "
            f"{_RETURN_IT}, and let a raised outcome pass every `except`. If you mean it, return Ack()"
        )
        self._log(name, count, text, message)

    def result(self, message: Message) -> None:
        """Log that a job loses its result."""
        text = f"dropped the handler's value, so job {one_line(message.message_id)} has no result: {_RETURN_IT}"
        self._log("result", 1, text, message)

    def any_result(self, message: Message) -> None:
        """Log that a component has dropped an outcome or a value."""
        text = (
            f"dropped the handler's outcome or value for message {one_line(message.message_id)}, which is "
            "acknowledged without it: write `return await handler(values)`"
        )
        self._log("result", 1, text, message)

    def refusal(self, message: Outgoing, error: PublishError) -> None:
        """Log that a publisher does not hear of `error`."""
        text = (
            f"dropped the error of a publish, which therefore seems to have succeeded: {one_line(summary_of(error))}. "
            "Raise the error again. If the middleware has taken care of the message, return Ack()"
        )
        self._log(type(error).__name__, 1, text, message)

    def _log(self, kind: str, count: int, text: str, message: Message | Outgoing) -> None:
        if (ending := self._seldom.note(kind, count)) is None:
            return
        fields = {"source": message.name, "message_id": message.message_id}
        who = f"{self._role} {name_of(self._layer)}"
        if location := location_of(self._layer):
            who += f" ({location})"
        if (slot := SLOT.get(None)) is not None and slot.subscriber:
            who = f"{slot.subscriber}: {who}"
            fields["subscriber"] = slot.subscriber
        logger.warning("%s %s %s", who, text, ending, extra=fields)
