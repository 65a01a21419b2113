"""The attempts of a partition's unfinished messages, stored in the text beside its committed offset.

    v=2 at=5090 held=9f2c41d0 care=1 tried=eJyLjjbQMdQx0DGIjQUAEDgCtg== pause=17982836167:eJyLNjMwMIwFAAVFAYA=

- ``v``: the version of the format. Version 1 had none of these words, and its readers skip them. Words of an unknown
  version are ignored.
- ``at``: the committed offset. The words do not count if a tool has moved the offset and kept the text.
- ``held``: names the source that may be handling messages. It is removed when the partition is given up in good order.
  So a new owner that finds it knows of a crash.
- ``care``: the messages from before a crash are not all finished yet; see `recovery`.
- ``tried``: rows of JSON, compressed and in Base64. Each has the distance to the previous offset, the used attempts,
  the crashes during its handler, and its `State`.
- ``pause``: the time of the last failure, and for each row how much later its retry is due (0: no pause). The unit is a
  tenth of a second. It is a word of its own, because earlier readers of version 2 refuse longer rows.
- ``errors``: the last errors of the first rows, if there is room.

Times are those of the owner's wall clock. A next owner whose clock is behind waits no longer than the whole pause. If
the text has no room for exact times, they are rounded up, so that many are equal. Then notes are left out.

There is no I/O here.
"""

from __future__ import annotations

import math
import time
import zlib
from base64 import b64encode
from collections.abc import Iterable, Sequence
from enum import IntEnum
from typing import Annotated, Final, NamedTuple, TypeVar

import msgspec

from streamfw.brokerkit.suspects import ALONE, SURVIVED

from .finished import inflated

VERSION: Final = 2
GUILTY: Final = 6
"""The stored crashes of a message that has died alone. One less: it stays alone for longer next time."""
_MOST_NOTES: Final = 10_000
_ROOM: Final = 1280  # characters
_TICKS: Final = 10  # per second
_LONGEST: Final = 1e12  # seconds of a pause
_PRECISIONS: Final = (62, 7, 4)  # bits of a pause: exact, and up to 1/64 or 1/8 longer

T = TypeVar("T")


class State(IntEnum):
    """The known activity of a message."""

    WAITING = 0
    RUNNING = 1
    ALONE = 2


class Note(NamedTuple):
    """The history of one message. `due`: the end of its pause, in ticks since 1970."""

    used: int = 0
    crashes: int = 0
    state: State = State.WAITING
    due: int = 0
    error: str = ""

    def after_crash(self) -> Note:
        """Return the note as it is after the death of its process."""
        if self.state is State.ALONE:
            # The first crash named no message. Now it is known whose attempt that was.
            return Note(self.used + (2 if self.crashes < GUILTY else 1), GUILTY)
        if self.state is State.RUNNING:
            return Note(self.used + 1, min(self.crashes + 1, GUILTY - 1))
        return self

    @property
    def recovered(self) -> int:
        """The evidence for `streamfw.brokerkit.suspects`. Messages are named only after a crash, which counts too."""
        if self.crashes >= GUILTY - 1:
            return ALONE if self.crashes >= GUILTY else SURVIVED
        return self.crashes + 1 if self.crashes else 0


_Count = Annotated[int, msgspec.Meta(ge=0, lt=2**62)]
_ROWS: Final = msgspec.json.Decoder(list[tuple[_Count, _Count, _Count, State]])
_ERRORS: Final = msgspec.json.Decoder(list[str])
_PAUSES: Final = msgspec.json.Decoder(list[_Count])


