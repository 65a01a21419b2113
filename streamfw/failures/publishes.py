"""Tells the failed publishes of a handler that a retry can help from those that it cannot."""

from __future__ import annotations

from streamfw.errors import BrokerError, Duplicate, Rejected, Unsupported

__all__ = ["TransactionFailed", "never_succeeds"]


class TransactionFailed(Rejected):
    """The handler's transaction had failed before this publish. The next attempt has a new one."""


def never_succeeds(error: BaseException) -> bool:
    """Return whether a handler has asked a broker for something that it can never do."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(never_succeeds, error.exceptions))
    if not isinstance(error, Rejected):
        return isinstance(error, Unsupported)
    cause = error.__cause__  # a right may be granted, and the server of a codec may come back
    may_pass = isinstance(cause, OSError) or (isinstance(cause, BrokerError) and cause.of_rights)
    return error.was_returned or not (may_pass or isinstance(error, Duplicate | TransactionFailed))
