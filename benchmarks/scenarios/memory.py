"""Emptying the memory broker: the cost of the framework without a server."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import msgspec

from benchmarks.common.drains import HAND, OURS, Backlog, pair
from benchmarks.common.source_loop import drain_source, open_source
from benchmarks.common.tally import Tally, jobs
from benchmarks.harness import Case, Headline, Scenario
from streamfw.broker import Subscription
from streamfw.memory.broker import MemoryBroker
from streamfw.message import Outgoing

ROWS = 100_000
HEADLINES = [Headline("Memory: backlog", f"drain: {OURS}", f"drain: {HAND}")]


def scenario(loop: str) -> Scenario:
    """Return the scenario on one loop."""

    @contextmanager
    def cases() -> Iterator[Sequence[Case]]:
        yield pair("drain", Memory(), 1, loop, ROWS)

    about = (
        "There is one worker, and no server. The loop by hand reads the memory broker's source directly, so the "
        "difference between the two cases is what an app costs."
    )
    return Scenario(name="memory", title="Memory", about=about, cases=cases, minutes=0.7)


class Memory(Backlog):
    """A new broker for each backlog."""

    def broker(self) -> MemoryBroker:
        return self._broker

    async def fill(self, rows: int) -> None:
        self._broker, body = MemoryBroker(), msgspec.json.encode(*jobs(1))
        async with self._broker.connect() as connection:
            await connection.publish([Outgoing(name="jobs", body=body, message_id=str(n)) for n in range(rows)])

    async def left(self) -> int:
        return 0  # a settlement takes effect at once, and the service counts them

    async def loop(self, tally: Tally) -> None:
        async with open_source(self._broker, Subscription("jobs")) as source:
            with tally.window:
                await drain_source(source, tally.rows, tally.handle)
