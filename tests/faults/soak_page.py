"""The reliability page. It depends only on the stored results, never on today's source or on git."""

import re
from collections import Counter
from collections.abc import Iterable
from typing import Any

from tests.faults.soak_causes import CAUSES

Record = dict[str, Any]

PAGE = """\
# Reliability

## Method

The fault suites test the guarantees on real servers, while processes are killed and connections are broken. Each round
of a suite has new servers, and a seed from which it chooses its faults. At its end, it compares the published messages
with the handled ones. A lost message fails the suite, except in a reported [gap](../../changes/gaps.md) of the
write-ahead log.

`make soak` runs all suites. Only a whole run reaches all brokers and forms. No suite cuts the power.

## Results

{origin}

{table}
A kill is a SIGKILL. In an *outage*, the server is killed or stopped. A *silent* server is frozen, or its packets are
dropped. *Poison* is a message that kills its process. A dash means that duplicates are not counted. Only rounds that
passed add to the figures. [results.json](results.json) has each suite's scenario, seed and rounds.
{gaps}
## Duplicates

A *duplicate* is a further run of a handler for the same message. The rows under "Exactly once", and "Order by key" on
Postgres, count committed effects and accept no duplicate. The same holds for transactional handlers in the rows SQLite,
MySQL, own tables and jobs. Any other counted duplicate needs one of these causes:

{causes}
Some suites accept weaker evidence than the cause states. For example, on SQLite, Redis and NATS it is enough that a
process which handled the message was killed, was suspended or lost a lease at any time of the round.

## Open problems

- A kill of RabbitMQ 3.10.8 can leave a new retry queue without a leader, until you
  [delete it](../../brokers/rabbitmq-operation.md#temporary-deleted-and-broken-queues). Its retries wait in the
  process meanwhile.
- On a busy machine, recovery on RabbitMQ can take 18 s, where `rabbit-cuts` allows 5 s. So that suite runs alone.
- A start that reads the write-ahead log hung once after it was cancelled, on the lowest allowed versions of our
  dependencies. The cause is unknown.
- On an overloaded machine, a random service can lose a lease of 3 s and repeat its messages, which fails its round.
  This was seen on Postgres, MySQL and NATS. The overload is the likely cause, but that is not proved.
- On an overloaded machine, RabbitMQ once took over 3 s to answer. A random service with a short `stall_timeout`
  reported a stall, which fails its round. It lost no message.
- On an overloaded machine, a process with 500 subscribers on Postgres once paused for up to 16 s, for an unknown cause.
  It handled all messages, but its stop did not release all leases in time, and left them to expire.
- A stop does not handle a log's message that is already waiting for its `limit=`. If the group stores only one
  position, as on a RabbitMQ stream or with `Wal`, the next process repeats the later messages that had finished.

{failures}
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
        "RabbitMQ, one server": ["rabbit-cuts"],
        "RabbitMQ, three servers": ["rabbit-nodes"],
        "Redis": ["redis"],
        "Redis Cluster": ["redis-cluster"],
        "NATS, three servers": ["nats"],
    },
    "Order by key": {"Postgres": ["postgres-order"], "Kafka": ["kafka-order"], "shared reader": ["shared-reader"]},
    "Exactly once": {
        "Postgres": ["postgres-outages", "postgres-chores"],
        "changes with an inbox": ["postgres-wal"],
        "Postgres on Patroni": ["patroni"],
        "Kafka to Kafka": ["kafka-transactions"],
        "outbox, Kafka, inbox": ["exactly-once-kafka"],
        "outbox, RabbitMQ, inbox": ["exactly-once-rabbit"],
    },
    "Jobs and sets end right": {"brokers and stores in turn": ["jobs"]},
    "Poison harms no others": {"Postgres": ["postgres-lease-poison", "postgres-rowlock-poison"]},
    "Deploys lose nothing": {"Postgres": ["operations"]},
    "Features work together": {"random services": ["combinations-1", "combinations-2", "combinations-3"]},
    "Your tables stay intact": {"own tables": ["own-table-shapes"], "changes of tables": ["postgres-wal-tables"]},
    "Gaps in a log are reported": {
        "changes of tables": ["postgres-wal-operators"],
        "failovers to a standby": ["postgres-wal-pair"],
    },
    "Events equal Debezium's": {"capture": ["debezium"]},
}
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


def _is_complete(run: Record) -> bool:
    return len(run["rounds"]) >= run["planned"]


def _commits(runs: Iterable[Record]) -> str:
    names = []
    for commit in _distinct(runs, "commits"):
        digest, changed, _ = commit.partition("+")
        name = f"`{digest[:8]}`"
        if changed:
            name += " with uncommitted changes"
        names.append(name)
    return " and ".join(names)


def _origin(suites: dict[str, Record]) -> str:
    runs = suites.values()
    first = min(runs, key=lambda run: run["began"])
    original = [run for run in runs if run["source"] == first["source"]]
    date = first["began"].partition("T")[0]

    lines = [f"The run of {date} tested the source of {_commits(original)}."]
    if len(original) < len(runs):
        lines.append("Some suites were repeated after later changes. [results.json](results.json) has their commits.")
    if not all(map(_is_complete, runs)):
        passed = sum(len(run["rounds"]) for run in runs)
        planned = sum(run["planned"] for run in runs)
        lines.append(f"**This is a partial run:** {passed} of {planned} rounds have passed.")
    lines.append(f"Machine: {'; '.join(_distinct(runs, 'machines'))}.")
    if servers := sorted(_distinct(runs, "servers")):
        lines.append(f"Servers: {', '.join(servers)}.")
    return "\n".join(lines)


def _row(place: str, runs: list[Record]) -> list[str]:
    if any(run["failures"] for run in runs):
        place += " (**failed**)"
    totals = [run["total"] for run in runs if run["rounds"]]
    if not totals:
        return [place, "no round has passed", "", "", ""]

    cells = [place, _faults(totals)]
    for key in ("published", "lost", "duplicates"):
        if all(key in total for total in totals):
            cells.append(f"{sum(total[key] for total in totals):,}")
        else:
            cells.append("–")
    return cells


def _figures(suites: dict[str, Record]) -> str:
    rows = []
    for guarantee, places in GUARANTEES.items():
        heading = f"**{guarantee}**"
        for place, names in places.items():
            runs = [suites[name] for name in names if name in suites]
            rows.append([heading, *_row(place, runs)])
            heading = ""
    return _table(["guarantee", "tested on", "faults", "messages", "lost", "duplicates"], rows, 3)


def _gaps(suites: dict[str, Record]) -> str:
    totals = [run["total"] for run in suites.values() if "gaps" in run["total"]]
    if not totals:
        return ""
    gaps = sum(total["gaps"] for total in totals)
    changes = sum(total["changes_in_gaps"] for total in totals)
    return (
        f"In the row on failovers, streamfw reported {gaps:,} gaps, in which {changes:,} changes were skipped or "
        'undone. The column "lost" leaves these out.\n'
    )


def _causes(suites: dict[str, Record]) -> str:
    counts: Counter[str] = Counter()
    unexamined = {}
    for name, run in suites.items():
        by_cause = run["total"].get("duplicates_by_cause", {})
        counts.update(by_cause)
        if rest := run["total"].get("duplicates", 0) - sum(by_cause.values()):
            unexamined[f"`{name}`"] = rest

    rows = [(cause.says, sum(counts.pop(name, 0) for name in cause.names)) for cause in CAUSES]
    rows += [(f"Another cause, in the suite's words: {name}.", count) for name, count in sorted(counts.items())]
    if unexamined:
        rows.append((f"Not examined, in {' and '.join(unexamined)}.", sum(unexamined.values())))
    return _table(["accepted cause", "duplicates"], ([says, f"{count:,}"] for says, count in rows), 1)


def _failures(suites: dict[str, Record]) -> str:
    lines = []
    for name, run in suites.items():
        for failure in run["failures"]:
            error = failure["error"].replace("`", "'")
            line = f"- `{name}`, round {failure['round']}: `{error}`"
            if failure["round"] <= len(run["rounds"]):
                line += ". It passed at a later try, with the same source and seed."
            lines.append(line)
    if not lines:
        return "No round has failed in the last run of its suite."
    return "These rounds of this run have failed:\n\n" + "\n".join(dict.fromkeys(lines))


def reliability(document: Record) -> str:
    suites = document["suites"]
    listed = {name for places in GUARANTEES.values() for names in places.values() for name in names}
    if missing := sorted(suites.keys() - listed):
        raise SystemExit(f"soak_page.py: add {', '.join(missing)} to GUARANTEES")
    return PAGE.format(
        origin=_origin(suites),
        table=_figures(suites),
        gaps=_gaps(suites),
        causes=_causes(suites),
        failures=_failures(suites),
    )
