"""Reading and filling a Kafka topic, beside FastStream and a hand-written loop with the same client."""

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from benchmarks.common.drains import HAND, OURS
from benchmarks.common.orders import BATCH, PUBLISHERS, noop_batch
from benchmarks.common.topic import PARTITIONS, server, version
from benchmarks.harness import Case, Headline, Sample, Scenario
from benchmarks.harness.loops import blocking
from benchmarks.peers.with_faststream import SETTINGS, kafka_sends
from streamfw import Batch

from . import jobs

PEER, LISTS = "FastStream", f"batch={BATCH}"
HEADLINES = [
    Headline("Kafka: backlog", *(f"drain: {who}" for who in (OURS, HAND, PEER))),
    Headline("Kafka: backlog in batches", f"{LISTS}: {OURS}", peer=f"{LISTS}: {PEER}"),
    Headline("Kafka: publish", *(f"publish: {who}" for who in (OURS, HAND, PEER))),
]


def scenario(loop: str) -> Scenario:
    """Return the scenario on one loop."""
    facts: dict[str, str] = {}

    @contextmanager
    def cases() -> Iterator[Sequence[Case]]:
        with server() as running:
            facts["Kafka"] = version()

            def case(name: str, job: Callable[[str, int, int], Awaitable[Sample]], count: int) -> Case:
                there = partial(job, running.facts.bootstrap, running.pids()[1])
                return Case(name=name, run=blocking(there, loop), count=count, quick=1000)

            yield [
                case(f"drain: {HAND}", jobs.by_hand, 1_300_000),
                case(f"drain: {OURS}", jobs.app, 1_200_000),
                case(f"drain: {PEER}", jobs.peer, 45_000),
                case(f"{LISTS}: {OURS}", partial(jobs.app, handler=noop_batch, batch=Batch(BATCH)), 1_200_000),
                case(f"{LISTS}: {PEER}", partial(jobs.peer, batch=True), 1_000_000),
                case(f"publish: {HAND}", partial(jobs.publishing, sender=jobs.library_sends), 170_000),
                case(f"publish: {OURS}", partial(jobs.publishing, sender=jobs.app_sends), 140_000),
                case(f"publish: {PEER}", partial(jobs.publishing, sender=kafka_sends), 80_000),
            ]

    about = (
        f"One worker reads records of 160 bytes from {PARTITIONS} partitions on one node. In *publish*, {PUBLISHERS} "
        f"tasks send them. A batch has up to {BATCH} records. "
        "The loop by hand uses aiokafka with the same options as our broker, and commits its offsets "
        f"once per second. FastStream commits as often, with `AckPolicy.MANUAL`. On every broker, {SETTINGS}"
    )
    return Scenario(name="kafka", title="Kafka", about=about, cases=cases, minutes=2, facts=facts)
