"""The reliability page. It depends only on the stored results, never on today's source or on git."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from typing import Any

from tests.faults.soak_causes import CAUSES
from tests.faults.soak_sizes import PORTIONS

Record = dict[str, Any]

PAGE = """\
# Reliability

The guarantees below are tested on real servers, while processes are killed and connections are broken. At the end, a
suite compares the messages that were published with those that were handled.

{origin}

{table}
A kill is a SIGKILL. In an *outage*, the server is killed or stopped. A *silent* server is frozen, or its packets are
dropped. *Poison* is a message that kills its process. A dash means that the suite does not count duplicates, because it
judges only the final state, or whether each change arrived.

A lost message fails every suite, except in a [gap](../gaps.md) of the write-ahead log that streamfw has reported. The
column "lost" leaves out the changes in such gaps.
{gaps}{earlier}
## Duplicates

A *duplicate* is a further run of a handler for a message that it has handled before. Some suites also count the repeat
of a run that a fault has interrupted.

The rows under "Exactly once", and "Order by key" on Postgres, count committed effects. Any effect that happens twice
fails the suite. The rows SQLite, MySQL, own tables and jobs judge their transactional handlers in the same way.

Any other duplicate that a suite counts fails that suite, unless it has one of the causes in the table below. Some
checks are coarse, and accept a duplicate on weaker evidence than the cause states:

- On SQLite, Redis and NATS: a process that handled the message was killed or suspended at any time of the round. On
  Redis and NATS, a message whose publisher got `OutcomeUnknown` may repeat any number of times.
- On MySQL, own tables, the shared reader and jobs: a fault hit such a process while it may have had the message.
- In all of these rows but MySQL: such a process logged an ended lease at any time of the round. For jobs, a logged
  stall of its event loop counts too.
- On NATS: a run ended while a server was away, or in the second before.
- While connections to Postgres are cut: no acknowledgement was confirmed before the repeat. With leases, a lease has
  passed too.

Of the rows with a dash, those on changes of tables and on failovers accept any duplicate. The row on own tables accepts
one only if the application has changed the row's id, or its key under an advisory lock without a transaction.

{causes}
## Runs

{runs}
## Failures

{failures}
## Method

A suite runs in rounds. Each round has new servers and a seed of its own, from which it chooses its faults. Many suites
take their brokers, forms or server versions in turn, so a partial run may not have reached all of them. No suite cuts
the power: a killed server keeps what it has handed to the operating system, whether or not that was synced to disk.

`make soak` runs all suites, three at a time, and then the checks. It is sized for about five hours on two cores. The
tests marked `soak` are slow tests, and repetitions of `make test` on further brokers and options. By default, the soak
runs a fifth of these tests. `make soak ARGS=--large` runs all of them, and more rounds of most suites.

If a run finds a fault in a broker's package, the fault is fixed and that broker's suites are repeated.
After a fix in the core, a tenth of every suite is repeated. The first table always has each suite's latest run, and
marks a row as partial if rounds are missing. If the run before the fix had more rounds, a second table keeps its
figures.

