"""`streamfw capture` beside Debezium."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from benchmarks.harness import Case, Headline, Run, Scenario
from benchmarks.harness.tables import figure, filled

from .transports.grid import Transport

RELAYS = (
    Transport("streamfw capture", "kafka", "capture", partitions=1),
    Transport("Debezium", "kafka", "debezium", partitions=1),
)
HEADLINES = [Headline("Changes of a table to Kafka", RELAYS[0].name, peer=RELAYS[1].name)]
MILLISECONDS = 3000


def scenario(loop: str) -> Scenario:
    """Return the scenario on one loop."""
    facts: dict[str, str] = {}

    @contextmanager
    def cases() -> Iterator[Sequence[Case]]:
        from .transports.measuring import measure_bulk
        from .transports.servers import Servers

        case = partial(Case, count=MILLISECONDS, fixed=True, quick=50)
        with Servers(facts) as servers:
            yield [case(name=one.name, run=partial(measure_bulk, servers, one, loop)) for one in RELAYS]

    about = (
        "Transactions of 1,000 rows go to one Kafka partition, in Debezium's format without schemas, after a warm-up. "
        "Debezium has batches of 8,192 events. Its figures include Kafka Connect, which runs with the serial "
        "collector and a heap of at most 512 MB."
    )
    return Scenario(name="capture", title="Capture and Debezium", about=about, cases=cases, minutes=1.8, facts=facts)


def section(run: Run) -> str:
    """Return the cost of each relay's own process. The table of overheads has the speed."""
    rows = []
    for case in run.cases:
        costs = {name: figure(case.extra(name)) for name in case.samples[0].extra}
        rows.append({"relay": case.name, **costs})
    return filled(rows)
