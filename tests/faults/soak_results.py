"""The file with the latest run of each fault suite, from which the reliability page is rendered."""

import fcntl
import json
import os
import platform
import re
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from tests.faults.soak_origin import Origin

Counts = dict[str, Any]
WORST = ("seconds",)
"""Counts of these names are not summed over the rounds: the largest counts."""
_LONGEST_ERROR = 160


def summed(rounds: list[Counts]) -> Counts:
    total: Counts = {}
    for counts in rounds:
        for name, value in counts.items():
            if name in WORST:
                known = total.setdefault(name, {})
                total[name] = {each: max(known.get(each, 0.0), most) for each, most in value.items()}
            elif isinstance(value, dict):
                total[name] = summed([total.get(name, {}), value])
            else:
                total[name] = total.get(name, 0) + value
    return total


def short(error: BaseException) -> str:
    """Return the first line of an error, without the paths, addresses and logins of this machine."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    line = str(error).strip().partition("\n")[0].removesuffix(":")
    line = re.sub(r"[\w+]+://[^\s'\")]+", "URL", line)
    line = re.sub(r"(?<![\w/])/[^\s'\"),]+", "PATH", line)
    if not line:
        return type(error).__name__
    if not isinstance(error, AssertionError):
        line = f"{type(error).__name__}: {line}"
    return line if len(line) <= _LONGEST_ERROR else line[: _LONGEST_ERROR - 1] + "…"


def _now() -> str:
    return datetime.now(UTC).isoformat()


@dataclass(slots=True)
class Run:
    """The rounds of a suite on one source. `planned` is their number in a complete run.

    `rounds` has the counts of those that passed, and `seconds` their durations.
    """

    what: str
    origin: Origin
    seed: int
    planned: int
    began: str = field(default_factory=_now)
    rounds: list[Counts] = field(default_factory=list)
    seconds: list[int] = field(default_factory=list)
    commits: list[str] = field(default_factory=list)
    machines: list[str] = field(default_factory=list)
    servers: set[str] = field(default_factory=set)
    failures: list[dict[str, Any]] = field(default_factory=list)

    def resume(self, record: dict[str, Any]) -> None:
        """Continue the suite's record if it has the same source, scenario and seed."""
        if not record:
            return
        if (record["source"], record["what"], record["seed"]) != (self.origin.source, self.what, self.seed):
            return

        self.began = record["began"]
        self.rounds = record["rounds"]
        self.seconds = record["seconds"]
        self.commits = record["commits"]
        self.machines = record["machines"]
        self.servers = set(record["servers"])
        self.failures = record["failures"]

    def passed(self, counts: Counts, seconds: float) -> None:
        self.rounds.append(counts)
        self.seconds.append(round(seconds))

    def failed(self, error: BaseException) -> None:
        """Note that the next round has failed. The note stays if that round passes at a second try."""
        self.failures.append({"round": len(self.rounds) + 1, "error": short(error)})

    def record(self) -> dict[str, Any]:
        return {
            "what": self.what,
            "source": self.origin.source,
            "commits": list(dict.fromkeys([*self.commits, self.origin.commit])),
            "machines": list(dict.fromkeys([*self.machines, self.origin.machine])),
            "seed": self.seed,
            "planned": self.planned,
            "began": self.began,
            "python": platform.python_version(),
            "servers": sorted(self.servers),
            "failures": self.failures,
            "rounds": self.rounds,
            "seconds": self.seconds,
            "total": summed(self.rounds),
        }


class Results:
    """The file at `path`, which several processes may read and write at once."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def _read(self) -> dict[str, Any]:
        if self._path.exists():
            return json.loads(self._path.read_text())
        return {"schema": 3, "suites": {}}

    def latest(self, suite: str) -> dict[str, Any]:
        """Return the record of a suite, which is empty if the suite never ran."""
        return self._read()["suites"].get(suite, {})

    def store(self, suite: str, run: Run) -> None:
        """Replace the record of a suite."""
        folder = os.open(self._path.parent, os.O_RDONLY)  # the file itself is replaced, and its lock with it
        try:
            fcntl.flock(folder, fcntl.LOCK_EX)
            document = self._read()
            document["suites"][suite] = run.record()
            unfinished = self._path.with_suffix(".new")
            unfinished.write_text(json.dumps(document, indent=2, sort_keys=True) + "\n")
            unfinished.replace(self._path)
        finally:
            os.close(folder)
