"""Time to read and to requeue RabbitMQ's dead letters, beside a loop on pika. It needs the peers' environment:

    python -m tests.services.rabbit run -- .cache/sides/bin/python -m benchmarks.rabbit_dead_letters {url} [BYTES..]

Each side connects, and a read ends when all letters are back in their queue. pika returns them with one nack, which
loses their order on a quorum queue. It requeues in transactions of 100. "page" reads as the dashboard does.
"""

import asyncio
import secrets
import statistics
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import closing
from itertools import batched, islice

import pika
from pika.adapters.blocking_connection import BlockingChannel

from streamfw.broker import DeadLetters, Subscription
from streamfw.contracts.administration import Administration
from streamfw.message import ERROR, ERROR_TYPE, ORIGIN, ORIGIN_ATTEMPT, ORIGIN_GROUP
from streamfw.observe.messages import read_dead_letters
from streamfw_rabbit import RabbitBroker

LETTERS = 5000
MAX_BYTES = 100_000_000  # of all bodies; large letters are fewer
ROUNDS = 3
GROUP = "shop"


class Letters:
    """A queue of dead letters, and the queue of their group. `kind` is "own" for the queue that streamfw declares, or
    the type of a queue that another client has declared."""

    def __init__(self, url: str, kind: str, size: int) -> None:
        self._url = url
        self._kind = kind
        self._size = size
        self._name = f"orders-{secrets.token_hex(4)}"
        self._queue = f"{self._name}.{GROUP}"
        self._dead = f"{self._name}.dead"
        self.count = min(LETTERS, MAX_BYTES // size)
        self._channel = self._connect().channel()

    def _connect(self) -> pika.BlockingConnection:
        parameters = pika.URLParameters(self._url)
        parameters.heartbeat = 0  # a blocking connection sends none while the other side runs
        return pika.BlockingConnection(parameters)

    async def declare(self) -> None:
        dead_letter = self._dead if self._kind == "own" else None
        async with RabbitBroker(self._url).connect() as connection:
            await connection.create_group(Subscription(self._name, GROUP, dead_letter=dead_letter), ())
        if self._kind != "own":
            self._channel.queue_declare(self._dead, durable=True, arguments={"x-queue-type": self._kind})
        self._channel.tx_select()

    def fill(self) -> None:
        """Empty both queues, and store new letters."""
        self._channel.queue_purge(self._queue)
        self._channel.queue_purge(self._dead)
        headers = {ERROR: "no stock", ERROR_TYPE: "KeyError", ORIGIN: self._name, ORIGIN_GROUP: GROUP}
        headers[ORIGIN_ATTEMPT] = "3"
        for number in range(self.count):
            properties = pika.BasicProperties(message_id=str(number), delivery_mode=2, headers=headers)
            self._channel.basic_publish("", self._dead, bytes(self._size), properties)
        self._channel.tx_commit()
        self._wait_for_all(self._channel, self._dead)

    def delete(self) -> None:
        self._channel.queue_delete(self._queue)
        self._channel.queue_delete(self._dead)
        self._channel.connection.close()

    def _wait_for_all(self, channel: BlockingChannel, queue: str) -> None:
        while channel.queue_declare(queue, passive=True).method.message_count != self.count:
            time.sleep(0.005)

    async def _with_streamfw[T](self, action: Callable[[DeadLetters], Awaitable[T]]) -> T:
        async with RabbitBroker(self._url).connect() as connection:
            return await action(await Administration.of(connection).dead_letters(self._dead))

    async def read(self) -> None:
        assert len(await self._with_streamfw(lambda letters: letters.list(self.count))) == self.count

    async def page(self) -> None:
        await self._with_streamfw(lambda letters: read_dead_letters(letters, lambda _: False, first_limit=10))

    async def requeue(self) -> None:
        assert await self._with_streamfw(lambda letters: letters.requeue()) == self.count

    async def read_with_pika(self) -> None:
        with closing(self._connect()) as connection:
            channel = connection.channel()
            channel.basic_qos(prefetch_count=self.count)
            deliveries = list(islice(channel.consume(self._dead), self.count))
            channel.cancel()
            channel.basic_nack(deliveries[-1][0].delivery_tag, multiple=True)
            self._wait_for_all(channel, self._dead)

    async def requeue_with_pika(self) -> None:
        with closing(self._connect()) as connection:
            channel = connection.channel()
            channel.basic_qos(prefetch_count=500)
            channel.tx_select()
            for batch in batched(islice(channel.consume(self._dead), self.count), 100, strict=False):
                for _, properties, body in batch:
                    channel.basic_publish("", self._queue, body, properties, mandatory=True)
                channel.basic_ack(batch[-1][0].delivery_tag, multiple=True)
                channel.tx_commit()


async def compare(url: str, kind: str, size: int) -> str:
    """Return a line with the median seconds of each action. The actions take turns."""
    letters = Letters(url, kind, size)
    actions = (letters.read, letters.read_with_pika, letters.requeue, letters.requeue_with_pika, letters.page)
    seconds: list[list[float]] = [[] for _ in actions]
    await letters.declare()
    try:
        for _ in range(ROUNDS):
            for action, readings in zip(actions, seconds, strict=True):
                letters.fill()
                began = time.perf_counter()
                await action()
                readings.append(time.perf_counter() - began)
    finally:
        letters.delete()
    read, pika_read, requeue, pika_requeue, page = map(statistics.median, seconds)
    return (
        f"{kind} queue, {letters.count} x {size} bytes: "
        f"read {read:.2f} s, pika {pika_read:.2f} s, ratio {read / pika_read:.1f}; "
        f"requeue {requeue:.2f} s, pika {pika_requeue:.2f} s, ratio {requeue / pika_requeue:.1f}; page {page:.2f} s"
    )


def main(url: str, *sizes: str) -> None:
    """Print a line for each size of a body and each kind of queue."""
    for size in sizes or ("300", "100000"):
        for kind in ("own", "classic", "quorum"):
            print(asyncio.run(compare(url, kind, int(size))), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
