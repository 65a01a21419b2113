"""Reading and filling RabbitMQ queues, beside FastStream and a hand-written loop."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from benchmarks.common.drains import HAND, OURS, drain
from benchmarks.common.orders import PUBLISHERS
from benchmarks.common.rabbit_queue import PREFETCH, server
from benchmarks.harness import Case, Headline, Scenario

from .jobs import GROUP, READERS, SENDERS, publishing, reading

PEER = "FastStream"
ROWS = 50_000
HEADLINES = [
    Headline("RabbitMQ: backlog", *(f"drain: {who}" for who in (OURS, HAND, PEER))),
    Headline("RabbitMQ: publish", *(f"publish: {who}" for who in (OURS, HAND, PEER))),
]
_DRAINED = {HAND: 25_000, PEER: 5000}  # slow readers get fewer
_PUBLISHED = {HAND: 12_000, OURS: 30_000, PEER: 6000}


def scenario(loop: str) -> Scenario:
    """Return the scenario on one loop."""
    facts: dict[str, str] = {}

    @contextmanager
    def cases() -> Iterator[Sequence[Case]]:
        with server() as (node, pid, version):
            facts["RabbitMQ"] = version
            found = []
            for who, reader in READERS.items():
                rows = _DRAINED.get(who, ROWS)
                found.append(drain(f"drain: {who}", partial(reading, node, pid, reader), loop, rows))
            for who, sender in SENDERS.items():
                found.append(drain(f"publish: {who}", partial(publishing, node, pid, sender), loop, _PUBLISHED[who]))
            yield found

    about = (
        f"One worker empties a quorum queue of up to {ROWS:,} messages of 150 bytes on one node, with a prefetch of "
        f"{PREFETCH:,}. {PUBLISHERS} tasks publish, and wait for each confirm. By hand: aiormq, with one "
        f"acknowledgement for {GROUP} messages. FastStream acknowledges each message."
    )
    return Scenario(name="rabbit", title="RabbitMQ", about=about, cases=cases, minutes=2.5, facts=facts)
