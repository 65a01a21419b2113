"""Reads the reports that processes keep in their database, for ``status`` and the dashboard.

`streamfw.app.listing` writes them. A missing row proves nothing, because a process may be of an earlier release, or
lack the right to write.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from streamfw.broker import Connection
from streamfw.contracts.store.processes import FORGOTTEN, ProcessStore

from .depths import Depth
from .diagnosis import SILENT_READER, Diagnosis
from .findings import Finding, of_silent_process
from .http.reports import Report

SILENT = 20.0  # seconds after which a report no longer tells the state
_OUTLIVES: Final = 10.0  # seconds that a killed process may have run after its last report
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

    def was_last_reader(self, queue: Depth, broker: str | None = None) -> bool:
        """Return whether the report names a queue, and its database has seen no later consumer. `broker`: the name of
        the queue's broker in the app, or None for any."""
        if queue.consumers is None and queue.unread is not None and queue.unread < self.age - _OUTLIVES:
            return False
        here = [one for one in self.report.activity.subscribers if broker in (None, one.broker)]
        return any((one.name, one.group) == (queue.name, queue.group) for one in here)


class Processes(NamedTuple):
    """The current `reports` by address or host, and the `silent` processes."""

    reports: dict[str, Sequence[Report]]
    silent: list[Listed]


def silences(silent: Iterable[Listed], states: Iterable[tuple[Depth, Diagnosis]]) -> Iterator[Finding]:
    """Describe each silent process. A queue that has stopped is named once, with the first of its processes."""
    unnamed = [(queue, state) for queue, state in states if state.reason == SILENT_READER]
    for process in silent:
        stopped = [(queue, state) for queue, state in unnamed if process.was_last_reader(queue)]
        unnamed = [(queue, state) for queue, state in unnamed if not process.was_last_reader(queue)]
        yield of_silent_process(f"{process.report.pid} ({process.report.activity.host})", process.age, stopped)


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
        row = replace(row, report=_with_states_by_rate(row.report))
        if app is None:
            found.append(Listed(stored.age, _only_local(row, broker)))
        elif row.app == app:
            found.append(Listed(stored.age, row.report))
    return found


def _with_states_by_rate(report: Report) -> Report:
    activity = report.activity
    subscribers = tuple(subscriber.at_rate(subscriber.handled_rate or 0.0) for subscriber in activity.subscribers)
    return replace(report, activity=replace(activity, subscribers=subscribers))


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
