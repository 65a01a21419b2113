"""The class and the whole traceback of an error, for the history of a job."""

from __future__ import annotations

import sys
from traceback import format_exception
from typing import Final

from .passwords import without_passwords

MOST_BYTES: Final = 64 * 1024
_GAP: Final = b"\n..\n"


def class_path(kind: type[BaseException]) -> str:
    """Return ``module.Name`` for a class, or for its nearest base that another process can import by such a path."""
    for one in kind.__mro__:
        module = sys.modules.get(one.__module__)
        is_public = one.__module__ != "__main__" and getattr(module, one.__qualname__, None) is one
        if is_public and issubclass(one, BaseException):
            return f"{one.__module__}.{one.__qualname__}"
    return "builtins.BaseException"


def full_traceback(error: BaseException) -> str:
    """Return the traceback as Python prints it, without passwords, in at most `MOST_BYTES`."""
    text = "".join(format_exception(error))
    if len(text) > 2 * MOST_BYTES:  # `shortened` removes this cut, at which half a password would not be recognized
        text = f"{without_passwords(text[:MOST_BYTES])}\n{without_passwords(text[-MOST_BYTES:])}"
    else:
        text = without_passwords(text)
    return shortened(text, MOST_BYTES)


def shortened(text: str, most: int) -> str:
    """Return the beginning and the end of a text, in at most `most` bytes of UTF-8."""
    encoded = text.encode(errors="backslashreplace")
    if len(encoded) > most:
        half = (most - len(_GAP)) // 2
        encoded = encoded[:half] + _GAP + encoded[-half:]
    return encoded.decode(errors="ignore")
