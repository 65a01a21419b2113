"""Emptying a stream of NATS JetStream."""

import asyncio
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from importlib.metadata import version

import nats
from nats.aio.msg import Msg

from benchmarks.common.drains import HAND, OURS, Backlog, drain, pair
from benchmarks.common.source_loop import CLAIM, open_source
from benchmarks.common.tally import Tally, jobs
from benchmarks.harness import Case, Headline, Sample, Scenario
from benchmarks.peers import with_faststream
from streamfw import App
from streamfw.broker import Subscription
from streamfw_nats import NatsBroker
from tests.services import nats as service
from tests.services._homes import run_directory

NAME, GROUP = "orders", "bench"
ROWS = 50_000
BY_HAND, PEER = f"drain: {HAND}", "drain: FastStream"
HEADLINES = [Headline("NATS: backlog", f"drain: {OURS}", BY_HAND, PEER)]


def scenario(loop: str) -> Scenario:
    """The scenario on one loop."""
    facts: dict[str, str] = {}

    @contextmanager
    def cases() -> Iterator[Sequence[Case]]:
        with service.own(run_directory(f"bench-{os.getpid()}")) as server:
            facts["NATS"], facts["nats-py"] = server.version().removeprefix("NATS "), version("nats-py")
            assert server.process is not None
            stream = Stream(server, server.process.pid)
            ours = pair("drain", stream, 1, loop, ROWS)
            yield [*ours, drain(PEER, stream.by_the_peer, loop, 10_000)]

    about = (
        f"One worker empties a stream of {ROWS:,} messages, which one server keeps in files. All read the pull "
        "consumer that streamfw creates, and acknowledge each message. By hand: `fetch` of nats-py, which gets one "
        "batch while the last is handled."
    )
    return Scenario(name="nats", title="NATS", about=about, cases=cases, minutes=1.5, facts=facts)


class Stream(Backlog):
    """A stream with one group."""

    source, group = NAME, GROUP

    def __init__(self, server: service.Nats, pid: int) -> None:
        self._server, self.pid = server, pid
        self._stream = self._consumer = ""

    def broker(self) -> NatsBroker:
        return NatsBroker(self._server.url)

    async def fill(self, rows: int) -> None:
        if self._stream:  # with the pull requests that the last reader has left
            self._server.api(f"STREAM.DELETE.{self._stream}")
        async with open_source(self.broker(), Subscription(NAME, GROUP)):
            (self._stream,) = self._server.api("STREAM.NAMES", {"subject": NAME})["streams"]
            (self._consumer,) = self._server.api(f"CONSUMER.NAMES.{self._stream}")["consumers"]
        async with App(broker=self.broker()).running() as app:
            await app.publish_many(NAME, jobs(rows))

    async def left(self) -> int:
        consumer = self._server.api(f"CONSUMER.INFO.{self._stream}.{self._consumer}")
        return int(consumer["num_pending"] + consumer["num_ack_pending"])

    async def _until_settled(self) -> None:
        while await self.left():  # noqa: ASYNC110 - it tells nobody
            await asyncio.sleep(0.002)

    async def loop(self, tally: Tally) -> None:
        async def handle(messages: list[Msg]) -> None:
            await tally.handle([message.data for message in messages])
            for message in messages:
                await message.ack()

        async with await nats.connect(self._server.url) as client:
            consumer = await client.jetstream().pull_subscribe_bind(self._consumer, self._stream)
            with tally.window:
                messages = await consumer.fetch(min(CLAIM, tally.rows))
                while more := tally.rows - tally.count - len(messages):
                    messages, _ = await asyncio.gather(consumer.fetch(min(CLAIM, more)), handle(messages))
                await handle(messages)
                await client.flush()
                await self._until_settled()

    async def by_the_peer(self, rows: int) -> Sample:
        await self.fill(rows)
        tally = Tally(rows, self.pid, warm=rows // 10)
        async with with_faststream.read_nats(self._server.url, NAME, self._stream, self._consumer, tally):
            with tally.window:
                await tally.done.wait()
                await self._until_settled()
        return tally.sample(0)
