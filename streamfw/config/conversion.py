"""Converts configured values to the types of their options."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, get_args, get_origin

import msgspec

from streamfw.brokerkit.option_errors import choices_of, near
from streamfw.brokerkit.spelling import spelt_for
from streamfw.util.advice import FOR_TIME_ZONES, as_attempts


def converted(
    prefix: str, table: Mapping[str, Any], kinds: Mapping[str, Any], known: Iterable[str]
) -> tuple[dict[str, Any], list[tuple[str, str]]]:
    """Convert a table of options to their `kinds`. Text, as from the environment, becomes a number where one is needed.

    Returns the valid options, and what is wrong with the others: their path (`prefix` and name) and a message.
    """
    values: dict[str, Any] = {}
    mistakes: list[tuple[str, str]] = []
    for key, value in table.items():
        if key not in kinds:
            mistakes.append((f"{prefix}{key}", f"unknown option{_proposal(prefix, key, value, sorted(known))}"))
            continue
        if isinstance(value, str) and _is_list(kinds[key]):
            value = [part.strip() for part in value.split(",")]
        elif isinstance(value, str):
            value = spelt_for(kinds[key], value)
        if takes_function(kinds[key]):  # msgspec has no such type
            if callable(value) or type(value) in get_args(kinds[key]):
                values[key] = value
            else:
                needed = "text or a function" if str in get_args(kinds[key]) else "a function"
                mistakes.append((f"{prefix}{key}", f"is {needed}, not {type(value).__name__}"))
            continue
        try:
            values[key] = msgspec.convert(value, kinds[key], strict=False)
        except msgspec.ValidationError as error:
            choices = choices_of(kinds[key])
            message = f"{value!r}: one of {', '.join(choices)} is needed" if choices else str(error)
            mistakes.append((f"{prefix}{key}", message))
    return values, mistakes


def _proposal(prefix: str, option: str, value: object, known: list[str]) -> str:
    if option in FOR_TIME_ZONES and not prefix.startswith("brokers."):
        return f"; {FOR_TIME_ZONES[option]}"
    if "attempts" in known and (advice := as_attempts(option, value)):
        return advice
    return near(option, known)


def takes_function(kind: object) -> bool:
    """Return whether an option of this type may be a function."""
    return any(get_origin(part) is Callable for part in (kind, *get_args(kind)))


def _is_list(kind: Any) -> bool:
    """Return whether an option is a list. In the environment, its parts are separated by commas."""
    return any(get_origin(part) is list for part in (kind, *get_args(kind)))
