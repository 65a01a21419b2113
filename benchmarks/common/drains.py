"""A backlog, emptied in three ways: by a loop written by hand, by our source alone, and by a service.

The loop by hand claims, handles and settles in turn. Our source settles one claim while it makes the next, so it gains
from a spare core. In both, the workers are tasks that share each claim. The first tenth is not measured.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial

from benchmarks.common.source_loop import SOURCE, drain_source, flushed, open_source
from benchmarks.common.tally import Shape, Tally
from benchmarks.harness import Case, Goal, Run, Sample
from benchmarks.harness.loops import blocking
from benchmarks.harness.tables import table, uncompared
from streamfw import App, Batch, subscriber
from streamfw.broker import Broker, Subscription
from tests.helpers import pumps_of

OURS, HAND = "streamfw", "by hand"
GRID = tuple(Shape(workers, batch) for batch in (None, 16) for workers in (1, 4, 8))
ONE, EIGHT = Shape(1), Shape(8)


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
        workers, batch = tally.shape
        mark = subscriber(self.source, group=self.group, workers=workers, batch=Batch(batch) if batch else None)
        return App(mark(tally.many) if batch else mark(tally.one), broker=self.broker())

    async def by_hand(self, shape: Shape, rows: int) -> Sample:
        tally = await self._filled(shape, rows)
        await self.loop(tally)
        return tally.sample(await self.left())

    async def by_the_source(self, shape: Shape, rows: int) -> Sample:
        tally = await self._filled(shape, rows)
        async with open_source(self.broker(), Subscription(str(self.source), self.group)) as source:
            with tally.window:
                await drain_source(source, rows, tally.handle)
            return tally.sample(await self.left())

    async def by_the_service(self, shape: Shape, rows: int) -> Sample:
        tally = await self._filled(shape, rows)
        async with self.app(tally).running() as app:
            (pump,) = pumps_of(app)
            with tally.window:
                await tally.done.wait()
                while pump.counters.acked < rows:  # noqa: ASYNC110 - it tells nobody
                    await asyncio.sleep(0.001)
                await flushed(pump.source)
            return tally.sample(await self.left())

    async def _filled(self, shape: Shape, rows: int) -> Tally:
        await self.fill(rows)
        return Tally(rows, self.pid, shape, warm=rows // 10)


def drain(name: str, job: Callable[[int], Awaitable[Sample]], loop: str, rows: int, *goals: Goal) -> Case:
    """Return a case that empties a backlog of `rows` again and again."""
    return Case(name=name, run=blocking(job, loop), count=rows, passes=True, goals=goals)


def against(reference: str, at_least: float | None = None) -> Goal:
    """Return a comparison of speeds."""
    return Goal(measure="speed", reference=reference, at_least=at_least)


def pair(work: str, backlog: Backlog, shape: Shape, loop: str, rows: int, *goals: Goal) -> list[Case]:
    """Return the loop by hand and the service."""
    hand = drain(f"{work}: {HAND}", partial(backlog.by_hand, shape), loop, rows)
    ours = partial(backlog.by_the_service, shape)
    return [hand, drain(f"{work}: {OURS}", ours, loop, rows, *(goals or [against(hand.name)]))]


def grid(
    backlog: Backlog, loop: str, rows: int, at_least: float | None = None, sources: Sequence[Shape] = GRID
) -> Iterator[Case]:
    """Yield the loop and the service for each shape, and our source alone for `sources`. `at_least` is the goal of the
    service against the loop. The last case is the service with eight workers and single messages."""
    for shape in sorted(GRID, key=lambda shape: shape.batch is None):
        hand, ours = pair(str(shape), backlog, shape, loop, rows, against(f"{shape}: {HAND}", at_least))
        yield hand
        if shape in sources:
            yield drain(f"{shape}: {SOURCE}", partial(backlog.by_the_source, shape), loop, rows)
        yield ours


def section(run: Run) -> str:
    """Return the cases that are neither in the table of overheads nor in the grid."""
    grid_cases = {f"{shape}: {who}" for shape in GRID for who in (HAND, SOURCE, OURS)}
    return table([case for case in uncompared(run) if case.name not in grid_cases])
