"""One service on every transport: what each costs, and docs/brokers/choosing-a-transport.md."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from benchmarks.harness import Case, Scenario

from .grid import BROKERS, CONTROL, FROM_A_TABLE, RATE, RECEIVERS, WINDOW, WORKERS
from .page import pages, section

__all__ = ["pages", "scenario", "section"]


def scenario(loop: str) -> Scenario:
    """Return the scenario on one loop."""
    facts: dict[str, str] = {}

    @contextmanager
    def cases() -> Iterator[Sequence[Case]]:
        from .measuring import measure
        from .servers import Servers

        case = partial(Case, count=RATE * WINDOW, fixed=True, quick=20)
        with Servers(facts) as servers:
            yield [case(name=one.name, run=partial(measure, servers, one, loop)) for one in (*BROKERS, *FROM_A_TABLE)]

    about = (
        f"An HTTP endpoint gets {RATE} orders per second. {RECEIVERS} processes with {WORKERS} workers each receive "
        "the orders, and call an HTTP service for each one. With the memory broker and the write-ahead log, only one "
        "process receives. The CPU time is the sum of the endpoint, the servers, the relay and the receivers. Each "
        "server is a single node. Kafka and NATS confirm a message before it is on disk, as they do by default. The "
        "other servers sync first. Kafka also runs without Java's optimizing compiler."
    )
    title = "One service on every transport"
    return Scenario(name="transports", title=title, about=about, cases=cases, minutes=5, control=CONTROL, facts=facts)
