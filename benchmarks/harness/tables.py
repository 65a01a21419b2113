"""A run as Markdown."""

import textwrap
from collections.abc import Sequence

from benchmarks import scenarios

from .cases import CaseResult, Headline
from .document import Run
from .quiet import ALLOWED
from .stats import indistinguishable, median, ratios

ORIGIN = "[Benchmarks](../project/benchmarks.md) names the machine."  # for the other pages of the manual
SAME, BOUND = "≈", "†"
CPU = "CPU µs"
MARKS = {SAME: "that the ranges of the two cases overlap", BOUND: "server-bound"}


def number(value: float) -> str:
    """Return a value with two significant digits."""
    rounded = float(f"{value:.2g}")
    exponent = int(f"{rounded:e}".partition("e")[2])
    return f"{rounded:,.{max(0, 1 - exponent)}f}" if rounded else "0"


def figure(values: Sequence[float]) -> str:
    """Return the median of the rounds, and their range if two digits show it."""
    if not values:
        return ""
    middle, low, high = number(median(values)), number(min(values)), number(max(values))
    return middle if low == high else f"{middle} ({low}–{high})"


def ratio(values: Sequence[float], others: Sequence[float]) -> str:
    """Return one figure as a multiple of another, marked if they are indistinguishable."""
    text = figure(ratios(values, others))
    return SAME + text if text and indistinguishable(values, others) else text


def rate(case: CaseResult) -> str:
    """Return the messages per second, marked if the case is server-bound."""
    return figure(case.speeds) + BOUND * case.server_bound


def legend(text: str) -> str:
    """Return an explanation of the marks that `text` has."""
    return " ".join(f"{mark} means {meaning}." for mark, meaning in MARKS.items() if mark in text)


def markdown(head: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Return a table, which ends with a line break."""
    widths = [max(len(row[i]) for row in [head, *rows]) for i in range(len(head))]

    def line(cells: Sequence[str]) -> str:
        return "| " + " | ".join(cell.ljust(width) for cell, width in zip(cells, widths, strict=True)) + " |\n"

    return line(head) + "|" + "|".join("-" * (width + 2) for width in widths) + "|\n" + "".join(map(line, rows))


def wrapped(text: str) -> str:
    """Return paragraphs in lines of the usual width."""
    fill = textwrap.TextWrapper(120, break_long_words=False, break_on_hyphens=False).fill
    return "".join(f"{fill(line)}\n" for line in text.splitlines())


def filled(rows: Sequence[dict[str, str]]) -> str:
    """Return a table of cells by their column, without the columns that would be empty."""
    head = [name for name in dict.fromkeys(name for row in rows for name in row) if any(row.get(name) for row in rows)]
    return markdown(head, [[row.get(name, "") for name in head] for row in rows]) if rows else ""


def table(cases: Sequence[CaseResult]) -> str:
    """Return a row for each case."""
    return filled([_row(case) for case in cases if case.samples])


def _row(case: CaseResult) -> dict[str, str]:
    extras = {name: figure(case.extra(name)) for name in case.samples[0].extra}
    name = case.name.replace("drain: ", "backlog: ")  # stored runs say "drain", which in the manual is a graceful stop
    return {"case": name, "messages/s": rate(case), CPU: figure(case.cpu_us), **extras}


def uncompared(run: Run) -> list[CaseResult]:
    """Return the cases without those that the table of overheads has already."""
    rows = scenarios.headlines(run.scenario)
    shown = {name for row in rows for name in (row.by_hand, row.peer)}
    shown |= {row.ours for row in rows if not run.case(row.ours).samples[0].extra}
    return [case for case in run.cases if case.name not in shown]


def headline(run: Run, row: Headline) -> dict[str, str]:
    """Return the cells of a headline. A ratio has the mark of the case that it compares with."""
    ours = run.case(row.ours)

    def times(other: str) -> str:
        return ratio(ours.speeds, run.case(other).speeds) + BOUND * run.case(other).server_bound if other else ""

    return {
        "work": row.work,
        "messages/s": rate(ours),
        CPU: figure(ours.cpu_us),
        "times the loop by hand": times(row.by_hand),
        "peer": row.peer.rpartition(": ")[2],
        "times the peer": times(row.peer),
    }


def verdicts(run: Run) -> str:
    """Return the ratios that the cases have goals for, for the terminal."""
    lines, cases = [], {case.name: case for case in run.cases}
    for case in run.cases:
        for goal in case.goals:
            values = case.values(goal.measure)
            others = cases[goal.reference].values(goal.measure) if goal.reference in cases else []
            if not (times := ratios(values, others)):
                continue
            line = f"{case.name}: {goal.measure} {ratio(values, others)} times that of {goal.reference!r}"
            if goal.at_least is not None:
                line += f"; at least {goal.at_least}: {'met' if median(times) >= goal.at_least else 'MISSED'}"
            if goal.at_most is not None:
                line += f"; at most {goal.at_most}: {'met' if median(times) <= goal.at_most else 'MISSED'}"
            lines.append(line + "\n")
    return "".join(lines)


def setting(run: Run) -> str:
    """Return the hardware, the Python and the event loop."""
    machine = run.machine
    return f"{machine.processor}, {machine.cores} cores, {machine.memory_gib:.0f} GiB, Python {run.python}, {run.loop}"


def commit(run: Run) -> str:
    """Return the commit that was measured."""
    return f"`{run.commit[:8]}`" + (" with uncommitted changes" if run.commit.endswith("+") else "")


def disturbed(*runs: Run) -> str:
    """Return a text on the samples for which the machine is not known to have been quiet. It may be empty."""
    shares = [sample.disturbed for run in runs for case in run.cases for sample in case.samples]
    sentences = []
    if busy := sum(share > ALLOWED for share in shares):
        sentences.append(
            f"In {busy} of the {len(shares)} samples, the hypervisor and other processes took more than "
            f"{ALLOWED * 100:.0f} % of a core, and at most {max(shares) * 100:.0f} %."
        )
    # The total falls if a process ends and no counted parent inherits its CPU time.
    if unknown := sum(share < -ALLOWED for share in shares):
        sentences.append(f"For {unknown} of the {len(shares)} samples, the load of other processes is not known.")
    return " ".join(sentences)


def versions(run: Run) -> set[str]:
    """Return the servers and peers, each with its version."""
    named = " ".join(case.name for case in run.cases).lower()
    peers = {name: version for name, version in run.versions.items() if name in named and name != "redis"}
    return {f"{name} {value}".removeprefix("server ") for name, value in (peers | run.facts).items()}