class AttemptNotes:
    """The notes of one owned partition, from the `text` that was committed with `offset`.

    - `holder`: the name of this source. Empty if its attempts have no limit, because crashes need no count then.
    - `armed`: a crash would be noticed, so messages may be delivered.
    - `careful`: see ``care``. `until`: the end of the partition after the crash, once it is known.
    - `suspects`: offsets that ran during a crash and have not been delivered since.
    - `changes` counts changes that need a commit, and `stored` is its value at the last commit.
    """

    def __init__(self, text: str, offset: int, holder: str) -> None:
        words = dict(word.partition("=")[::2] for word in text.split())
        if words.get("v") != str(VERSION) or words.get("at") != str(offset):
            words = {}
        crashed = words.get("held", holder) != holder
        notes, self._failed_at = _notes_in(words, offset)
        self.by_offset = {
            at: note.after_crash() if crashed else Note(note.used, note.crashes, due=note.due, error=note.error)
            for at, note in notes.items()
        }
        self._written: tuple[object, str] = None, ""
        self.holder = holder
        self.held = bool(holder)
        self.armed = not holder
        self.careful = self.held and (crashed or "care" in words)
        self.until: int | None = None
        self.suspects = {at for at, note in self.by_offset.items() if note.crashes and holder}
        self.changes = int(self.held)
        self.stored = 0

    def hold(self, held: bool) -> None:
        """Say that handlers may run again, or that the partition is being given up."""
        if self.holder and held != self.held:
            self.held = held
            self.changes += 1

    def crashes(self, offset: int) -> int:
        """Return the number of crashes during the handler of a message."""
        return self.by_offset[offset].crashes if offset in self.by_offset else 0

    def recovered(self, offset: int) -> int:
        """Return `Note.recovered` of a message."""
        return self.by_offset[offset].recovered if offset in self.by_offset else 0

    def survived(self, offset: int) -> None:
        """Note that other handlers run beside a message that was alone."""
        note = self.by_offset.get(offset)
        if note is not None and note.state is State.ALONE:
            self.by_offset[offset] = Note(note.used, GUILTY - 1, State.RUNNING, note.due, note.error)

    def end_of_pause(self, offset: int) -> float:
        """Return when the retry of a message is due, in seconds since 1970. 0: it has had no pause."""
        return self.by_offset[offset].due / _TICKS if offset in self.by_offset else 0.0

    def pause_left(self, offset: int) -> float:
        """Return the seconds until the retry of a message is due."""
        note = self.by_offset.get(offset)
        return max(0.0, note.due / _TICKS - time.time()) if note is not None and note.due else 0.0

    def is_delayed(self, offset: int, not_before: float) -> bool:
        """Return whether a message still waits: for its pause, or for the time in its header (seconds since 1970)."""
        return not_before > time.time() or self.pause_left(offset) > 0

    def note(self, offset: int, attempt: int, state: State, pause: float = 0.0, error: str = "") -> None:
        """Note the current attempt of a message, or its next one and the seconds until then."""
        due = 0
        if pause:
            now = time.time()
            self._failed_at = int(now * _TICKS)
            due = math.ceil((now + min(pause, _LONGEST)) * _TICKS)
        crashes = 0 if pause or error else self.crashes(offset)  # a handler that has failed has not killed
        self.by_offset[offset] = Note(attempt - 1, crashes, state, due, error.encode("utf-8", "replace").decode())
        self.changes += 1

    def forget(self, offsets: Iterable[int]) -> None:
        """Forget settled messages."""
        for offset in offsets:
            self.by_offset.pop(offset, None)
            self.suspects.discard(offset)

    def words(self, position: int, room: int = _ROOM) -> str:
        """Return the words to commit with `position`. The notes among them take at most `room` characters."""
        text = f"v={VERSION} at={position}"
        if self.held:
            text += f" held={self.holder}"
        if self.careful:
            text += " care=1"
        if not self.by_offset:
            return text
        version = position, self.changes, len(self.by_offset), room
        if self._written[0] != version:
            self._written = version, self._fitting_words(position, min(room, _ROOM))
        return text + self._written[1]

    def _fitting_words(self, position: int, room: int) -> str:
        notes = [(at, note) for at, note in self.by_offset.items() if at >= position and any(note)]
        notes.sort(key=lambda item: (-item[1].state, -item[1].crashes, item[0]))  # the last ones may have no room
        del notes[_MOST_NOTES:]
        while notes:
            rising = sorted(notes)
            tried = f" tried={_packed(_rows(rising, position))}"
            for bits in _PRECISIONS:
                pauses = [_rounded_pause(note.due, self._failed_at, bits) for _, note in rising]
                words = f"{tried} pause={self._failed_at}:{_packed(pauses)}" if any(pauses) else tried
                if len(words) <= room:
                    return words + _errors_word([note.error for _, note in rising[:100]], room - len(words))
            del notes[int(len(notes) * 0.95 * room / len(words)) :]
        return ""


def _rows(notes: Iterable[tuple[int, Note]], previous: int) -> list[tuple[int, int, int, State]]:
    rows = []
    for offset, note in notes:
        rows.append((offset - previous, note.used, note.crashes, note.state))
        previous = offset
    return rows


def _rounded_pause(due: int, since: int, bits: int) -> int:
    """Return the ticks until `due`. The time itself is rounded, so that the next owners do not add to it."""
    if due <= since:
        return 0
    step = 1 << max(0, (due - since).bit_length() - bits)
    return -(-due // step) * step - since


def _errors_word(errors: list[str], room: int) -> str:
    while any(errors):
        if len(word := f" errors={_packed(errors)}") <= room:
            return word
        del errors[len(errors) // 2 :]
    return ""


def _packed(rows: Sequence[object]) -> str:
    return b64encode(zlib.compress(msgspec.json.encode(rows))).decode()


def _unpacked(text: str, decoder: msgspec.json.Decoder[list[T]]) -> list[T]:
    try:
        return decoder.decode(inflated(text, 1000 * _ROOM))[:_MOST_NOTES]
    except (ValueError, msgspec.DecodeError):  # absent, or not written by us
        return []


def _notes_in(words: dict[str, str], offset: int) -> tuple[dict[int, Note], int]:
    """Return the stored notes, and the time of the last failure, which is never in the future."""
    rows = _unpacked(words.get("tried", ""), _ROWS)
    stamp, _, packed = words.get("pause", "").partition(":")
    pauses = _unpacked(packed, _PAUSES)
    if len(pauses) != len(rows) or not (stamp.isdecimal() and len(stamp) < 19):
        stamp = "0"
        pauses = [0] * len(rows)
    since = min(int(stamp), int(time.time() * _TICKS))
    errors = iter(_unpacked(words.get("errors", ""), _ERRORS))
    notes = {}
    for (distance, used, crashes, state), pause in zip(rows, pauses, strict=True):
        offset += distance
        notes[offset] = Note(
            used, crashes, state, since + min(pause, 2 * int(_LONGEST) * _TICKS) if pause else 0, next(errors, "")
        )
    return notes, since
