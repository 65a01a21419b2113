"""Finds handlers that can run, but probably do not do what their author meant.

Each check yields the texts of its warnings, and `handler_warnings` runs all of them when the app is built. A *rule* is
an entry of ``on_error=``, which maps a type of exception to an outcome or to a function.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterator
from types import FunctionType
from typing import Any

import msgspec

from streamfw.contracts.broadcasts import is_broadcast
from streamfw.engine.assembly.compiled import Compiled
from streamfw.engine.assembly.transaction_plan import TransactionPlan
from streamfw.errors import DecodeError, MessageError
from streamfw.outcome import Ack, DeadLetter, Drop, Reject
from streamfw.outcome.verdicts import is_catch_all
from streamfw.util.functions import is_async, location_of, name_of
from streamfw.vocabulary.declaration import Declaration

from .ignored_constraints import ignored_constraints
from .lost_outcomes import lost_outcomes
from .unread_fields import unread_fields


def handler_warnings(declaration: Declaration, compiled: Compiled, transaction: TransactionPlan) -> list[str]:
    """Return the warnings for a subscriber that has no mistakes."""
    texts = [
        *lost_outcomes(declaration.handler, declaration.publishes is not None),
        *_skipped_decorator(declaration.handler),
        *ignored_constraints(declaration.handler, compiled),
        *unread_fields(compiled.body),
        *_async_rules(declaration),
        *_rules_that_discard_batches(declaration, transaction),
        *_catch_all_without_dead_letters(declaration),
        *_argument_of_schedule(declaration, compiled),
    ]
    return [f"{declaration.where} ({location_of(declaration.handler)}): {text}" for text in texts]


def _skipped_decorator(handler: Callable[..., Any]) -> Iterator[str]:
    """Warn if the handler has a decorator above its ``@subscriber``.

    ``@app.subscriber`` and ``@router.subscriber`` keep the function that they get, so such a decorator never runs for a
    message.
    """
    if type(handler) is not FunctionType:
        return
    # Find what the module has under the handler's name. If that wraps the handler, a decorator was applied afterwards.
    in_module = getattr(sys.modules.get(handler.__module__), "__dict__", {}).get(handler.__qualname__)
    if type(in_module) is not FunctionType or in_module is handler:
        return
    if inspect.unwrap(in_module, stop=lambda function: function is handler) is handler:
        yield "a decorator above its @subscriber does not run for messages: put the decorator below"


def _async_rules(declaration: Declaration) -> Iterator[str]:
    """Warn of each rule in ``on_error=`` that is ``async def``, because rules are not awaited."""
    for error_type, rule in declaration.on_error.items():
        if not isinstance(rule, type | BaseException) and is_async(rule):
            yield (
                f"on_error: the rule {name_of(rule)} for {error_type.__name__} is never awaited, so such messages are "
                "retried: make it a plain `def` that returns an outcome, or catch the error in middleware"
            )


def _rules_that_discard_batches(declaration: Declaration, transaction: TransactionPlan) -> Iterator[str]:
    """Warn of each rule in ``on_error=`` that would discard a whole batch because of one message.

    Without a transaction, the messages cannot run again one by one, because their effects would be repeated.
    """
    if declaration.batch is None or declaration.batch.size == 1 or transaction.database:
        return
    discarding = (Ack, Drop, DeadLetter) if declaration.dead_letter is None else (Ack, Drop)
    for error_type, rule in declaration.on_error.items():
        outcome = rule if isinstance(rule, type) else type(rule)
        if issubclass(outcome, discarding) and not issubclass(error_type, MessageError | BaseExceptionGroup):
            yield (
                f"on_error: if the handler raises {error_type.__name__}, the rule {outcome.__name__} discards every "
                "message "
                "of its batch: raise PartialFailure({index: error}) for the one at fault, or set transactional=True"
            )


def _catch_all_without_dead_letters(declaration: Declaration) -> Iterator[str]:
    """Warn if the user seems to rely on a catch-all rule to keep undecodable messages, although they are discarded.

    With ``dead_letter=None``, a message that cannot be decoded is discarded, unless a rule names its error or gives
    `Reject`. These need no warning: a rule that gives `Drop` asks for the discard, a broadcast cannot be kept anyway,
    and the firing of a schedule is always decoded.
    """
    if declaration.dead_letter is not None or is_broadcast(declaration.name) or declaration.schedule is not None:
        return
    # The rules that match a `DecodeError`.
    error_types = [error_type for error_type in declaration.on_error if issubclass(DecodeError, error_type)]
    if not error_types or not all(map(is_catch_all, error_types)):
        return
    rule = declaration.on_error[error_types[0]]
    outcome = rule if isinstance(rule, type) else type(rule)
    if not issubclass(outcome, Reject | Drop):
        yield (
            "on_error: with dead_letter=None, a message that cannot be decoded is discarded, unless the rule for "
            f"{error_types[0].__name__} gives Reject: add rules for DecodeError and ArgumentError, or set dead_letter="
        )


def _argument_of_schedule(declaration: Declaration, compiled: Compiled) -> Iterator[str]:
    """Warn if periodic work takes a body that can never be decoded.

    The body of a firing (one run of a schedule) is its time as text, so a number, a collection or a Struct can never
    take it.
    """
    body_type = compiled.body
    if declaration.schedule is None or not isinstance(body_type, type):
        return
    if body_type in (int, float, bool, dict, list) or issubclass(body_type, msgspec.Struct):
        yield (
            f"periodic work gets only the time of its firing, not {body_type.__name__}, so each firing becomes a dead "
            "letter: annotate the parameter as datetime, or remove it"
        )
