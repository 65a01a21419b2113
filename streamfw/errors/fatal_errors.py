"""Distinguishes the errors that only fail a message from those that also end the app."""

from __future__ import annotations

import sys


def ends_app(error: BaseException) -> bool:
    """Return whether `error` asks for the end of the program, or of its test, as `pytest.fail` does.

    Any other `BaseException` is an ordinary failure of the message.
    """
    if isinstance(error, BaseExceptionGroup):
        return any(map(ends_app, error.exceptions))
    pytest = sys.modules.get("pytest")
    pytest_errors = (pytest.fail.Exception, pytest.skip.Exception) if pytest else ()
    return isinstance(error, (SystemExit, KeyboardInterrupt, *pytest_errors))
