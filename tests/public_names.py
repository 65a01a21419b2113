"""Reads `docs/reference/public-names.txt`."""

import re
from pathlib import Path
from typing import NamedTuple

LIST = Path(__file__).parents[1] / "docs/reference/public-names.txt"
_LINE = re.compile(r"(\S+) +since (\d+\.\d+)")


class Line(NamedTuple):
    path: str
    first: str


def lines() -> list[Line]:
    found = []
    for text in LIST.read_text().splitlines():
        if text and not text.startswith("#"):
            match = _LINE.fullmatch(text)
            assert match, f"{LIST.name}: write `NAME since 0.3` instead of `{text}`"
            found.append(Line(match[1], match[2]))
    return found


def offered_by(version: str) -> list[str]:
    """Return the public names of a version such as ``0.5``."""
    return [one.path for one in lines() if _number(one.first) <= _number(version)]


def _number(version: str) -> list[int]:
    return [int(part) for part in version.split(".")]
