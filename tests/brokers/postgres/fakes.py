"""Errors and sessions for tests that need no server."""

from unittest.mock import AsyncMock, Mock

import asyncpg

from streamfw.errors import BrokerRefused, BrokerUnavailable


def caused(cause, kind=BrokerRefused):
    error = kind(str(cause))
    error.__cause__ = cause
    return error


def locked():
    return caused(asyncpg.LockNotAvailableError("locked"), BrokerUnavailable)


def session(**answers):
    """Each answer is the `side_effect` of an async method."""
    return Mock(
        last_duration=0.0, busy=False, **{name: AsyncMock(side_effect=answer) for name, answer in answers.items()}
    )


def values_of(method):
    """Return the values of each statement that was sent."""
    return [call.args[1:] for call in method.call_args_list]
