"""The errors of the API, with Amazon's types and codes."""

from __future__ import annotations

from typing import Final

_PREFIXED: Final = (
    "BatchEntryIdsNotDistinct",
    "BatchRequestTooLong",
    "EmptyBatchRequest",
    "InvalidBatchEntryId",
    "PurgeQueueInProgress",
    "QueueDeletedRecently",
    "TooManyEntriesInBatchRequest",
    "UnsupportedOperation",
)
_CODES: Final = {kind: f"AWS.SimpleQueueService.{kind}" for kind in _PREFIXED} | {
    "QueueDoesNotExist": "AWS.SimpleQueueService.NonExistentQueue",
    "QueueNameExists": "QueueAlreadyExists",
    "InvalidParameterValueException": "InvalidParameterValue",
    "MissingRequiredParameterException": "MissingParameter",
}


class SqsError(Exception):
    """An answer to a client. `kind` is its type in the JSON protocol, and `code` its name in the query protocol."""

    def __init__(self, kind: str, message: str, status: int = 400) -> None:
        super().__init__(message)
        self.kind = kind
        self.code = _CODES.get(kind, kind)
        self.status = status


def shown(value: object) -> str:
    """Quote a client's value, with a bounded length."""
    return repr(value[:100] + ".." if isinstance(value, str) and len(value) > 100 else value)


def invalid(parameter: str, value: object, reason: str) -> SqsError:
    """Return the error for a wrong value."""
    text = f"Value {shown(value)} for parameter {parameter} is invalid. Reason: {reason}."
    return SqsError("InvalidParameterValueException", text)


def missing(parameter: str) -> SqsError:
    """Return the error for an absent or empty parameter."""
    return SqsError("MissingRequiredParameterException", f"The request must contain the parameter {parameter}.")


def no_queue(name: str) -> SqsError:
    """Return the error for an unknown queue."""
    return SqsError("QueueDoesNotExist", f"The specified queue does not exist: {shown(name)}.")


def ranged(parameter: str, value: int | None, least: int, most: int, default: int) -> int:
    """Return an optional number, or raise if it is out of range."""
    if value is None:
        return default
    if not least <= value <= most:
        raise invalid(parameter, value, f"Must be between {least} and {most}")
    return value
