"""Transactional handlers on Postgres, on loopback and over a slower network."""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from benchmarks.common import queue
from benchmarks.common.delay import delayed
from benchmarks.harness import Case, Headline, Scenario

from . import sales
from .site import Site

__all__ = ["scenario"]

DELAY = 0.001
HEADLINES = [
    Headline(work, *(f"{job}: {who}" for who in ("streamfw", "by hand", "pgqueuer, not atomic")))
    for work, job in (("Postgres: transactional handler", "insert"), ("Postgres: the same, +1 ms", "insert, +1 ms"))
]


def scenario(loop: str) -> Scenario:
    """Return the scenario on one loop."""
    facts: dict[str, str] = {}

    @contextmanager
    def cases() -> Iterator[Sequence[Case]]:
        with queue.server() as postgres, delayed(postgres.facts.port, DELAY) as port:
            dsn, pid = postgres.facts.dsn, postgres.server.pid() or 0
            facts.update(asyncio.run(queue.settings_of(dsn)))
            near, far = (
                Site(dsn, dsn, pid, loop, 0.0),
                Site(postgres.facts.at("127.0.0.1", port).dsn, dsn, pid, loop, DELAY),
            )
            yield [*sales.cases(near), *sales.cases(far)]

    about = f"{sales.ABOUT} Cases with *+1 ms* pass a proxy that adds 1 ms each way."
    title = "Transactions on Postgres"
    return Scenario(name="transactions", title=title, about=about, cases=cases, minutes=1.5, facts=facts)
