"""The record of one test: a file that all its threads and processes append to. Its order is the order of events."""

from __future__ import annotations

import os
import threading
import time
from collections import defaultdict
from pathlib import Path
from typing import Any, Final

import msgspec

MAIN: Final = "main"
OTHER: Final = "other"


class Item(msgspec.Struct, frozen=True):
    """A payload. `act` tells its handler what to do."""

    key: str
    number: int
    app: str = MAIN
    act: str = ""

    def __repr__(self) -> str:
        return f"{self.app}-{self.key}-{self.number}"


class Entry(msgspec.Struct, omit_defaults=True, repr_omit_defaults=True):
    """One fact, such as the ``begin`` of a handler in the process `replica`. `place` is its position in the file."""

    kind: str
    items: tuple[Item, ...] = ()
    group: str = MAIN
    replica: str = ""
    call: str = ""
    text: str = ""
    count: int = 0
    time: float = 0.0
    place: int = 0


class Ledger:
    def __init__(self, path: Path) -> None:
        self._file = open(path, "a+b", buffering=0)  # noqa: SIM115, `close` closes it
        self._lock = threading.RLock()
        self._kinds: defaultdict[str, list[Entry]] = defaultdict(list)
        self._read = 0

    def close(self) -> None:
        self._file.close()

    def note(self, kind: str, *items: Item, **facts: Any) -> None:
        if not self._file.closed:
            facts.setdefault("time", time.monotonic())
            self._file.write(msgspec.json.encode(Entry(kind, items, **facts)) + b"\n")

    def of(self, kind: str, group: str | None = None) -> list[Entry]:
        """Return the entries of a kind, in order."""
        with self._lock:
            if new := os.fstat(self._file.fileno()).st_size - self._read:
                for line in os.pread(self._file.fileno(), new, self._read).split(b"\n")[:-1]:
                    entry = msgspec.json.decode(line, type=Entry)
                    entry.place = self._read + len(line) + 1
                    self._read = entry.place
                    self._kinds[entry.kind].append(entry)
            return [entry for entry in self._kinds[kind] if group in (None, entry.group)]

    def by_item(self, kind: str, group: str | None = None) -> dict[Item, list[Entry]]:
        """Return the entries of each item. The items are in the order of their first entries."""
        found: dict[Item, list[Entry]] = {}
        for entry in self.of(kind, group):
            for item in entry.items:
                found.setdefault(item, []).append(entry)
        return found
