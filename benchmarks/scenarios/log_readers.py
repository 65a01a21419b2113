"""What several readers of the write-ahead log cost, beside one that captures into a broker."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from benchmarks.harness import Case, Run, Scenario

from .transports.grid import CHANGE_RATE, READERS

SECONDS = 2


def scenario(loop: str) -> Scenario:
    """Return the scenario on one loop."""
    facts: dict[str, str] = {}

    @contextmanager
    def cases() -> Iterator[Sequence[Case]]:
        from .transports.readers import measure
        from .transports.servers import Servers

        case = partial(Case, count=CHANGE_RATE * SECONDS, fixed=True, quick=20)
        with Servers(facts) as servers:
            yield [case(name=one.name, run=partial(measure, servers, one, loop)) for one in READERS]

    about = (
        f"{CHANGE_RATE} transactions per second insert one row each. Each shard or group has a process, whose handler "
        "does nothing. Redis syncs to disk. "
        "[Choosing a transport](../brokers/choosing-a-transport.md) has the figures."
    )
    return Scenario(name="log_readers", title="Readers of the log", about=about, cases=cases, minutes=3.5, facts=facts)


def section(run: Run) -> str:
    """Return no table, because the page on transports has the figures."""
    return ""
