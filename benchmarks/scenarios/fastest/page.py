"""The tables of the page and of the README."""

from __future__ import annotations

from collections.abc import Sequence

from benchmarks.harness import Run
from benchmarks.harness.stats import median, ratios
from benchmarks.harness.tables import CPU, figure, filled, number, ratio, wrapped
from benchmarks.sides.work import AT_ONCE, AWAITED, CLAIM, TRANSACTIONS

from .grid import COMPARISONS, HANDLERS, IDLE, IDLE_CPU, KAFKA, QUIX, REAL, Comparison, Side

_REAL = f"The real handler takes a 2 kB pydantic model and awaits {AWAITED * 1000:g} ms."
ABOUT = (
    "Each library empties a backlog once per round, in a process of its own, and must handle and settle each message "
    "once. The first tenth, Kafka's last commit and Java's compiler are not measured. Slower libraries get smaller "
    "backlogs. Postgres syncs its commits, Redis has no persistence, and Kafka runs without the optimizing compiler. "
    "The empty handler takes 100 bytes through "
    f"msgspec. {_REAL} Up to {AT_ONCE} run at once. In *exactly once*, {TRANSACTIONS} run at once, and each also "
    "inserts a row through SQLAlchemy. DBOS also records each workflow, and sleeps in threads.\n\n"
    f"streamfw's handler gets single messages. A *loop* works on batches of up to {CLAIM}, without retries or dead "
    "letters. Quix Streams runs the real handler in a batching sink. `benchmarks/sides` has all settings. "
    "A ratio is the peer's figure divided by streamfw's."
)
_IN_SHORT = (
    "Each figure is the peer's CPU time per message, server included, divided by streamfw's. Above 1, streamfw needs "
    f"less. {_REAL} In *exactly once*, handlers also insert a row. streamfw's handlers get single messages. "
    "The loops are written by hand, without retries or dead letters."
)


def section(run: Run) -> str:
    """Return a row for each peer, and the idle CPU."""
    rows = [_row(run, comparison, side) for comparison in COMPARISONS for side in comparison.peers]
    ours, quix = (figure(run.case(KAFKA.case(IDLE, side)).extra(IDLE_CPU)) for side in (KAFKA.ours, QUIX))
    idle = f"An idle Kafka subscriber takes {ours} ms of CPU per second, and {QUIX.name} {quix}, without the server."
    return f"{filled(rows)}\n{wrapped(idle)}"


def _row(run: Run, comparison: Comparison, side: Side) -> dict[str, str]:
    cells = {"peer": f"{comparison.work}: {side.name}"}
    for handler in HANDLERS:
        cpu = _cpu(run, comparison, handler, side)
        ours = _cpu(run, comparison, handler, comparison.ours)
        cells[f"CPU ratio, {handler}"] = ratio(cpu, ours)
    speeds = [run.case(comparison.case(REAL, library)).speeds for library in (comparison.ours, side)]
    cells[f"time ratio, {REAL}"] = ratio(*speeds)
    cells[f"peer's {CPU}, {REAL}"] = figure(_cpu(run, comparison, REAL, side))
    return cells


def readme(run: Run) -> str:
    """Return the peer with the least CPU for each work, and the best framework where several were measured."""
    rows = []
    for comparison in COMPARISONS:
        rows.append({"work": comparison.work, **_best(run, comparison, comparison.peers)})
        frameworks = [side for side in comparison.peers if side.is_framework]
        if len(frameworks) > 1:
            rows.append({"work": f"{comparison.work} frameworks", **_best(run, comparison, frameworks)})
    return f"{filled(rows)}\n{wrapped(_IN_SHORT)}"


def _best(run: Run, comparison: Comparison, peers: Sequence[Side]) -> dict[str, str]:
    """Return the cells of the peer with the least CPU. Each handler may have another one."""
    names = []
    figures = {}
    for handler in HANDLERS:
        ours = _cpu(run, comparison, handler, comparison.ours)
        times, name = min((median(ratios(_cpu(run, comparison, handler, side), ours)), side.name) for side in peers)
        figures[f"{handler} handler"] = number(times)
        if name not in names:
            names.append(name)
    return {"peer with the least CPU": " / ".join(names), **figures}


def _cpu(run: Run, comparison: Comparison, handler: str, side: Side) -> list[float]:
    return run.case(comparison.case(handler, side)).cpu_us
