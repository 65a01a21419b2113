"""Reads from a function's bytecode whether it may have forgotten an ``await`` or a ``return``.

The answers are guesses. They serve the build, so that a message pays nothing for them.
"""

from __future__ import annotations

import dis
import inspect
from collections.abc import Callable, Iterator
from functools import lru_cache
from itertools import pairwise
from types import CodeType, FunctionType
from typing import Any, Final

from streamfw.util.signatures import signature_of

from .functions import function_of

_CALLS: Final = ("CALL", "CALL_KW", "CALL_FUNCTION_EX")
_NOT_PLAIN: Final = inspect.CO_COROUTINE | inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR
_LOADS: Final = ("LOAD_FAST", "LOAD_DEREF")  # Later versions of Python have variants with longer names.


def may_not_await_second_argument(function: Callable[..., Any]) -> bool:
    """Return whether an `async def` function calls its second argument somewhere without awaiting the result."""
    if (code := _async_code(function)) is None:
        return False
    try:
        names = list(signature_of(function).parameters)
    except (TypeError, ValueError, NameError):  # The signature cannot be read.
        return False
    return len(names) > 1 and _has_loose_call(code, names[1])


def drops_results(function: FunctionType) -> bool:
    """Return whether a function returns nothing but None, and raises no variable, which might hold a result."""
    for step, following in pairwise(dis.get_instructions(function)):
        if following.opname == "RAISE_VARARGS" and following.arg == 1 and step.opname.startswith(_LOADS):
            return False
    return not may_return_a_value(function)


def may_return_a_value(function: FunctionType) -> bool:
    """Return whether a `def` or `async def` function has a ``return`` with something other than None."""
    return any(not is_none for is_none in _returns(function.__code__))


def returns_only_none(function: Callable[..., Any]) -> bool:
    """Return whether a plain `def` function returns, and never anything but None."""
    code = getattr(function_of(function), "__code__", None)
    if not isinstance(code, CodeType) or code.co_flags & _NOT_PLAIN:
        return False
    return set(_returns(code)) == {True}


def _returns(code: CodeType) -> Iterator[bool]:
    """Yield for each return whether it surely returns None."""
    for step, following in pairwise(dis.get_instructions(code)):
        if following.opname == "RETURN_CONST":
            yield following.argrepr == "None"
        elif following.opname == "RETURN_VALUE":
            # After a jump, the value may come from elsewhere, as in `return a if b else None`.
            yield not following.is_jump_target and "_CONST" in step.opname and step.argrepr == "None"


def _async_code(function: Callable[..., Any]) -> CodeType | None:
    code = getattr(inspect.unwrap(function_of(function)), "__code__", None)
    if isinstance(code, CodeType) and code.co_flags & inspect.CO_COROUTINE:
        return code
    return None


@lru_cache(maxsize=1024)
def _has_loose_call(code: CodeType, name: str) -> bool:
    """Return whether a call of the variable `name` is neither awaited nor passed on to another function."""
    steps = list(dis.get_instructions(code))
    awaits = [span_of(step) for step in steps if step.opname == "GET_AWAITABLE" and not step.arg]  # not `async with`

    def is_awaited(step: dis.Instruction) -> bool:
        start, end = span_of(step)
        return any(first <= start and end <= last for first, last in awaits)

    loads = [step for step in steps if step.opname.startswith(_LOADS)]
    starts = {span_of(step)[0] for step in loads if step.argval == name}
    awaited_variables = [step.argval for step in loads if is_awaited(step)]
    for step, following in pairwise(steps):
        if step.opname not in _CALLS or span_of(step)[0] not in starts or is_awaited(step):
            continue
        is_passed_on = following.opname in ("PRECALL", *_CALLS)
        is_awaited_later = following.opname.startswith("STORE_") and following.argval in awaited_variables
        if not is_passed_on and not is_awaited_later:
            return True
    return False


def span_of(step: dis.Instruction) -> tuple[tuple[int, int], tuple[int, int]]:
    """Return the line and column where the source text of an instruction starts, and those where it ends."""
    place = step.positions or dis.Positions()
    return (place.lineno or 0, place.col_offset or 0), (place.end_lineno or 0, place.end_col_offset or 0)
