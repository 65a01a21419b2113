"""A backlog, emptied by a loop written by hand and by a service.

The loop by hand claims, handles and settles in turn. Its workers are tasks that share each claim. A service settles one
claim while it makes the next, so it gains from a spare core. The first tenth is not measured.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from functools import partial

from benchmarks.common.source_loop import flushed
from benchmarks.common.tally import Tally
from benchmarks.harness import Case, Sample
from benchmarks.harness.loops import blocking
from streamfw import App, subscriber
from streamfw.broker import Broker
from tests.helpers import pumps_of

OURS, HAND = "streamfw", "by hand"
WORKERS = 8
QUEUE_TABLE = f"workers={WORKERS}"  # the name of the work on a broker's own table


class Backlog(ABC):
    """Messages on one broker. `source` and `group` name the subscription, and `pid` is the server's process."""

    source: object = "jobs"
    group = "default"
    pid: int | None = None

    @abstractmethod
    def broker(self) -> Broker: ...

    @abstractmethod
    async def fill(self, rows: int) -> None:
        """Let exactly `rows` messages wait."""

    @abstractmethod
    async def left(self) -> int:
        """Return how many messages are not durably settled."""

    @abstractmethod
    async def loop(self, tally: Tally) -> None:
        """Empty it by hand, within the tally's window."""

    def app(self, tally: Tally) -> App:
        mark = subscriber(self.source, group=self.group, workers=tally.workers)
        return App(mark(tally.one), name="default", broker=self.broker())

    async def by_hand(self, workers: int, rows: int) -> Sample:
        tally = await self._filled(workers, rows)
        await self.loop(tally)
        return tally.sample(await self.left())

    async def by_the_service(self, workers: int, rows: int) -> Sample:
        tally = await self._filled(workers, rows)
        async with self.app(tally).running() as app:
            (pump,) = pumps_of(app)
            with tally.window:
                await tally.done.wait()
                while pump.counters.acked < rows:  # noqa: ASYNC110 - it tells nobody
                    await asyncio.sleep(0.001)
                await flushed(pump.source)
            return tally.sample(await self.left())

    async def _filled(self, workers: int, rows: int) -> Tally:
        await self.fill(rows)
        return Tally(rows, self.pid, workers, warm=rows // 10)


def drain(name: str, job: Callable[[int], Awaitable[Sample]], loop: str, rows: int) -> Case:
    """Return a case that empties a backlog of `rows` again and again."""
    return Case(name=name, run=blocking(job, loop), count=rows, passes=True)


def pair(work: str, backlog: Backlog, workers: int, loop: str, rows: int) -> list[Case]:
    """Return the loop by hand and the service."""
    return [
        drain(f"{work}: {HAND}", partial(backlog.by_hand, workers), loop, rows),
        drain(f"{work}: {OURS}", partial(backlog.by_the_service, workers), loop, rows),
    ]
