"""Reads the reports that processes keep in their database, for ``status`` and the dashboard.

`streamfw.app.listing` writes them. A missing row proves nothing, because a process may be of an earlier release, or
lack the right to write.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from streamfw.broker import Connection
from streamfw.contracts.store.processes import FORGOTTEN, ProcessStore

from .depths import Depth
from .diagnosis import SILENT_READER, Diagnosis
from .findings import Finding, of_silent_process
from .http.reports import Report

__all__ = ["Listed", "Processes", "Row", "joined", "read_listed"]

SILENT = 20.0  # seconds after which a report no longer tells the state
_PASSWORD: Final = re.compile(rb'(://[^\s:/@"\\]*:)[^\s"]+@')
_LARGEST: Final = 16 * 1024**2  # bytes of a decompressed row


class Row(msgspec.Struct, frozen=True):
    """The stored form of a report. `local`: the app's names for the database that has the row."""

    app: str
    local: frozenset[str]
    report: Report

    def encoded(self) -> bytes:
        """Return it as compressed JSON. The error of a handler may quote a URL, whose password is left out."""
        return zlib.compress(_PASSWORD.sub(rb"\1***@", msgspec.json.encode(self)))


class Listed(NamedTuple):
    """A report that was written `age` seconds ago."""

    age: float
    report: Report

    @property
    def is_silent(self) -> bool:
        """Whether several reports are overdue."""
        return self.age >= SILENT

    def reads(self, queue: Depth, broker: str | None = None) -> bool:
        """Return whether the report names a queue. `broker`: its name in the app, or None for any."""
        here = [one for one in self.report.activity.subscribers if broker in (None, one.broker)]
        return any((one.name, one.group) == (queue.name, queue.group) for one in here)

    def silence(self, states: Iterable[tuple[Depth, Diagnosis]]) -> Finding:
        """Describe a silent process, together with those of its queues that have stopped."""
        stopped = [(queue, state) for queue, state in states if state.reason == SILENT_READER and self.reads(queue)]
        return of_silent_process(f"{self.report.pid} ({self.report.activity.host})", self.age, stopped)


class Processes(NamedTuple):
    """The current `reports` by address or host, and the `silent` processes."""

    reports: dict[str, Sequence[Report]]
    silent: list[Listed]


async def read_listed(connection: Connection, app: str | None, broker: str) -> list[Listed]:
    """Return the reports of an app. Without `app`, return all reports, each with only its subscribers on this database,
    which the caller names `broker`. Raises `BrokerError`."""
    if not isinstance(connection, ProcessStore):
        return []
    found = []
    for stored in await connection.processes():
        if stored.age >= FORGOTTEN:
            continue
        try:
            row = msgspec.json.decode(zlib.decompressobj().decompress(stored.report, _LARGEST), type=Row)
        except (zlib.error, msgspec.DecodeError, UnicodeError):  # perhaps of a later release
            continue
        if app is None:
            found.append(Listed(stored.age, _only_local(row, broker)))
        elif row.app == app:
            found.append(Listed(stored.age, row.report))
    return found


def _only_local(row: Row, broker: str) -> Report:
    activity = row.report.activity
    local = tuple(replace(one, broker=broker) for one in activity.subscribers if one.broker in row.local)
    return replace(row.report, activity=replace(activity, subscribers=local))


def joined(asked: Mapping[str, Sequence[Report]], listed: Iterable[Listed]) -> Processes:
    """Return each process once. The answers that were `asked` for at an address are newer, and tell more."""
    found = Processes(dict(asked), [])
    known = {report.activity.run_id for reports in asked.values() for report in reports}
    for process in sorted(listed, key=lambda one: (one.report.activity.host, one.report.pid, one.age)):
        activity = process.report.activity
        if activity.run_id in known:
            continue
        known.add(activity.run_id)
        if process.is_silent:
            found.silent.append(process)
        else:
            found.reports[activity.host] = [*found.reports.get(activity.host, ()), process.report]
    return found
