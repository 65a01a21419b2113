"""Reads from a function's bytecode whether it may have forgotten an ``await``.

The answers are guesses. They only decide which functions are checked while they run, so that the others pay nothing.
"""

from __future__ import annotations

import dis
import inspect
from collections.abc import Callable
from functools import lru_cache
from itertools import pairwise
from types import CodeType
from typing import Any, Final

from .functions import function_of

__all__ = [
    "may_not_await_second_argument",
    "may_return_a_coroutine",
    "raises",
    "returns_only_constants",
    "returns_only_none",
    "span_of",
]

_CALLS: Final = ("CALL", "CALL_KW", "CALL_FUNCTION_EX")
_CONSTANTS: Final = {"LOAD_CONST", "LOAD_COMMON_CONSTANT"}
_ENDS_OF_AWAIT: Final = {"JUMP_BACKWARD_NO_INTERRUPT", "END_SEND"}
_NOT_PLAIN: Final = inspect.CO_COROUTINE | inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR
_LOADS: Final = ("LOAD_FAST", "LOAD_DEREF")  # Later versions of Python have variants with longer names.


def may_not_await_second_argument(function: Callable[..., Any]) -> bool:
    """Return whether an `async def` function calls its second argument somewhere without awaiting the result."""
    if (code := _async_code(function)) is None:
        return False
    try:
        names = list(inspect.signature(function).parameters)
    except (TypeError, ValueError, NameError):  # The signature cannot be read.
        return False
    return len(names) > 1 and _has_loose_call(code, names[1])


def may_return_a_coroutine(function: Callable[..., Any]) -> bool:
    """Return whether an `async def` function may return something other than a constant or the result of an await."""
    code = _async_code(function)
    return code is not None and not _before_returns(code) <= _CONSTANTS | _ENDS_OF_AWAIT


def raises(function: Callable[..., Any]) -> bool:
    """Return whether an `async def` function has a ``raise`` statement with a value."""
    code = _async_code(function)
    return code is not None and any(step.opname == "RAISE_VARARGS" and step.arg for step in dis.get_instructions(code))


def returns_only_constants(function: Callable[..., Any]) -> bool:
    """Return whether an `async def` function returns nothing but constants, such as None."""
    code = _async_code(function)
    return code is not None and _before_returns(code) <= _CONSTANTS


def returns_only_none(function: Callable[..., Any]) -> bool:
    """Return whether a plain `def` function returns, and never anything but None."""
    code = getattr(function_of(function), "__code__", None)
    if not isinstance(code, CodeType) or code.co_flags & _NOT_PLAIN:
        return False
    steps = list(dis.get_instructions(code))
    results = [step for step in steps if step.opname == "RETURN_CONST"]
    for step, following in pairwise(steps):
        if following.opname == "RETURN_VALUE":
            if following.is_jump_target:  # The value may come from elsewhere, as in `return a if b else None`.
                return False
            results.append(step)
    return bool(results) and all("_CONST" in step.opname and step.argrepr == "None" for step in results)


def _async_code(function: Callable[..., Any]) -> CodeType | None:
    code = getattr(inspect.unwrap(function_of(function)), "__code__", None)
    if isinstance(code, CodeType) and code.co_flags & inspect.CO_COROUTINE:
        return code
    return None


@lru_cache(maxsize=1024)
def _before_returns(code: CodeType) -> frozenset[str]:
    """Return the names of the instructions that come directly before a return."""
    steps = pairwise(dis.get_instructions(code))
    return frozenset(step.opname for step, following in steps if following.opname == "RETURN_VALUE")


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
