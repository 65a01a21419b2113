"""Groups dead letters by their failure, for the command line and the dashboard."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from streamfw.message import ERROR_PLACE, ERROR_TYPE, FIRST_FAILURE, LETTER_HANDLER_FAILED, Message

from .messages import error_of, origin_of, text_of

# Quoted values, UUIDs, hashes and numbers, which would give each letter its own group.
_VARYING: Final = re.compile(
    r"""(?<!\w)'[^']*'|"[^"]*"|\b[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}\b|\b(?=[a-f]*\d)[0-9a-f]{8,}\b|\d+"""
)


class ErrorGroup(NamedTuple):
    """Letters of one origin with the same type of error (`kind`) at the same `place`. Letters without a place belong
    together if their errors differ only in values. `key` names the group in links."""

    key: str
    kind: str
    place: str
    error: str
    origin: str
    letters: Sequence[Message]


def digest(*parts: object) -> str:
    """Return a short hash for links."""
    return hashlib.sha256(ascii(parts).encode()).hexdigest()[:20]


def by_error(letters: Iterable[Message]) -> list[ErrorGroup]:
    """Group letters, the largest group first."""
    found: dict[tuple[str, str, str, str], list[Message]] = {}
    for letter in letters:
        kind = text_of(letter, ERROR_TYPE)
        place = text_of(letter, ERROR_PLACE)
        if error_of(letter).startswith(f"{LETTER_HANDLER_FAILED}: "):  # both headers describe the first failure
            kind = LETTER_HANDLER_FAILED
            place = ""
        pattern = "" if place else _VARYING.sub("…", _last_error(letter))
        found.setdefault((kind, place, pattern, origin_of(letter)), []).append(letter)
    groups = [
        ErrorGroup(digest(kind, place, pattern, origin), kind, place, _common_error(some), origin, some)
        for (kind, place, pattern, origin), some in found.items()
    ]
    return sorted(groups, key=lambda one: -len(one.letters))


def _last_error(letter: Message) -> str:
    return error_of(letter).partition(FIRST_FAILURE)[0][:300]


def _common_error(letters: Sequence[Message]) -> str:
    """Return their error with an ellipsis for each number in which they differ, or else the first few errors."""
    errors = list(dict.fromkeys(_last_error(letter) for letter in letters))
    if len({_VARYING.sub(lambda found: "0" if found[0][0].isalnum() else found[0], one) for one in errors}) > 1:
        return "\n".join(errors[:3]) + (f"\nand {len(errors) - 3:,} more" if errors[3:] else "")
    columns = zip(*map(_VARYING.findall, errors), strict=False)
    values = (column[0] if len(set(column)) == 1 else "…" for column in columns)
    return _VARYING.sub(lambda found: next(values, "…"), errors[0])
