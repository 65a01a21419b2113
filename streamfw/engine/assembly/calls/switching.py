"""Chooses the case of a `Switch` for each message.

The choice is the innermost step of the subscriber's call, where other subscribers decode the body. So middleware, the
inbox and the transaction surround all cases alike, and the pump and the broker know nothing of them.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from enum import Enum
from typing import Any, Final, TypeAlias

import msgspec

from streamfw.codec import Codec, decoded, undecoded
from streamfw.contracts.slot import SLOT
from streamfw.engine.assembly.parameters.header_values import header_getter
from streamfw.errors import ArgumentError, StreamError
from streamfw.errors.tracebacks import summary_of
from streamfw.message import Message, Tombstone
from streamfw.observe.logs import SubscriberLog
from streamfw.outcome import DeadLetter, Outcome, Reject
from streamfw.vocabulary.cases import OTHERWISE, By, Cases, is_outcome
from streamfw.vocabulary.middleware import Call
from streamfw.vocabulary.parameters import Header

TypeReader: TypeAlias = Callable[[Message], object]
_MOST_LOGGED: Final = 20  # types without a case; publishers may send any number of them


class Switching:
    """The call of one switch. `calls` and `counts` are by the name of the case, so publishers cannot add keys."""

    def __init__(self, switch: Cases, calls: Sequence[Call], read_type: TypeReader, log: SubscriberLog) -> None:
        self._switch = switch
        self._read_type = read_type
        self._log = log
        self._logged: set[str] = set()
        self._names: Mapping[object, str] = {case.value: case.name for case in switch.cases}
        self.calls = {case.name: call for case, call in zip(switch.cases, calls, strict=True)}
        self.counts = dict.fromkeys([*self.calls, OTHERWISE], 0)

    def call(self, message: Message) -> Awaitable[object]:
        """Return the coroutine of the message's case."""
        value = self._read_type(message)
        name = self._names.get(value, OTHERWISE)
        self.counts[name] += 1
        if (slot := SLOT.get(None)) is not None:
            slot.enter_case(name)
        if name in self.calls:
            return self.calls[name](message)
        return self._outcome(message, value)

    async def _outcome(self, message: Message, value: object) -> Outcome:
        shown = "no type" if value is None else f"the type {value!r:.100}"
        reason = f"{self._switch.chosen_by} gives {shown}, and there is no case for that"
        outcome = self._switch.otherwise
        assert is_outcome(outcome)
        if isinstance(outcome, type):
            outcome = outcome(reason) if outcome in (DeadLetter, Reject) else outcome()

        if shown not in self._logged and len(self._logged) < _MOST_LOGGED:
            self._logged.add(shown)
            level = logging.WARNING if value is None else logging.INFO
            self._log(level, "%s, so the outcome is %s (logged once)", reason, type(outcome).__name__, message=message)
        return outcome


def type_reader(by: By, codec: Codec) -> TypeReader:
    """Return a function that gives the type of a message, or None if it has none. Raises what the codec raises."""
    if isinstance(by, Header):
        get = header_getter(by.name, str, optional=True, default=None, if_binary="a type is text")
        return lambda message: get(message.headers)
    if isinstance(by, str):
        return _field_reader(by, codec)
    return _function_reader(by)


def _field_reader(field: str, codec: Codec) -> TypeReader:
    types: Any = str | int | bool | None
    only_field = msgspec.defstruct("EventType", [("value", types, None)], rename={"value": field})
    decode = codec.decoder(only_field)

    def read_field(message: Message) -> object:
        if isinstance(message.body, Tombstone):
            return None
        try:
            return decoded(decode, message.body, message.key).value
        except Exception as error:
            raise undecoded(error, message.body) from error

    return read_field


def _function_reader(function: TypeReader) -> TypeReader:
    def call_function(message: Message) -> object:
        try:
            value = function(message)
        except (Outcome, StreamError):
            raise
        except Exception as error:  # A retry would fail in the same way, and hold up the message's key.
            raise ArgumentError(f"the function of by= has raised {summary_of(error)}") from error
        if isinstance(value, Enum):
            value = value.value
        if value is None or isinstance(value, (str, int)):
            return value
        raise ArgumentError(f"the function of by= has returned {type(value).__name__}, not text, a number or None")

    return call_function
