"""Finds decorators that lose the outcome of a handler, or that never run. Nothing shows either while the app runs.

A correct program can look the same, so these are only warnings. `handler_refusals` has the cases that are certain.
"""

import inspect
import sys
from collections.abc import Callable, Iterator
from types import FunctionType
from typing import Any

from streamfw.util.functions import location_of
from streamfw.vocabulary.declaration import Declaration

from .lost_outcomes import decorators_that_drop_results


def handler_warnings(declaration: Declaration) -> list[str]:
    """Return the warnings for a subscriber that has no mistakes."""
    texts = [
        *decorators_that_drop_results(declaration.handler, declaration.publishes is not None),
        *_skipped_decorator(declaration.handler),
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