[results.json](results.json) has each suite's scenario, seed, seconds per round and further figures.
"""
# The rows of the table: a guarantee, where it is tested, and the suites whose results are added up.
GUARANTEES = {
    "At least once": {
        "SQLite": ["sqlite"],
        "Postgres, leases": ["postgres-lease-kills", "postgres-lease-cuts"],
        "Postgres, row locks": ["postgres-rowlock-kills", "postgres-rowlock-cuts"],
        "Postgres, own tables": ["own-tables"],
        "MySQL": ["mysql"],
        "Kafka, one server": ["kafka-rebalances", "kafka-cuts"],
        "Kafka, three servers": ["kafka-coordinator", "kafka-node-loss"],
        "RabbitMQ": ["rabbit-cuts"],
        "Redis": ["redis"],
        "Redis Cluster": ["redis-cluster"],
        "NATS, three servers": ["nats"],
    },
    "Order by key": {"Postgres": ["postgres-order"], "Kafka": ["kafka-order"], "shared reader": ["shared-reader"]},
    "Exactly once": {
        "Postgres": ["postgres-outages", "postgres-chores"],
        "changes with an inbox": ["postgres-wal"],
        "Kafka to Kafka": ["kafka-transactions"],
        "outbox, Kafka, inbox": ["exactly-once-kafka"],
        "outbox, RabbitMQ, inbox": ["exactly-once-rabbit"],
    },
    "Jobs and sets end right": {"brokers and stores in turn": ["jobs"]},
    "Poison harms no others": {"Postgres": ["postgres-lease-poison", "postgres-rowlock-poison"]},
    "Deploys lose nothing": {"Postgres": ["operations"]},
    "Features work together": {"random services": ["combinations"]},
    "Your tables stay intact": {"own tables": ["own-table-shapes"], "changes of tables": ["postgres-wal-tables"]},
    "Gaps in a log are reported": {
        "changes of tables": ["postgres-wal-operators"],
        "failovers to a standby": ["postgres-wal-pair"],
    },
    "Events equal Debezium's": {"capture": ["debezium"]},
}
# What the soak runs after the suites.
CHECKS = {"marked-tests": "The tests marked `soak`", "fuzz": "`make fuzz`", "lowest": "`make lowest`"}
# The suites' names of faults, in one vocabulary. The first pattern that matches counts. None: it is no fault.
FAULTS = {
    "cases|firings": None,
    "stood still|suspended": "processes suspended",
    "members": "joins and leaves",
    "(server|node|coordinator)s? (killed|restarted|away)": "server outages",
    "frozen|swallowed": "silent servers",
    "connections|backend|sessions|channel": "connections cut",
    "SIGHUP|SIGTERM|reload": "reloads and restarts",
    "slot moves": "slot moves",
    "table locked": "tables locked",
    "memory alarm": "memory alarms",
    "queue deleted": "queues deleted",
}


def _faults(totals: list[Record]) -> str:
    counts = Counter({"processes killed": sum(total.get("kills", 0) for total in totals)})
    for total in totals:
        counts["generated tables"] += total.get("tables", 0)
        for name, count in total.get("faults", {}).items():
            if kind := next((kind for pattern, kind in FAULTS.items() if re.search(pattern, name)), name):
                counts[kind] += count
    return "<br>".join(f"{count:,} {kind}" for kind, count in counts.items() if count) or "none"


def _table(head: list[str], rows: Iterable[list[str]], numbers: int = 0) -> str:
    """Return a table whose last `numbers` columns are aligned to the right."""
    rule = "|" + "---|" * (len(head) - numbers) + "--:|" * numbers + "\n"
    first, *others = (f"| {' | '.join(cells)} |\n" for cells in [head, *rows])
    return first + rule + "".join(others)


def _distinct(runs: Iterable[Record], key: str) -> list[str]:
    return list(dict.fromkeys(value for run in runs for value in run[key]))


def _has_failed(run: Record) -> bool:
    """Return whether the suite has failed on the source of its figures. Passing at the second try mends nothing."""
    return any(run["source"] and failure["source"] == run["source"] for failure in run["failures"])


def _remark(runs: list[Record], suites: int) -> str:
    if any(map(_has_failed, runs)):
        return " (**failed**)"
    if not runs:
        return " (not run)"
    return "" if len(runs) == suites and all(run["complete"] for run in runs) else " (partial)"


def _longer_before(suites: dict[str, Record]) -> dict[str, Record]:
    """Return the runs on an earlier source that had more rounds than their suite's latest run."""
    return {
        name: {**run["earlier"], "failures": run["failures"]}
        for name, run in suites.items()
        if run["earlier"] and len(run["earlier"]["rounds"]) > len(run["rounds"])
    }


def _rounds(runs: Collection[Record]) -> str:
    done = sum(min(len(run["rounds"]), run["planned"]) for run in runs)
    return f"{done} of {sum(run['planned'] for run in runs)} rounds"


