"""The tables of ``streamfw status``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from streamfw.observe.depths import Depth
from streamfw.observe.diagnosis import Diagnosis
from streamfw.observe.findings import finding_of
from streamfw.observe.http.activity import SubscriberActivity
from streamfw.observe.http.reports import Report
from streamfw.observe.outbox_queues import RELAY, outbox_wait
from streamfw.observe.presence import Processes
from streamfw.util.quantities import size

from .output import age, console, counted, number, say, table

_TEXTS: Final = ("name", "group", "state", "host", "version", "queues")  # the other columns have numbers


class Reading(NamedTuple):
    """A queue, the diagnosis of its group if it has one, and the subscribers that know their rates."""

    depth: Depth
    diagnosis: Diagnosis | None
    rated: Sequence[SubscriberActivity] = ()

    @property
    def is_outbox(self) -> bool:
        """Whether a relay reads the queue."""
        return self.depth.group == RELAY and outbox_wait(self.depth.name) is not None

    @property
    def is_healthy_outbox(self) -> bool:
        """Whether a relay reads the queue, and nothing about it needs attention."""
        if not self.is_outbox or self.diagnosis is None or finding_of(self.depth, self.diagnosis) is not None:
            return False
        if self.diagnosis.state in ("unknown", "stopped"):
            return not self.depth.backlog
        return self.diagnosis.state in ("idle", "standby", "working", "busy")


def show_queues(readings: Sequence[Reading]) -> None:
    """Print the queues below their brokers, those of the user first."""
    readings = sorted(readings, key=lambda one: (one.depth.dead_letters, one.is_outbox, not one.depth.group))
    for broker in dict.fromkeys(one.depth.broker for one in readings):
        here = [one for one in readings if one.depth.broker == broker]
        rows = [one for one in here if not one.is_healthy_outbox]
        _show(f"Queues on {broker}", [_of_queue(one) for one in rows if not one.depth.dead_letters])
        _show(f"Dead letters on {broker}", [_of_queue(one) for one in rows if one.depth.dead_letters])
        if outbox := [one.depth for one in here if one.is_healthy_outbox]:
            is_rest = any(outbox_wait(one.depth.name) for one in rows)
            if is_rest and _contents(outbox) == "empty":
                continue
            say(f"{'The rest of the outbox' if is_rest else 'Outbox'} on {broker}: {_contents(outbox)}")
            console().print()


def _contents(outbox: Sequence[Depth]) -> str:
    waiting = sum(depth.backlog or 0 for depth in outbox)
    delayed = sum(depth.delayed or 0 for depth in outbox)
    if delayed:
        return f"{waiting:,} waiting, {delayed:,} delayed"
    return f"{counted(waiting, 'message')} waiting" if waiting else "empty"


def _of_queue(reading: Reading) -> dict[str, str]:
    depth = reading.depth
    failed = sum(one.failed_rate or 0.0 for one in reading.rated)
    cells = {
        "name": depth.name,
        "group": f"{depth.group} (paused)" if depth.paused else depth.group or "(none yet)",
        "waiting": number(depth.waiting),
        "delayed": number(depth.delayed),
        "in work": number(depth.in_work),
        "oldest": "" if depth.oldest is None else age(depth.oldest),
        "consumers": number(depth.consumers),
        "done /s": _rate(sum(one.handled_rate or 0.0 for one in reading.rated)) if reading.rated else "",
        "failed /s": _rate(failed) if failed else "",
        "state": "" if reading.diagnosis is None else reading.diagnosis.state,
    }
    if depth.refused_name:
        cells |= {"name": depth.refused_name, "group": "(outbox)", "state": "refused"}
    if depth.unstarted and depth.in_work:
        cells["in work"] += f" ({min(depth.unstarted, depth.in_work):,} wait)"
    if depth.log is not None and depth.log.rows_to_copy:
        cells["waiting"] = counted(depth.log.rows_to_copy, "row")
    elif depth.log is not None and depth.log.behind is not None:
        cells["waiting"] = f"{size(depth.log.behind)} of log"
    return cells


def _rate(per_second: float) -> str:
    return f"{per_second:.1f}" if 0 < per_second < 10 else f"{per_second:,.0f}"


def show_processes(processes: Processes) -> None:
    """Print the processes, if any are known."""
    rows = [_of_process(name, report) for name, reports in processes.reports.items() for report in reports]
    rows += [_of_process("", one.report) | {"busy": "", "state": "silent"} for one in processes.silent]
    _show("Processes", rows)


def _of_process(address: str, report: Report) -> dict[str, str]:
    activity = report.activity
    return {
        "host": activity.host or address,
        "pid": str(report.pid),
        "version": activity.version,
        "age": "" if activity.uptime is None else age(activity.uptime),
        "subscribers": str(len(activity.without_relays)),
        "busy": f"{activity.total('busy')}/{activity.total('workers')}",
        "state": report.state,
        "queues": activity.queues,
    }


def _show(heading: str, rows: Sequence[Mapping[str, str]]) -> None:
    """Print a table without its empty columns."""
    if not rows:
        return
    columns = [column for column in rows[0] if any(row[column] for row in rows)]
    shown = table(*columns, right=[column for column in columns if column not in _TEXTS])
    shown.keeps_columns = True
    for row in rows:
        shown.add_row(*(row[column] for column in columns))
    say(heading, "bold")
    console().print(shown)
