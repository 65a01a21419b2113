"""The SQS server beside ElasticMQ."""

import asyncio
import secrets
import socket
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.common import queue
from benchmarks.harness import Case, Headline, Sample, Scenario, Window
from benchmarks.harness.loops import blocking
from benchmarks.harness.proc import tree_cpu
from benchmarks.peers.debezium.connect import running
from benchmarks.scenarios.sqs.client import connected
from tests.features.sqs.kit import Server
from tests.features.sqs.sdks import class_path
from tests.helpers import eventually_blocking

__all__ = ["scenario"]

CONNECTIONS, MESSAGES, WARM, BODY = 32, 25_000, 250_000, "x" * 200
QUICK = 500
PEER = "ElasticMQ, in memory"
HEADLINES = [Headline("SQS API: send, receive, delete", "streamfw", peer=PEER)]


def scenario(loop: str) -> Scenario:
    """The scenario, with its client on one loop."""
    facts = {"ElasticMQ": "1.7.1"}

    def case(name: str, port: int, pids: Sequence[int]) -> Case:
        job, cold = blocking(partial(cycles, port, pids), loop), name == PEER

        def warmed(count: int) -> Sample:
            nonlocal cold
            if cold and count > QUICK:
                job(WARM)
                cold = False
            return job(count)

        return Case(name=name, count=MESSAGES, quick=QUICK, run=warmed)

    @contextmanager
    def cases() -> Iterator[Sequence[Case]]:
        with (
            TemporaryDirectory() as directory,
            queue.server() as postgres,
            Server(Path(directory), "--broker", postgres.facts.dsn) as server,
            _elasticmq(Path(directory)) as theirs,
        ):
            facts.update(asyncio.run(queue.settings_of(postgres.facts.dsn)))
            ours = int(server.url.rpartition(":")[2]), [server.process.pid, postgres.server.pid() or 0]
            yield [case("streamfw", *ours), case(PEER, *theirs)]

    about = (
        f"{CONNECTIONS} connections send, receive and delete batches of ten messages. streamfw checks the signatures, "
        f"and commits each step to Postgres. ElasticMQ first warms up with {WARM:,} messages."
    )
    return Scenario(name="sqs", title="The SQS API", about=about, cases=cases, minutes=1.2, facts=facts)


@contextmanager
def _elasticmq(directory: Path) -> Iterator[tuple[int, list[int]]]:
    jars, log = class_path(Path(__file__).parents[2] / "peers" / "elasticmq" / "pom.xml"), directory / "elasticmq.log"
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    options = [
        "-Drest-sqs.bind-hostname=127.0.0.1",
        f"-Drest-sqs.bind-port={port}",
        "-Dnode-address.host=127.0.0.1",
        f"-Dnode-address.port={port}",
    ]
    with running(["java", *options, "-cp", jars, "org.elasticmq.server.Main"], log) as pid:
        eventually_blocking(lambda: "started in" in log.read_text(), message="the start of ElasticMQ")
        yield port, [pid]


async def cycles(port: int, pids: Sequence[int], count: int) -> Sample:
    """Pass messages through a new queue, and check that each arrives once."""
    count -= count % 10
    batches = iter(range(count // 10))
    entries = [{"Id": str(n), "MessageBody": BODY} for n in range(10)]
    seen: list[str] = []

    async def work() -> None:
        async with connected(port) as client:
            for _ in batches:
                left = 10
                await client.call("SendMessageBatch", QueueUrl=url, Entries=entries)
                while left:
                    got = await client.call(
                        "ReceiveMessage", QueueUrl=url, MaxNumberOfMessages=left, WaitTimeSeconds=20
                    )
                    handles = [
                        {"Id": str(n), "ReceiptHandle": one.receipt_handle} for n, one in enumerate(got.messages)
                    ]
                    await client.call("DeleteMessageBatch", QueueUrl=url, Entries=handles)
                    seen.extend([one.message_id for one in got.messages])
                    left -= len(handles)

    async with connected(port) as admin:
        url = (await admin.call("CreateQueue", QueueName=secrets.token_hex(4))).queue_url
    before = sum(map(tree_cpu, pids))
    with Window() as window:
        await asyncio.gather(*[work() for _ in range(CONNECTIONS)])
    sample = window.sample(count)
    sample.server = sum(map(tree_cpu, pids)) - before
    assert len(seen) == len(set(seen)) == count
    return sample
