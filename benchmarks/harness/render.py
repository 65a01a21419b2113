"""The pages, from docs/project/benchmarks.json. A scenario without a published run is absent from them."""

import re
from collections.abc import Mapping
from pathlib import Path

from benchmarks import scenarios

from .cases import ROUNDS, SECONDS
from .document import ROOT, Run
from .quiet import ALLOWED
from .tables import (
    BOUND,
    SAME,
    commit,
    disturbed,
    filled,
    headline,
    legend,
    setting,
    table,
    uncompared,
    versions,
    wrapped,
)

DOCS, README = ROOT / "docs", ROOT / "README.md"
CHARTS = DOCS / "charts"
_BY_SECTION = ("RabbitMQ", "MySQL", "MariaDB")  # runs may have had different ones, so each section names its own
_FIGURES = re.compile(r"(?<=<!-- figures -->\n).*?(?=<!-- /figures -->)", re.DOTALL)
_RANGE = re.compile(r"([\d,.]+) \(([\d,.]+)–([\d,.]+)\)(†?)")
_NARROW = 0.2  # the page leaves out a range whose ends are this near to the median
_NONE = "`make bench` measures streamfw on your machine, beside its peers and loops written by hand.\n"
_OPENING = """\
This page compares streamfw with *peers*, which are other libraries for the same work, and with loops written by hand.
A ratio above 1 favours streamfw. Ratios change with the disk and the number of cores.
"""
_OVERVIEW = """\
## Overhead with empty handlers

These ratios compare messages per second. **Most of these peers are not the fastest**, and batching explains much of the
distance. Real handlers shrink it. The sections below describe each work.
"""
_METHOD = f"""\
## Method

- A figure is the median of at least {ROUNDS} rounds. The lowest and the highest round follow in parentheses,
  unless both are within {_NARROW * 100:.0f} % of the median.
- Rounds alternate the order of the cases. A ratio compares two cases within each round.
- A difference that is marked {SAME} can still be real.
- {BOUND} marks a *server-bound* case: the client waited for the server for more than half of the time.
  After a ratio, the mark means that the loop by hand or the peer waited that long.
- *CPU µs* is the CPU time per message of the clients and the server together. They share one machine.
- A case is measured until the outcome of its last message is stored. Unless its section says "once per round",
  it runs for at least {SECONDS:g} s per round, and a backlog of fixed size is refilled as needed.
- A case is measured again if other processes and the hypervisor take more than {ALLOWED * 100:.0f} % of a core.
- `make bench` measures everything, `ARGS=kafka` chooses one scenario, and `ARGS=--help` lists the options.
  [benchmarks.json](benchmarks.json) has all samples, also of cases that this page leaves out.
"""


def files(runs: Mapping[str, Run]) -> dict[Path, str]:
    """Return the text of each rendered file. Raises `ValueError` for a run that must not be published."""
    for run in runs.values():
        if objections := run.objections():
            raise ValueError(f"the run of {run.scenario!r} cannot be published: {'; '.join(objections)}")
    leading, sections, rows = [], [], []
    titles: dict[tuple[str, str], list[str]] = {}
    found: dict[Path, str] = {}
    for name in scenarios.names():
        module = scenarios.module(name)
        if hasattr(module, "pages"):
            found |= {DOCS / path: text for path, text in module.pages(runs).items()}
        if name not in runs:
            continue
        section = _RANGE.sub(_if_wide, _section(runs[name]))
        if hasattr(module, "readme"):
            found[README] = with_figures(README, module.readme(runs[name]))
            leading.append(section)
        else:
            sections.append(section)
        origin = commit(runs[name]), setting(runs[name])
        titles.setdefault(origin, []).append(module.scenario(runs[name].loop).title)
        rows += _headlines(runs[name])
    if rows:
        leading.append(f"{_OVERVIEW}\n{_RANGE.sub(_if_wide, filled(rows))}")
    body = "\n".join([*leading, *sections])
    opening = f"{_OPENING}{wrapped(legend(body))}\n{_origins(titles)}" if runs else _NONE
    used = sorted(
        {one for run in runs.values() for one in versions(run) if not one.startswith(_BY_SECTION)}, key=str.lower
    )
    method = [_METHOD]
    if load := disturbed(*runs.values()):
        method.append(wrapped(load))
    if used:
        method.append(wrapped(f"Versions: {', '.join(used)}."))
    found[DOCS / "project/benchmarks.md"] = "\n".join(["# Benchmarks\n", opening, body, *method])
    return found


def with_figures(page: Path, figures: str) -> str:
    """Return the text of a page that is written by hand, with `figures` between its two markers."""
    return _FIGURES.sub(lambda _: f"\n{figures}\n", page.read_text())


def preview(run: Run) -> str:
    """Return what the page would show of a run in which no case has failed. Its other pages are rendered too."""
    getattr(scenarios.module(run.scenario), "pages", dict)({run.scenario: run})
    return f"{_section(run)}\nMeasured on {setting(run)}. {disturbed(run)}\n\n{filled(_headlines(run))}"


def _section(run: Run) -> str:
    module = scenarios.module(run.scenario)
    scenario = module.scenario(run.loop)
    body = module.section(run) if hasattr(module, "section") else table(uncompared(run))
    servers = " and ".join(sorted(one for one in versions(run) if one.startswith(_BY_SECTION)))
    about = f"{scenario.about} Measured with {servers}." if servers else scenario.about
    parts = [f"## {scenario.title}", wrapped(about), body]
    return "\n\n".join(part.rstrip() for part in parts if part) + "\n"


def _if_wide(figure: re.Match[str]) -> str:
    """Return a median with its range, or alone if the range is narrow. A table's cell keeps its width."""
    middle, low, high = (float(one.replace(",", "")) for one in figure.group(1, 2, 3))
    if max(middle - low, high - middle) > _NARROW * middle:
        return figure[0]
    short = figure[1] + figure[4]
    return short.ljust(len(figure[0])) if figure.string[figure.end() :].lstrip(" ")[:1] == "|" else short


def _headlines(run: Run) -> list[dict[str, str]]:
    return [headline(run, row) for row in scenarios.headlines(run.scenario)]


def _origins(titles: Mapping[tuple[str, str], list[str]]) -> str:
    """Return the commit and the machine of the figures. `titles` has the sections by commit and machine."""
    if len(titles) == 1:
        [(only, machine)] = titles
        return wrapped(f"All figures were measured at commit {only}, on one machine: {machine}.")
    commits, machines = (len(set(values)) for values in zip(*titles, strict=True))
    warning = f"**The figures come from {_counted(commits, 'commit')} and {_counted(machines, 'machine')}.**"
    advice = "Compare figures only if they share a row of this table."
    rows = [
        {"sections": "; ".join(sections), "commit": measured, "machine": machine}
        for (measured, machine), sections in sorted(titles.items(), key=lambda item: len(item[1]))
    ]
    if max(map(len, titles.values())) > 1:
        rows[-1]["sections"] = "all others"
    return f"{wrapped(f'{warning} {advice}')}\n{filled(rows)}"


def _counted(number: int, noun: str) -> str:
    return f"one {noun}" if number == 1 else f"{number} {noun}s"
