"""Warns when middleware turns a failure into a success, because it does not pass on the answer of ``call_next``.

For example, this middleware lacks a ``return``. If the handler returns `Retry`, the message is acknowledged all the
same::

    async def audit(message, call_next):
        await call_next(message)

`streamfw.vocabulary.middleware` wraps each *layer* (one middleware) of the user with a function of this module.

The *answer* of ``call_next`` is its result, or the outcome that it raised. Each call of a user's middleware keeps the
last answer for each message, so middleware that repeats a call is judged by its last try. The answer is *dropped* if it
is a failure, and the middleware then returns something that is neither an outcome nor an error. The message is still
settled as the middleware says. Middleware that wants this returns `Ack`, and gets no warning.

An ordinary error that middleware catches around a handler is not reported. Only an explicit ``except`` can drop it, and
error handling is a usual job of middleware. A raised `Retry` is reported, because ``except Exception`` catches it too.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import Any, Final, TypeAlias, TypeVar

from streamfw.contracts.worker_state import CURRENT_WORKER
from streamfw.errors import PublishError
from streamfw.errors.tracebacks import summary_of
from streamfw.errors.unawaited import unstarted_coroutines
from streamfw.message import Message, MessageBatch, Outgoing
from streamfw.outcome import Outcome, Release
from streamfw.outcome.reading import DELIBERATE, is_outcome_or_error, read
from streamfw.util.functions import function_of, location_of, name_of
from streamfw.util.log_throttle import LogThrottle
from streamfw.util.printable import one_line

from .missing_awaits import check_not_dropped, with_await_check

logger = logging.getLogger("streamfw")
_Call: TypeAlias = Callable[[Any], Awaitable[object]]
_Layer: TypeAlias = Callable[[Any, _Call], Awaitable[object]]
_Fill: TypeAlias = Callable[[Any, Any, _Call], Awaitable[Any]]
_FailedMessage: TypeAlias = tuple[Message, object]  # with its outcome or error
_F = TypeVar("_F", bound=Callable[..., object])
_STORES_RESULT_ATTRIBUTE: Final = "_streamfw_stores_result"
_RETURN_REMEDY: Final = "write `return await call_next(message)`"


def is_builtin_layer(layer: Callable[..., object]) -> bool:
    """Return whether `layer` is one of streamfw's own. Such middleware drops nothing, so it needs no check."""
    module = getattr(function_of(layer), "__globals__", {}).get("__name__", "")
    return str(module).startswith("streamfw.")


def stores_result(layer: _F) -> _F:
    """Mark middleware that stores the handler's value as the result of a job.

    The layers inside it must then return that value.
    """
    setattr(layer, _STORES_RESULT_ATTRIBUTE, True)
    return layer


def is_storing_result(layer: _Layer) -> bool:
    """Return whether `layer` has the mark of `stores_result`."""
    return is_builtin_layer(layer) and hasattr(layer, _STORES_RESULT_ATTRIBUTE)


def wrap_with_drop_check(layer: _Layer, inner: _Call, result_is_stored: bool) -> _Call:
    """Return `inner` inside the middleware `layer` of a handler, with a warning if it drops a failure.

    `result_is_stored`: an outer layer stores the handler's value, so dropping that gets a warning too.
    """
    warnings = _DropWarnings(layer)

    def compare(message: Message, answer: object, result: object) -> None:
        if _is_failure(answer):
            if not is_outcome_or_error(result):
                warnings.warn_of_outcome(message, answer, 1)
        # The answer is a plain value, which a job needs as its result. An unawaited coroutine is no such value, and
        # gets an error of its own.
        elif (
            result_is_stored and result is None and not is_outcome_or_error(answer) and not unstarted_coroutines(answer)
        ):
            warnings.warn_of_job_result(message)

    return _wrap_and_compare(with_await_check(layer), inner, Outcome, compare)


def wrap_publish_with_drop_check(layer: _Layer, inner: _Call) -> _Call:
    """Return `inner` inside the publish middleware `layer`, with a warning if it drops a `PublishError`."""
    warnings = _DropWarnings(layer)

    def compare(message: Outgoing, answer: object, result: object) -> None:
        if isinstance(answer, PublishError) and not _is_ack(result):
            warnings.warn_of_publish_error(message, answer)

    return _wrap_and_compare(with_await_check(layer), inner, PublishError, compare)


