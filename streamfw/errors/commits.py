"""The error of a handler whose writes the database refuses only at the commit."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from streamfw.errors import BrokerError

_REFUSAL: Final = "_streamfw_refusal"


def error_of_handler(refusal: BrokerError, translate: Callable[[Exception], Exception] | None) -> Exception:
    """Return the error that the handler would have got from a commit of its own. `translate` is that of its ORM."""
    error: Exception = refusal
    while isinstance(error.__cause__, Exception):
        error = error.__cause__
    if translate is not None:
        error = translate(error)
    error.add_note("raised by the commit of the handler's transaction")
    vars(error)[_REFUSAL] = refusal
    return error.with_traceback(None)


def refusal_behind(error: BaseException) -> BrokerError | None:
    """Return what earlier releases raised instead of `error`, because their programs may have rules for it."""
    return vars(error).get(_REFUSAL)
