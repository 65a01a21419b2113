"""Handlers that count what they get."""

import asyncio
from collections.abc import Sequence

import msgspec

from benchmarks.common.queue import Job
from benchmarks.harness import Sample, Window

decode = msgspec.json.Decoder(Job).decode


def jobs(rows: int) -> list[Job]:
    """Return the messages, with ids from 1 on."""
    return [Job(number, f"customer-{number % 1000}", number % 10, "x" * 46) for number in range(1, rows + 1)]


class Tally:
    """One run over `rows` messages. `one` is its handler, and `server` is a pid.

    With `warm`, the window opens anew when that many are handled. Connecting and preparing statements are then over.
    """

    def __init__(self, rows: int, server: int | None, workers: int = 1, warm: int = 0) -> None:
        self.rows, self.count, self.done, self.window = rows, 0, asyncio.Event(), Window(server)
        self.workers = workers
        self._mark = warm or rows
        self._before = 0

        async def one(job: Job) -> None:  # a new function for each run, because a subscriber marks its handler
            self.count += 1
            if self.count >= self._mark:
                self._reached()

        self.one = one

    def _reached(self) -> None:
        if self.count >= self.rows:
            self.done.set()
        else:
            self._mark, self._before = self.rows, self.count
            self.window.__enter__()

    async def handle(self, bodies: Sequence[bytes]) -> None:
        """Decode and handle a claim without an app. The workers are tasks that take its messages in turn."""
        shared = iter(bodies)

        async def work() -> None:
            for body in shared:
                await self.one(decode(body))

        await (work() if self.workers == 1 else asyncio.gather(*(work() for _ in range(self.workers))))

    def sample(self, left: int) -> Sample:
        """Return the result. Raises `AssertionError` unless as many were handled as there were, and none is `left`."""
        assert (self.count, left) == (self.rows, 0), f"{self.count} of {self.rows} handled, {left} left"
        return self.window.sample(self.rows - self._before)