def fill_with_drop_check(fill: _Fill) -> _Fill:
    """Return `Component.fill` with a warning if it drops the handler's outcome or value.

    A component's `fill` supplies values for some parameters of a handler (`claimed`), and calls the handler with them.
    So it runs around the handler, like middleware. The handler's plain value matters here too, because replies and
    ``publishes=`` get it from `fill`.
    """
    warnings = _DropWarnings(fill, "the method")

    def compare(message: Message | MessageBatch, answer: object, result: object) -> None:
        if isinstance(message, MessageBatch):
            is_lost = bool(_failures_of(message.messages, answer))
            message = message.messages[0]  # the warning names the first message
        else:
            is_lost = _is_failure(answer) or not is_outcome_or_error(answer)
        if is_lost and result is None:
            warnings.warn_of_fill_result(message)

    def checked_fill(message: object, claimed: object, handler: _Call) -> Awaitable[object]:
        return _wrap_and_compare(lambda passed, call_next: fill(passed, claimed, call_next), handler, Outcome, compare)(
            message
        )

    return checked_fill


def _wrap_and_compare(
    layer: _Layer, inner: _Call, answer_exception: type[Exception], compare: Callable[[Any, object, object], None]
) -> _Call:
    """Return `inner` inside `layer`, and compare what `inner` answers with what `layer` returns.

    `compare` gets the message, the answer and the result of `layer`, if there is an answer other than None. An
    exception of the type `answer_exception` counts as an answer too.
    """

    async def call(message: object) -> object:
        answer: object = None
        result: object = None
        was_raised = False
        has_returned = False

        async def call_next(passed_on: object) -> object:
            nonlocal answer, was_raised
            try:
                answer = await inner(passed_on)
                return answer
            except answer_exception as error:
                answer = error
                was_raised = True
                raise
            finally:
                # The middleware has started the call in a task, and has returned before it ended.
                if has_returned and answer is not None:
                    compare(message, answer, result)

        try:
            result = await layer(message, call_next)
            has_returned = True
            # Nothing is dropped if the middleware has returned the very answer that it got.
            if answer is not None and (answer is not result or was_raised):
                compare(message, answer, result)
                # The handler may have returned a coroutine that nothing awaits. `check_not_dropped` counts its
                # references, so this one must go first.
                coroutines = unstarted_coroutines(answer)
                answer = None
                check_not_dropped(coroutines)
            return result
        finally:
            answer = None  # Breaks a reference cycle, because the traceback of a raised answer refers to this variable.

    return call


def batch_layer_with_drop_check(layer: _Layer) -> _Layer:
    """Return the middleware of a batch handler, with a warning if it drops the failure of a message."""
    warnings = _DropWarnings(layer)
    checked = with_await_check(layer)

    async def checked_layer(batch: MessageBatch, inner: _Call) -> object:
        failures: dict[int, _FailedMessage] = {}  # by the `id` of the message
        coroutines: list[Any] = []  # unawaited coroutines that the handler has returned
        result: object = None
        has_returned = False

        def record_answer(passed_on: MessageBatch, answer: object) -> None:
            """Replace the recorded failures of the messages that were passed on by those in `answer`."""
            for message in passed_on.messages:
                failures.pop(id(message), None)
            # `kept` is set if the middleware has removed messages with `MessageBatch.without`. The answer is then for
            # the whole batch.
            answered = passed_on if passed_on.kept is None else batch
            failures.update(_failures_of(answered.messages, answer))
            if has_returned:  # The middleware has started the call in a task, and has returned before it ended.
                compare()

        def compare() -> None:
            # Each outcome in the middleware's result is taken to stand for one failure. Warn of the rest, and name the
            # first failed message.
            if failures and (dropped_count := len(failures) - _count_explicit_outcomes(result, len(failures))) > 0:
                warnings.warn_of_outcome(*next(iter(failures.values())), dropped_count)

        async def call_next(passed_on: MessageBatch) -> object:
            try:
                answer = await inner(passed_on)
            except DELIBERATE as raised:  # an outcome, or a `PartialFailure`
                record_answer(passed_on, raised)
                raise
            if answer is not None or failures:
                record_answer(passed_on, answer)
                coroutines.extend(unstarted_coroutines(answer))
            return answer

        try:
            result = await checked(batch, call_next)
            has_returned = True
            compare()
        finally:
            # Breaks a reference cycle, because the traceback of a raised answer refers to this variable.
            failures.clear()
        check_not_dropped(coroutines)
        return result

    return checked_layer


