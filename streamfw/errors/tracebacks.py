"""The place and the traceback of a handler's error, as bounded text without passwords."""

from __future__ import annotations

import linecache
import os
import re
import sys
import sysconfig
from collections.abc import Iterator, Sequence
from functools import lru_cache
from traceback import walk_tb
from types import CodeType
from typing import Final, Literal, NamedTuple

from streamfw.errors import DecodeError, StreamError
from streamfw.util.printable import error_text, printable

from .passwords import without_passwords

MOST_TRACEBACK: Final = 4096  # bytes
_LINE: Final = 200  # characters of a place, or of a line of a traceback
_RELATED: Final = 6  # errors in a traceback
_PACKAGES: Final = os.path.abspath(os.path.join(__file__, "..", "..", ".."))
_OURS: Final = re.compile(re.escape(os.path.join(_PACKAGES, "streamfw")) + r"(_[a-z]+)?[/\\]")
_STANDARD: Final = sysconfig.get_path("stdlib")
_OF_CHILD: Final = "in its process:"  # begins the note in which a child process sends its traceback
_PLACE: Final = "_streamfw_place"
_FRAME: Final = re.compile(r'^[ |]+File "(.+)", line (\d+), in (.+)$', re.MULTILINE)


def _cut(text: str, length: int) -> str:
    """Passwords are removed first, because half a URL is not recognized."""
    return without_passwords(text[: length + 2000])[:length]


def summary_of(error: BaseException, length: int = 1024) -> str:
    """Return the type and the text of an error, in at most `length` characters."""
    try:
        text = error_text(error)
    except Exception:  # a __str__ may fail
        text = "(its text cannot be had)"
    size = f" .. ({len(text)} characters)" if len(text) > 10 * length else ""
    return _cut(f"{type(error).__name__}: {text}", length - len(size)) + size


class _Frame(NamedTuple):
    file: str
    line: int
    function: str


@lru_cache(maxsize=1024)
def _owner(file: str) -> Literal["streamfw", "python", "package", "app"]:
    if file.startswith("<call of ") or _OURS.match(file):
        return "streamfw"
    if "site-packages" in file or "dist-packages" in file:
        return "package"
    return "python" if file.startswith((_STANDARD, "<")) or file.endswith(".pyx") else "app"


@lru_cache(maxsize=1024)
def _relative(file: str) -> str:
    """Return a file's name below its entry of `sys.path`, which is the same on every machine."""
    try:
        roots = [os.path.join(os.path.abspath(entry), "") for entry in sys.path]
    except (OSError, TypeError):  # a deployment has removed the working directory, or an entry is no path
        return file
    return file.removeprefix(max(filter(file.startswith, roots), key=len, default=""))


def _notes(error: BaseException) -> list[str]:
    notes: object = vars(error).get("__notes__")
    return [note for note in notes if isinstance(note, str)] if isinstance(notes, list) else []


def _frames(error: BaseException) -> list[_Frame]:
    """Return the frames of an error without those of streamfw, or all if there are no others."""
    frames = [_Frame(one.f_code.co_filename, line, one.f_code.co_name) for one, line in walk_tb(error.__traceback__)]
    foreign = [frame for frame in frames if _owner(frame.file) != "streamfw"]
    return foreign if foreign or isinstance(error, StreamError) or _sent_frames(error) else frames


def _sent_frames(error: BaseException) -> list[_Frame]:
    found = [one for note in _notes(error) if note.startswith(_OF_CHILD) for one in _FRAME.findall(note)]
    return [_Frame(file, int(line), function) for file, line, function in found if _owner(file) != "streamfw"]


def _of_app(frames: Sequence[_Frame]) -> list[_Frame]:
    """Return the frames of the app's own code. If it is installed, that is the package of the outermost frame."""
    if own := [frame for frame in frames if _owner(frame.file) == "app"]:
        return own
    installed = [(_relative(one.file).split(os.sep)[0], one) for one in frames if _owner(one.file) == "package"]
    return [frame for package, frame in installed if package == installed[0][0]]


def _related(error: BaseException) -> Iterator[tuple[str, BaseException]]:
    """Yield the error, the first members of a group, and the causes, each with a heading."""
    found: list[tuple[str, BaseException]] = [("Traceback", error)]
    for heading, one in found:
        yield heading, one
        members = one.exceptions[:3] if isinstance(one, BaseExceptionGroup) else ()
        more: list[tuple[str, BaseException | None]] = [("In the group", member) for member in members]
        more += [
            ("Caused by", one.__cause__),
            ("While handling", None if one.__suppress_context__ else one.__context__),
        ]
        for label, other in more:
            if other is not None and len(found) < _RELATED and all(other is not known for _, known in found):
                found.append((label, other))


def set_place(error: BaseException, code: CodeType) -> None:
    """Make a function the place of an error that was noticed only after the function had returned."""
    vars(error)[_PLACE] = (code.co_filename, code.co_firstlineno, code.co_name)


def place_of(error: BaseException) -> str:
    """Return the innermost line of the app's own code, as in ``shop/billing.py:12 in charge``.

    A group has the place of its first member, and an error without frames that of its cause. Empty if no code has
    failed, as for a body that cannot be decoded.
    """
    if isinstance(error, DecodeError):
        return ""
    for _, one in sorted(_related(error), key=lambda pair: isinstance(pair[1], BaseExceptionGroup)):
        given = [_Frame(*vars(one)[_PLACE])] if _PLACE in vars(one) else []
        if frames := given or _sent_frames(one) or _frames(one):
            file, line, function = (_of_app(frames) or frames)[-1]
            return printable(f"{_relative(file)}:{line} in {function}", keep="")[-_LINE:]
    return ""


def _lines(heading: str, error: BaseException) -> Iterator[str]:
    frames = _frames(error)
    # The last frames of the app must stay, however deep a library goes below them.
    shown = {id(frame) for frame in (*frames[:1], *_of_app(frames)[-6:], *frames[-3:])}
    yield f"{heading} (most recent call last):" if frames else f"{heading}:"
    for at, frame in enumerate(frames):
        if id(frame) in shown:
            yield f'  File "{_relative(frame.file)}", line {frame.line}, in {frame.function}'
            if source := linecache.getline(frame.file, frame.line or 0).strip():
                yield f"    {source}"
        elif id(frames[at - 1]) in shown:
            yield "  .."
    yield from summary_of(error, _LINE).splitlines()[:5]
    for note in _notes(error)[-3:]:
        lines = note.splitlines()
        yield from lines if len(lines) <= 30 else (lines[0], "  ..", *lines[-28:])


def traceback_of(error: BaseException) -> str:
    """Return the traceback in at most `MOST_TRACEBACK` bytes, without locals. The error comes before its causes, so
    that a cut removes those."""
    parts = ["\n".join(_cut(line, _LINE) for line in _lines(heading, one)) for heading, one in _related(error)]
    encoded = printable("\n\n".join(parts)).encode()
    if len(encoded) > MOST_TRACEBACK:
        encoded = encoded[: MOST_TRACEBACK - 3] + b"\n.."
    return encoded.decode(errors="ignore")
