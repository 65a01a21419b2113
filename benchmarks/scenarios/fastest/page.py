"""The tables of the benchmarks' page, the README and the page on sizing."""

from collections.abc import Mapping, Sequence

from benchmarks.harness import CaseResult, Run
from benchmarks.harness.render import DOCS, with_figures
from benchmarks.harness.stats import indistinguishable, median, ratios
from benchmarks.harness.tables import CPU, ORIGIN, SAME, figure, filled, legend, number, ratio, wrapped
from benchmarks.sides.work import AT_ONCE, AWAITED, CLAIM, PREFETCH, TRANSACTIONS

from .grid import ASYNCIO, COMPARISONS, EMPTY, IDLE, IDLE_CPU, KAFKA, ONE_WORKER, QUIX, REAL, STRUCT, Comparison, Side

SIZING = "operating/planning.md"
_HANDLER = f"takes a 2 kB pydantic model and awaits {AWAITED * 1000:g} ms"
ABOUT = (
    "Each library empties a backlog once per round, in a process of its own, and must handle and settle each message "
    "once. The first tenth, Kafka's last commit and Java's compiler are not measured. Slower libraries get smaller "
    "backlogs. Postgres syncs its commits, and compresses with lz4 for all sides. Redis has no persistence, and Kafka "
    "runs without the optimizing compiler. "
    f"The empty handler takes 100 bytes through msgspec. The real handler {_HANDLER}. Up to {AT_ONCE} run at once. "
    'The peers\' model has `cache_strings="keys"`, which streamfw sets by itself. '
    f"In *exactly once*, {TRANSACTIONS} handlers run at once, and each also inserts a row through SQLAlchemy.\n\n"
    f"streamfw's handler gets single messages. The *loops* and pgmq work on batches of up to {CLAIM}, without retries "
    "or dead letters. The asyncpg loop has a table that is tuned like ours, takes leases, and never renews them. "
    "As a job's record, it keeps only the row. "
    "Quix Streams runs the real handler in a batching sink. On Kafka, FastStream handles a partition's single messages "
    "concurrently only with `ACK_FIRST`, so a crash can lose some. Celery has a pool of threads, acknowledges late, "
    "and stores no results. procrastinate ends a job in a transaction of its own, so it may insert twice. DBOS also "
    "records each workflow, and sleeps in threads. `benchmarks/sides` has all settings.\n\n"
    "A ratio is the peer's figure divided by streamfw's. "
    f"[Sizing](../{SIZING}#speed) has streamfw with other settings."
)


def section(run: Run) -> str:
    """Return a row for each side, and the idle CPU."""
    rows = [_row(run, comparison, side) for comparison in COMPARISONS for side in comparison.sides]
    ours, quix = (figure(run.case(KAFKA.case(IDLE, side)).extra(IDLE_CPU)) for side in (KAFKA.ours, QUIX))
    idle = f"An idle Kafka subscriber takes {ours} ms of CPU per second, and {QUIX.name} {quix}, without the server."
    return f"{filled(rows)}\n{wrapped(idle)}"


def _row(run: Run, comparison: Comparison, side: Side) -> dict[str, str]:
    real = _real(run, comparison, side)
    cells = {
        "case": f"{comparison.work}: {side.name}",
        f"messages/s, {REAL}": figure(real.speeds),
        f"{CPU}, {REAL}": figure(real.cpu_us),
    }
    if side is comparison.ours:
        return cells
    ours = _real(run, comparison, comparison.ours)
    cells[f"CPU ratio, {REAL}"] = ratio(real.cpu_us, ours.cpu_us)
    if EMPTY in side.backlogs:
        empty, our_empty = (run.case(comparison.case(EMPTY, library)) for library in (side, comparison.ours))
        cells[f"CPU ratio, {EMPTY}"] = ratio(empty.cpu_us, our_empty.cpu_us)
    return cells


def readme(run: Run) -> str:
    """Return a row for each work with the real handler, and the settings."""
    rows = [
        {
            "work": comparison.work,
            "messages/s": number(median(_real(run, comparison, comparison.ours).speeds)),
            "the usual choice": _least_cpu(run, comparison, [comparison.usual]),
            "the fastest library": _least_cpu(run, comparison, [comparison.usual, *comparison.libraries]),
            "a loop by hand": _least_cpu(run, comparison, comparison.loops),
        }
        for comparison in COMPARISONS
    ]
    text = (
        "A ratio is the other side's CPU time per message, "
        f"server included, divided by streamfw's. Above 1, streamfw needs less. {SAME} marks a difference within the "
        "spread of the rounds. The loops have no retries or dead letters.\n\n"
        f"The handler {_HANDLER}. streamfw gives it single messages, with `workers={AT_ONCE}` and "
        f"`prefetch={PREFETCH}`, on {run.loop}. In *exactly once*, it also inserts a row, with "
        f"`workers={TRANSACTIONS}` and the default prefetch. There, procrastinate may insert twice. "
        "On Kafka, FastStream acknowledges single messages before it handles them. "
        f"The messages per second are those of one process. {AT_ONCE} workers cannot exceed {AT_ONCE / AWAITED:,.0f}, "
        f"and {TRANSACTIONS} cannot exceed {TRANSACTIONS / AWAITED:,.0f}."
    )
    return f"{filled(rows)}\n{wrapped(text)}"


def _least_cpu(run: Run, comparison: Comparison, peers: Sequence[Side]) -> str:
    """Return the name and the ratio of the peer that needs the least CPU, even if that is less than ours."""
    ours = _real(run, comparison, comparison.ours).cpu_us
    cpu = {side.name.removesuffix(" loop"): _real(run, comparison, side).cpu_us for side in peers}
    times, name = min((median(ratios(theirs, ours)), name) for name, theirs in cpu.items())
    return f"{name} {_tie_mark(cpu[name], ours)}{number(times)}"


def pages(runs: Mapping[str, Run]) -> dict[str, str]:
    """Return the page on sizing, with the effect of each setting. Without a run, the page stays as it is."""
    if "fastest" not in runs:
        return {}
    run = runs["fastest"]
    changes = {
        f"`workers={AT_ONCE}` instead of 1": (ONE_WORKER, KAFKA.ours),
        "a Struct instead of a pydantic model": (KAFKA.ours, STRUCT),
        f"{run.loop} instead of asyncio": (ASYNCIO, KAFKA.ours),
    }
    rows = []
    for change, sides in changes.items():
        before, after = (_real(run, KAFKA, side) for side in sides)
        speeds = " to ".join(number(median(case.speeds)) for case in (before, after))
        rows.append({"change": change, "messages/s": speeds, "CPU per message": _saving(before, after)})
    table = filled(rows)
    text = (
        f"One process empties a Kafka topic. Unless a row changes it, the handler {_HANDLER}, with `workers={AT_ONCE}` "
        f"on {run.loop}. The CPU includes the server. {ORIGIN} {legend(table)}"
    )
    return {SIZING: with_figures(DOCS / SIZING, f"{table}\n{wrapped(text)}")}


def _saving(before: CaseResult, after: CaseResult) -> str:
    times = median(ratios(after.cpu_us, before.cpu_us))
    direction = "less" if times <= 1 else "more"
    return f"{_tie_mark(after.cpu_us, before.cpu_us)}{abs(1 - times) * 100:.0f} % {direction}"


def _tie_mark(values: Sequence[float], others: Sequence[float]) -> str:
    return SAME if indistinguishable(values, others) else ""


def _real(run: Run, comparison: Comparison, side: Side) -> CaseResult:
    return run.case(comparison.case(REAL, side))
