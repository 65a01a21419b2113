"""docs/brokers/choosing-a-transport.md, and the scenario's section.

Every sentence that depends on a figure is made here.
"""

from collections.abc import Mapping, Sequence

from benchmarks.harness import CaseResult, Run, charts
from benchmarks.harness.stats import indistinguishable, median
from benchmarks.harness.tables import ORIGIN, figure, filled, legend, ratio, wrapped

from .grid import BROKERS, CHANGE_RATE, DECODING, FROM_A_TABLE, GROUPS, RATE, RECEIVERS, Readers, Transport

CHART = "charts/transports.svg"
PAGE = """\
# Choosing a transport

**If your service has Postgres or MySQL, start with that.** There is no other server to run, and a message commits with
your data. On one machine, SQLite is enough. You can [move](../migrating/to-another-broker.md) to another broker later.

Add RabbitMQ, Redis or NATS in one of these cases:

- The receivers must not connect to the database.
- The database has no CPU to spare, and the messages need no transaction. If they do need one, the outbox and the inbox
  still write to the database.

Choose Kafka if many teams replay a long history. There is no broker for Amazon SQS, Google Pub/Sub or Azure Service
Bus, but you can [write one](../project/writing-a-broker.md).

On Postgres, use the [queue table](postgres.md). Use the [shared reader](shared-reader.md) for replay, and the
[write-ahead log](../changes/subscribing.md) if the changed rows are the messages. To reach another broker from a
transaction, use the [outbox](../databases/outbox.md), or [`capture`](../changes/capture.md) if you cannot change the
writers.

{measured}{table}
[Brokers](features.md) compares the features. [Benchmarks](../project/benchmarks.md) has the method, and the speed of
each broker with a backlog.

## Several readers of the write-ahead log

Each group and each [shard](../changes/scaling.md) has a replication slot. Postgres decodes its whole log once
for each slot. So each further reader costs the database CPU for every write, even to tables that the reader ignores.
[`capture`](../changes/capture.md) needs one slot, however many groups read from its broker. Add shards only if one
process cannot keep up, and use a broker if several groups read the same tables and the database is short of CPU.
{readers}"""
# By broker: its page, what to choose it for, and its main risk.
_BROKERS = {
    "memory": ("../handlers/testing.md", "tests, and work within one process", "messages die with the process"),
    "SQLite": ("sqlite.md", "one machine, without a server", "one writer at a time"),
    "Postgres": ("postgres.md", "messages that commit with your data", "a long transaction keeps dead rows"),
    "MySQL": ("mysql.md", "the same, if your data is there", "other processes find messages by polling"),
    "Redis": ("redis.md", "short-lived work, if you run it already", "a failover can lose the last writes"),
    "NATS": ("nats.md", "many small services, if you run it already", "a power cut can lose the last writes"),
    "RabbitMQ": ("rabbitmq.md", "routing between many services", "a memory or disk alarm blocks all publishers"),
    "Kafka": (
        "kafka.md",
        "replay, and many groups",
        "retention deletes unread records",
    ),
}


def pages(runs: Mapping[str, Run]) -> dict[str, str]:
    """Return the page and its chart. Without a run, the page has its advice, and no figure."""
    run, rows = runs.get("transports"), []
    readers = _readers(runs["log_readers"]) if "log_readers" in runs else ""
    names = {case.name for case in run.cases} if run else set()  # a run may be older than a broker
    for name, (page, purpose, risk) in _BROKERS.items():
        figures = _figures(run.case(name)) if run and name in names else {}
        rows.append({"broker": f"[{name}]({page})", "choose it for": purpose, "main risk": risk, **figures})
    if run is None:
        return {"brokers/choosing-a-transport.md": PAGE.format(measured="", table=filled(rows), readers=readers)}

    def bars(transports: Sequence[Transport]) -> dict[str, list[float]]:
        return {one.name: _ms(run.case(one.name).client_us) for one in transports if one.name in names}

    groups = {"Published directly": bars(BROKERS), "From a Postgres transaction": bars(FROM_A_TABLE)}
    times = ratio(run.case("queue table").client_us, run.case("outbox to Kafka").client_us)
    answer = (
        f"One service was measured on each, with {RATE} messages per second and {RECEIVERS} receiving processes. If "
        f"messages commit with your data, the queue table needs {times} times the CPU of an outbox with Kafka. "
        f"{legend(times)} In the table below, the service publishes without a transaction. Kafka and NATS do not wait "
        "for the disk, and the other servers do. Figures are medians, with the range of the rounds. "
        f"{ORIGIN}"
    )
    measured = f"{wrapped(' '.join(answer.split()))}\n![CPU per message of each transport](../{CHART})\n\n"
    return {
        "brokers/choosing-a-transport.md": PAGE.format(measured=measured, table=filled(rows), readers=readers),
        CHART: charts.bars("Milliseconds of CPU per message, of all processes (shorter is better)", groups),
    }


def section(run: Run) -> str:
    """Return the figures that the other page has no room for."""
    rows = []
    for transport in FROM_A_TABLE:
        case = run.case(transport.name)
        more = {"CPU ms of Postgres": figure(_ms(case.extra("Postgres us")))}
        rows.append({"transport": case.name, **_figures(case), **more})
    compressed = ratio(run.case("Kafka with zstd").client_us, run.case("Kafka").client_us)
    before = (
        "[Choosing a transport](../brokers/choosing-a-transport.md) has the cases in which the endpoint publishes "
        f"directly to a broker. With `compression=zstd`, Kafka needs {compressed} times as much CPU as without. "
        "In the table below, the endpoint inserts the "
        "order into Postgres, and the receivers have an inbox."
    )
    after = (
        f"The senders do the same work in every case. Their CPU times agree within {run.disagreement * 100:.0f} %. "
        "To reach that agreement, the samples in which these times differ most are measured again after the last round."
    )
    return f"{wrapped(before)}\n{filled(rows)}\n{wrapped(after)}"


def _readers(run: Run) -> str:
    """Return what the readers of the log cost, and from how many groups on a broker is cheaper."""
    names = {case.name for case in run.cases}
    measured = [groups for groups in GROUPS if Readers(groups).name in names]

    def verdict(measure: str) -> str:
        cheaper = f"is not cheaper with up to {measured[-1]} groups"
        for groups in reversed(measured):
            direct, captured = (run.case(Readers(groups, captured=way).name).values(measure) for way in (False, True))
            if indistinguishable(captured, direct) or median(captured) > median(direct):
                break
            cheaper = f"is cheaper from {Readers(groups).name} on"
        return cheaper

    rows = []
    for case in run.cases:
        costs = {"Postgres decoding": figure(case.extra(DECODING)), "all processes": figure(case.client_us)}
        rows.append({"readers": case.name, **costs})
    inserting = figure(run.case(Readers().name).extra("inserting us"))
    answer = (
        f"**For Postgres, a broker {verdict(DECODING)}. Counting `capture`, Redis and the receivers too, it "
        f"{verdict('client')}.** The table has the µs of CPU that deliver one change, at {CHANGE_RATE} transactions of "
        f"one row per second. Inserting the row costs Postgres {inserting} µs. {ORIGIN}"
    )
    return f"\n{wrapped(answer)}\n{filled(rows)}"


def _figures(case: CaseResult) -> dict[str, str]:
    return {
        "CPU ms per message": figure(_ms(case.client_us)),
        "median wait, ms": figure(case.extra("median ms")),
        "p99 wait, ms": figure(case.extra("p99 ms")),
    }


def _ms(microseconds: Sequence[float]) -> list[float]:
    return [value / 1000 for value in microseconds]
