"""Finds handlers that can run, but probably do not do what their author meant."""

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
from streamfw.outcome.deciding import is_catch_all
from streamfw.util.functions import is_async, location_of, name_of
from streamfw.vocabulary.declaration import Declaration

from .ignored_constraints import ignored_constraints
from .lost_outcomes import lost_outcomes
from .unread_fields import unread_fields


def handler_warnings(d: Declaration, compiled: Compiled, transaction: TransactionPlan) -> list[str]:
    """Return the warnings for a subscriber that has no mistakes."""
    texts = [
        *lost_outcomes(d.handler, d.publishes is not None),
        *_skipped_decorator(d.handler),
        *ignored_constraints(d.handler, compiled),
        *unread_fields(compiled.body),
        *_async_rules(d),
        *_rules_that_discard_batches(d, transaction),
        *_catch_all_without_letters(d),
        *_argument_of_schedule(d, compiled),
    ]
    return [f"{d.where} ({location_of(d.handler)}): {text}" for text in texts]


def _skipped_decorator(handler: Callable[..., Any]) -> Iterator[str]:
    """``@app.subscriber`` and ``@router.subscriber`` keep the function that they get, without any decorator above."""
    if type(handler) is not FunctionType:
        return
    in_module = getattr(sys.modules.get(handler.__module__), "__dict__", {}).get(handler.__qualname__)
    if type(in_module) is not FunctionType or in_module is handler:
        return
    if inspect.unwrap(in_module, stop=lambda one: one is handler) is handler:
        yield "a decorator above its @subscriber does not run for messages: put the decorator below"


def _async_rules(d: Declaration) -> Iterator[str]:
    for kind, rule in d.on_error.items():
        if not isinstance(rule, type | BaseException) and is_async(rule):
            yield (
                f"on_error: the rule {name_of(rule)} for {kind.__name__} is never awaited, so such messages are "
                "retried: make it a plain `def` that returns an outcome, or catch the error in middleware"
            )


def _rules_that_discard_batches(d: Declaration, transaction: TransactionPlan) -> Iterator[str]:
    """Without a transaction, the messages cannot run again alone, because their effects would be repeated."""
    if d.batch is None or d.batch.size == 1 or transaction.database:
        return
    discarding = (Ack, Drop, DeadLetter) if d.dead_letter is None else (Ack, Drop)
    for kind, rule in d.on_error.items():
        outcome = rule if isinstance(rule, type) else type(rule)
        if issubclass(outcome, discarding) and not issubclass(kind, MessageError | BaseExceptionGroup):
            yield (
                f"on_error: if the handler raises {kind.__name__}, the rule {outcome.__name__} discards every message "
                "of its batch: raise PartialFailure({index: error}) for the one at fault, or set transactional=True"
            )


def _catch_all_without_letters(d: Declaration) -> Iterator[str]:
    """`Drop` asks for what happens anyway. A broadcast cannot be kept, and a firing is always decoded."""
    if d.dead_letter is not None or is_broadcast(d.name) or d.schedule is not None:
        return
    kinds = [kind for kind in d.on_error if issubclass(DecodeError, kind)]
    if not kinds or not all(map(is_catch_all, kinds)):
        return
    rule = d.on_error[kinds[0]]
    outcome = rule if isinstance(rule, type) else type(rule)
    if not issubclass(outcome, Reject | Drop):
        yield (
            "on_error: with dead_letter=None, a message that cannot be decoded is discarded, unless the rule for "
            f"{kinds[0].__name__} gives Reject: add rules for DecodeError and ArgumentError, or set dead_letter="
        )


def _argument_of_schedule(d: Declaration, compiled: Compiled) -> Iterator[str]:
    """The body of a firing is its time as text, so a number, a collection or a Struct can never take it."""
    kind = compiled.body
    if d.schedule is None or not isinstance(kind, type):
        return
    if kind in (int, float, bool, dict, list) or issubclass(kind, msgspec.Struct):
        yield (
            f"periodic work gets only the time of its firing, not {kind.__name__}, so each firing becomes a dead "
            "letter: annotate the parameter as datetime, or remove it"
        )
