"""Jobs whose states and results are stored, beside other task queues."""

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from benchmarks.common import queue
from benchmarks.harness import Case, Sample, Scenario
from benchmarks.harness.document import Run
from benchmarks.harness.loops import blocking
from benchmarks.harness.tables import figure, markdown, rate, ratio
from tests.services import redis
from tests.services._homes import run_directory

from .backlogs import PUBLISHED, Servers, with_celery, with_pgqueuer, with_procrastinate, with_streamfw

ROWS = 20_000
# For each broker: the peers, their work and their backlog.
PEERS: dict[str, list[tuple[str, Callable[[Servers, int], Awaitable[Sample]], int]]] = {
    "Postgres": [("pgqueuer", with_pgqueuer, ROWS), ("procrastinate", with_procrastinate, 1500)],
    "Redis": [
        ("Celery, solo", partial(with_celery, ["--pool", "solo"]), 3000),
        ("Celery, two children", partial(with_celery, ["--concurrency", "2"]), 3000),
    ],
}


def scenario(loop: str) -> Scenario:
    """The scenario on one loop."""
    facts: dict[str, str] = {}

    @contextmanager
    def cases() -> Iterator[Sequence[Case]]:
        logging.getLogger("streamfw").setLevel(logging.ERROR)
        with queue.server() as postgres, redis.own(run_directory(f"bench-{os.getpid()}"), appendonly="no") as cache:
            with cache.client() as client:
                facts.update(asyncio.run(queue.settings_of(postgres.facts.dsn)), Redis=client.info()["redis_version"])
            servers, found = Servers(postgres.facts.dsn, postgres.server.pid() or 0, cache), list[Case]()
            for broker, peers in PEERS.items():
                ours = blocking(partial(with_streamfw, broker == "Redis", servers), loop)
                found.append(Case(name=f"{broker}: streamfw", run=ours, count=ROWS, passes=True))
                for who, work, rows in peers:
                    theirs = blocking(partial(work, servers), loop)
                    found.append(Case(name=f"{broker}: {who}", run=theirs, count=rows, passes=True, quick=100))
            yield found

    about = (
        "One worker empties a backlog, and the time runs until the last job's state is stored. streamfw stores states "
        "and results in Postgres, also when Redis is its broker. Celery stores them in a Redis without persistence, "
        "and prefetches 128 tasks per process. pgqueuer and procrastinate store states, but no results. pgqueuer "
        "takes batches of 500 jobs, and procrastinate runs 16 at once. Celery publishes its tasks one by one, and the "
        "others publish 500 per call."
    )
    return Scenario(name="jobs", title="Jobs with records", about=about, cases=cases, minutes=3.5, facts=facts)


def section(run: Run) -> str:
    """Return the table for the page."""
    rows = []
    for case in run.cases:
        ours = run.case(f"{case.name.partition(':')[0]}: streamfw")
        times = "" if case.name == ours.name else ratio(ours.speeds, case.speeds)
        rows.append([case.name, rate(case), times, figure(case.cpu_us), figure(case.extra(PUBLISHED))])
    return markdown(["case", "jobs/s", "streamfw's multiple", "CPU µs", PUBLISHED], rows)