class _Page:
    def __init__(self, document: Record) -> None:
        self._all, self._missing = dict(sorted(document["suites"].items())), document["missing_commits"]
        self._suites = {name: run for name, run in self._all.items() if name not in CHECKS}
        self._earlier = _longer_before(self._suites)
        sources = {run["source"] for run in self._suites.values()}
        self._one_source = len(sources) == 1 and None not in sources
        machines = {tuple(run["machines"]) for run in self._suites.values()}
        self._one_machine = len(machines) == 1 and len(machines.pop()) == 1

    def _commits(self, commits: Iterable[str], between: str = ", ") -> str:
        names = []
        for commit in commits:
            digest, changed, _ = commit.partition("+")
            notes = ["with uncommitted changes"] * bool(changed) + ["not in the repository"] * (commit in self._missing)
            names.append(f"`{digest[:8]}`" + (f" ({', '.join(notes)})" if notes else ""))
        return between.join(names)

    def origin(self) -> str:
        runs = self._suites.values()
        commits = _distinct(runs, "commits")
        if not self._one_source:
            lines = [
                "**The figures come from different versions of the code.** Each row names its commits.",
                "After a fix, only some suites were run again, as [Method](#method) describes.",
            ]
        elif len(commits) == 1:
            lines = [f"All figures come from commit {self._commits(commits)}."]
        else:
            lines = [
                f"The figures come from the commits {self._commits(commits)}, whose packages have the same source."
            ]
        lines.append("The figures say nothing about later changes.")
        if self._one_machine:
            lines.append(f"All suites ran on one machine: {_distinct(runs, 'machines')[0]}.")
        else:
            lines.append(f"The suites ran on more than one machine: {'; '.join(_distinct(runs, 'machines'))}.")
            lines.append("[Runs](#runs) names the machine of each suite.")
        if not all(run["complete"] for run in runs):
            lines.append(f"**This is a partial run:** {_rounds(runs)} have passed.")
        if self._earlier:
            lines.append("Some suites had [a longer run](#before-the-last-change) before the packages last changed.")
        if any(run["failures"] for run in self._all.values()):
            lines.append("The [failures](#failures) of these and earlier runs are listed below.")
        return "\n".join(lines)

    def table(self) -> str:
        return self._figures(self._suites, GUARANTEES, with_commits=not self._one_source)

    def gaps(self) -> str:
        totals = [run["total"] for run in self._suites.values() if "gaps" in run["total"]]
        if not totals:
            return ""
        gaps, changes = (sum(total[key] for total in totals) for key in ("gaps", "changes_in_gaps"))
        return (
            f"In the row on failovers, streamfw reported {gaps:,} gaps, in which {changes:,} changes were skipped or "
            "undone.\n"
        )

    def earlier(self) -> str:
        if not self._earlier:
            return ""
        guarantees = {
            guarantee: {place: names for place, names in places.items() if self._earlier.keys() & names}
            for guarantee, places in GUARANTEES.items()
        }
        runs = self._earlier.values()
        text = _EARLIER.format(rounds=_rounds(runs), machines="; ".join(_distinct(runs, "machines")))
        return text + self._figures(self._earlier, guarantees, with_commits=True)

    def _figures(
        self, suites: dict[str, Record], guarantees: dict[str, dict[str, list[str]]], with_commits: bool
    ) -> str:
        rows = []
        for guarantee, places in guarantees.items():
            for number, (place, names) in enumerate(places.items()):
                runs = [suites[name] for name in names if name in suites]
                totals = [run["total"] for run in runs if run["rounds"]]
                cells = ["" if number else f"**{guarantee}**", place + _remark(runs, len(names))]
                if with_commits:
                    cells.append(self._commits(_distinct(runs, "commits"), "<br>"))
                cells.append(_faults(totals) if totals else "")
                for key in ("published", "lost", "duplicates"):
                    if not totals:
                        cells.append("")
                    elif all(key in total for total in totals):
                        cells.append(f"{sum(total[key] for total in totals):,}")
                    else:
                        cells.append("–")
                rows.append(cells)
        commit = ["commit"] if with_commits else []
        return _table(["guarantee", "tested on", *commit, "faults", "messages", "lost", "duplicates"], rows, 3)

    def causes(self) -> str:
        counts: Counter[str] = Counter()
        unexamined = {}
        for name, run in self._suites.items():
            by_cause = run["total"].get("duplicates_by_cause", {})
            counts.update(by_cause)
            if rest := run["total"].get("duplicates", 0) - sum(by_cause.values()):
                unexamined[f"`{name}`"] = rest
        rows = [(cause.says, sum(counts.pop(name, 0) for name in cause.names)) for cause in CAUSES]
        rows += [(f"Another cause, in the suite's words: {name}.", count) for name, count in sorted(counts.items())]
        if unexamined:
            rows.append((f"Not examined, in {' and '.join(unexamined)}.", sum(unexamined.values())))
        return _table(["accepted cause", "duplicates"], ([says, f"{count:,}"] for says, count in rows), 1)

    def runs(self) -> str:
        runs = self._suites.values()
        dates = sorted({run["date"] for run in runs})
        when = f"on {dates[0]}" if len(dates) == 1 else f"from {dates[0]} to {dates[-1]}"
        text = (
            f"The suites last ran {when}. Their servers: {', '.join(sorted(_distinct(runs, 'servers'))) or 'none'}.\n"
        )
        if unknown := sum(not run["servers"] for run in runs):
            text += f"{unknown} of the {len(runs)} suites have no record of their servers' versions.\n"
        if cut := [f"{run['interrupted']} of `{name}`" for name, run in self._suites.items() if run.get("interrupted")]:
            text += f"These rounds were interrupted, and add nothing to the figures: {', '.join(cut)}.\n"
        rows = [self._run_cells(name, run) for name, run in self._suites.items()]
        if not (self._one_source and self._one_machine and all(run["complete"] for run in runs)):
            head = [name for name in rows[0] if any(row[name] for row in rows)]
            text += "\n" + _table(head, ([row[name] for name in head] for row in rows))
        return f"{text}\nAfter the suites, `make soak` runs these checks:\n\n{''.join(self._checks())}"

    def _run_cells(self, name: str, run: Record) -> dict[str, str]:
        earlier = ""
        if before := self._earlier.get(name):
            earlier = f"{_rounds([before])} on {self._commits(before['commits'])}"
        return {
            "suite": f"`{name}`",
            "rounds passed": f"{len(run['rounds'])} of {max(run['planned'], len(run['rounds']))}",
            "commit": "" if self._one_source else self._commits(run["commits"]),
            "machine": "" if self._one_machine else "; ".join(run["machines"]) or "not recorded",
            "before the last change": earlier,
        }

    def _checks(self) -> Iterator[str]:
        for name, title in CHECKS.items():
            if (run := self._all.get(name)) is None:
                yield f"- {title}: no run is recorded.\n"
                continue
            outcome = "passed" if run["complete"] else "did not finish"
            if _has_failed(run):
                outcome = "**failed**, and passed when repeated," if run["complete"] else "**failed**"
            line = f"- {title}: {outcome} on commit {self._commits(run['commits'])}, {run['date']}."
            if name == "marked-tests":
                line += f" {len(run['rounds'])} of their {PORTIONS} portions have passed."
            if not self._one_machine or run["machines"] != _distinct(self._suites.values(), "machines"):
                line += f" Machine: {'; '.join(run['machines'])}."
            yield line + "\n"

    def failures(self) -> str:
        rows = []
        for name, run in self._all.items():
            for failure in run["failures"]:
                error = failure["error"].replace("`", "'").replace("|", "/")
                rows.append([f"`{name}`", self._commits([failure["commit"]]), str(failure["round"]), f"`{error}`"])
        if not rows:
            return "No round has failed.\n"
        text = _FAILURES + _table(["suite", "commit", "round", "error"], rows)
        explained = [
            f"- `{name}` on {self._commits([failure['commit']])}: {failure['explanation']}"
            for name, run in self._all.items()
            for failure in run["failures"]
            if "explanation" in failure
        ]
        if explained:
            text += "\n" + "\n".join(explained) + "\n"
        return text


_EARLIER = """
## Before the last change

These runs are longer than those above, but the packages have changed since. Their figures describe the commits in this
table, and count nowhere else on this page. {rounds} had passed, on: {machines}.

"""
_FAILURES = """\
These are all recorded failures, also those that a later run has passed. A round that failed adds nothing to the figures
above. A row of the first table is marked as **failed** if its suite failed on the source that its figures come from.

"""


def reliability(document: Record) -> str:
    listed = {name for places in GUARANTEES.values() for names in places.values() for name in names}
    if missing := sorted(document["suites"].keys() - listed - CHECKS.keys()):
        raise SystemExit(f"soak_page.py: add {', '.join(missing)} to GUARANTEES")
    page = _Page(document)
    parts = (page.origin, page.table, page.gaps, page.earlier, page.causes, page.runs, page.failures)
    return PAGE.format_map({part.__name__: part() for part in parts})
