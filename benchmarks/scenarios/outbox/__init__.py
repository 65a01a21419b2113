"""The outbox and its relay, beside loops by hand and faststream-outbox."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from importlib.metadata import version

from benchmarks.common import queue, rabbit_queue
from benchmarks.common.clients import ASYNCPG, ORM
from benchmarks.common.drains import HAND, OURS, drain
from benchmarks.common.marks import WORKERS
from benchmarks.harness import Case, Headline, Sample, Scenario

from . import jobs, tracked

PEER = "faststream-outbox"
BARE = f"publish through {ASYNCPG}"
HEADLINES = [
    Headline(f"Outbox: {work}", *(f"{work}: {who}" for who in (OURS, HAND, PEER))) for work in ("publish", "relay")
]


def scenario(loop: str) -> Scenario:
    """Return the scenario on one loop."""
    facts: dict[str, str] = {}

    @contextmanager
    def cases() -> Iterator[Sequence[Case]]:
        facts[PEER] = version(PEER)
        with queue.server() as postgres, rabbit_queue.server() as (node, _, rabbit):
            facts.update(asyncio.run(queue.settings_of(postgres.facts.dsn)), RabbitMQ=rabbit)
            place = jobs.Place(postgres.facts.dsn, postgres.server.pid() or 0, node)

            def case(name: str, job: Callable[[jobs.Place, int], Awaitable[Sample]], count: int) -> Case:
                return drain(name, partial(job, place), loop, count)

            yield [
                case(f"publish: {HAND}", partial(jobs.selling_by_hand, ORM), 1200),
                case(f"publish: {OURS}", partial(jobs.selling, ORM), 1200),
                case(f"publish: {PEER}", jobs.selling_by_peer, 1200),
                case(f"{BARE}: {HAND}", partial(jobs.selling_by_hand, ASYNCPG), 6000),
                case(f"{BARE}: {OURS}", partial(jobs.selling, ASYNCPG), 6000),
                case(f"relay: {HAND}", jobs.relay_by_hand, 10_000),
                case(f"relay: {OURS}", jobs.relay, 20_000),
                case(f"relay: {PEER}", jobs.relay_by_peer, 3000),
                case(
                    "delivery: plain publish",
                    partial(tracked.delivering, partial(tracked.ours, is_tracked=False)),
                    3000,
                ),
                case("delivery: Tracked", partial(tracked.delivering, tracked.ours), 3000),
                case(f"delivery: tracked {HAND}", partial(tracked.delivering, tracked.by_hand), 3000),
            ]

    about = (
        f"{WORKERS} tasks each insert a row and publish in one transaction. In the table of overheads, all sides use "
        "an ORM session of SQLAlchemy. The relay sends stored messages to RabbitMQ, whose CPU is not counted.\n\n"
        f"In *delivery*, {WORKERS} tasks publish to RabbitMQ without a transaction, and one worker acknowledges. "
        "A plain publish waits for the broker's confirm. With `Tracked`, it waits for a copy in Postgres instead, "
        "which the subscriber removes. The same by hand uses asyncpg and aiormq, and commits each copy by itself."
    )
    return Scenario(name="outbox", title="Outbox", about=about, cases=cases, minutes=2.0, facts=facts)
