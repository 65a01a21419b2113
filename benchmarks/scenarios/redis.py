"""Emptying a Redis stream."""

import asyncio
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import redis.asyncio

from benchmarks.common.drains import HAND, OURS, Backlog, drain, pair
from benchmarks.common.source_loop import CLAIM
from benchmarks.common.tally import Tally, jobs
from benchmarks.harness import Case, Headline, Sample, Scenario
from benchmarks.peers import with_faststream
from streamfw import App
from streamfw_redis import RedisBroker
from tests.services import redis as service
from tests.services._homes import run_directory

NAME, GROUP = "orders", "bench"
ROWS = 100_000
HEADLINES = [Headline("Redis: backlog", *(f"drain: {who}" for who in (OURS, HAND, "FastStream")))]
_REPEAT = """
local fields = redis.call('xrange', KEYS[1], '-', '+', 'count', 1)[1][2]
for _ = 1, ARGV[1] do redis.call('xadd', KEYS[1], '*', unpack(fields)) end"""


def scenario(loop: str) -> Scenario:
    """The scenario on one loop."""
    facts: dict[str, str] = {}

    @contextmanager
    def cases() -> Iterator[Sequence[Case]]:
        with service.own(run_directory(f"bench-{os.getpid()}"), appendonly="no") as server, server.client() as client:
            facts["Redis"] = client.info()["redis_version"]
            assert server.process is not None
            stream = Stream(server, server.process.pid)
            yield [*pair("drain", stream, 1, loop, ROWS), drain("drain: FastStream", stream.by_the_peer, loop, 4000)]

    about = (
        f"One worker empties a stream of {ROWS:,} messages on a server without persistence. By hand: redis-py, which "
        "acknowledges one claim while it makes the next. Only streamfw trims the stream. FastStream acknowledges each "
        "message."
    )
    return Scenario(name="redis", title="Redis", about=about, cases=cases, minutes=0.7, facts=facts)


class Stream(Backlog):
    """A stream that repeats one message."""

    source, group = NAME, GROUP

    def __init__(self, server: service.Redis, pid: int) -> None:
        self._server, self.pid = server, pid

    def broker(self) -> RedisBroker:
        return RedisBroker(self._server.url, accept_data_loss=True, trim=True)

    async def fill(self, rows: int, *, for_the_peer: bool = False) -> None:
        with self._server.client() as client:
            client.flushall()
            if for_the_peer:
                await with_faststream.publish_redis(self._server.url, NAME, *jobs(1))
            else:
                async with App(broker=self.broker()).running() as app:
                    await app.publish(NAME, *jobs(1))
            client.eval(_REPEAT, 1, NAME, str(rows - 1))
            client.xgroup_create(NAME, GROUP, "0")

    async def left(self) -> int:
        with self._server.client() as client:
            pending: Any = client.xpending(NAME, GROUP)
            return int(pending["pending"])

    async def loop(self, tally: Tally) -> None:
        async def claim() -> list[Any]:
            read: Any = await client.xreadgroup(GROUP, "loop", {NAME: ">"}, count=CLAIM)
            return list(read[0][1]) if read else []

        async with redis.asyncio.Redis.from_url(self._server.url, protocol=2) as client:
            with tally.window:
                entries = await claim()
                while entries:
                    await tally.handle([fields[b"body"] for _, fields in entries])
                    _, entries = await asyncio.gather(client.xack(NAME, GROUP, *[one[0] for one in entries]), claim())

    async def by_the_peer(self, rows: int) -> Sample:
        await self.fill(rows, for_the_peer=True)
        tally = Tally(rows, self.pid, warm=rows // 10)
        async with with_faststream.read_redis(self._server.url, NAME, GROUP, tally):
            with tally.window:
                await tally.done.wait()
                while await self.left():  # noqa: ASYNC110 - it tells nobody
                    await asyncio.sleep(0.002)
        return tally.sample(0)
