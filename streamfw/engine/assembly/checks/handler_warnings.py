"""Finds handlers that can run, but probably do not do what their author meant.

A correct program can look the same, so these are only warnings. `handler_refusals` has the cases that are certain.

Each check yields the texts of its warnings, and `handler_warnings` runs all of them when the app is built.
"""

import inspect
import sys
from collections.abc import Callable, Iterator
from types import FunctionType
from typing import Any

from streamfw.contracts.broadcasts import is_broadcast
from streamfw.errors import DecodeError
from streamfw.outcome import Drop, Reject
from streamfw.outcome.verdicts import is_catch_all
from streamfw.util.functions import location_of
from streamfw.vocabulary.declaration import Declaration

from .lost_outcomes import decorators_that_drop_results


def handler_warnings(declaration: Declaration) -> list[str]:
    """Return the warnings for a subscriber that has no mistakes."""
    texts = [
        *decorators_that_drop_results(declaration.handler, declaration.publishes is not None),
        *_skipped_decorator(declaration.handler),
        *_catch_all_without_dead_letters(declaration),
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