def _failures_of(messages: list[Message], answer: object) -> dict[int, _FailedMessage]:
    """Return the failure of each message of a batch that has one in `answer`."""
    if unstarted_coroutines(answer):  # `read` would close them, and so hide the missing `await`
        return {}
    try:
        # `read` turns the result of a batch into one `outcome_or_error` per message.
        pairs = zip(messages, read(answer, len(messages)), strict=True)
    # The answer does not fit the batch, but middleware may still turn it into outcomes.
    except (TypeError, IndexError):
        return {}
    return {
        id(message): (message, reading.outcome_or_error)
        for message, reading in pairs
        if _is_failure(reading.outcome_or_error)
    }


def _count_explicit_outcomes(result: object, total: int) -> int:
    """Return for how many messages the `result` of a batch has an outcome. One outcome for all counts as `total`."""
    if isinstance(result, list | tuple):
        return sum(element is not None for element in result)
    return 0 if result is None else total  # The runtime refuses any other value that is no outcome.


def _is_ack(result: object) -> bool:
    return is_outcome_or_error(result) and read(result)[0].is_success


def _is_failure(answer: object) -> bool:
    """Return whether `answer` is an outcome or error that does not acknowledge its message.

    A `Release` does not count, because the runtime does not rely on middleware to pass it on.
    """
    return is_outcome_or_error(answer) and not _is_ack(answer) and not isinstance(answer, Release)


class _DropWarnings:
    """Logs what one middleware of one subscriber or broker drops."""

    def __init__(self, layer: Callable[..., object], label: str = "the middleware") -> None:
        self._layer = layer
        self._label = label
        self._throttle = LogThrottle()

    def warn_of_outcome(self, message: Message, failure: object, count: int) -> None:
        """Log that `count` messages are acknowledged, although `message`, one of them, had this `failure`."""
        name = (failure if isinstance(failure, type) else type(failure)).__name__
        others = f" and {count - 1} more of its batch" if count > 1 else ""
        text = (
            f"dropped the {name} of message {one_line(message.message_id)}{others}, which is acknowledged instead: "
            f"{_RETURN_REMEDY}, and let a raised outcome pass every `except`. If you mean it, return Ack()"
        )
        self._log(name, count, text, message)

    def warn_of_job_result(self, message: Message) -> None:
        """Log that a job loses its result."""
        text = f"dropped the handler's value, so job {one_line(message.message_id)} has no result: {_RETURN_REMEDY}"
        self._log("result", 1, text, message)

    def warn_of_fill_result(self, message: Message) -> None:
        """Log that a component has dropped an outcome or a value."""
        text = (
            f"dropped the handler's outcome or value for message {one_line(message.message_id)}, which is "
            "acknowledged without it: write `return await handler(values)`"
        )
        self._log("result", 1, text, message)

    def warn_of_publish_error(self, message: Outgoing, error: PublishError) -> None:
        """Log that a publisher does not get `error`."""
        text = (
            f"dropped the error of a publish, which therefore seems to have succeeded: {one_line(summary_of(error))}. "
            "Raise the error again. If the middleware has taken care of the message, return Ack()"
        )
        self._log(type(error).__name__, 1, text, message)

    def _log(self, kind: str, count: int, text: str, message: Message | Outgoing) -> None:
        if (suffix := self._throttle.record(kind, count)) is None:
            return
        fields = {"source": message.name, "message_id": message.message_id}
        culprit = f"{self._label} {name_of(self._layer)}"
        if location := location_of(self._layer):
            culprit += f" ({location})"
        if (worker := CURRENT_WORKER.get(None)) is not None and worker.subscriber:
            culprit = f"{worker.subscriber}: {culprit}"
            fields["subscriber"] = worker.subscriber
        logger.warning("%s %s %s", culprit, text, suffix, extra=fields)
