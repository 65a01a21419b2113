"""The jobs of the RabbitMQ scenario. `pid` is the process of the server.

Whoever reads begins its window with the first consumer, just before it asks for one: the first messages come with the
answer. It ends when the server has every acknowledgement.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from functools import partial
from typing import Any, TypeAlias

import aiormq
import msgspec
from pamqp import commands

from benchmarks.common.apps import all_settled
from benchmarks.common.jobs import fresh
from benchmarks.common.orders import PUBLISHERS, Order, body, noop, spread
from benchmarks.common.rabbit_queue import (
    NAME,
    NOTE,
    OUT,
    PREFETCH,
    Node,
    acknowledged,
    at_rest,
    channel,
    emptied,
    fill,
    source,
)
from benchmarks.common.source_loop import SOURCE, drain_source, open_source
from benchmarks.harness import Sample, Window
from benchmarks.peers import with_faststream
from streamfw import App, subscriber
from streamfw.broker import Subscription
from streamfw.message import new_message_id
from streamfw_rabbit import RabbitBroker
from tests.helpers import pumps_of

__all__ = ["GROUP", "READERS", "SENDERS", "publishing", "reading"]

GROUP = 100  # messages that one acknowledgement by hand is for

decode = msgspec.json.Decoder(Order).decode


# -- reading

Reader: TypeAlias = Callable[[Node, int], AbstractAsyncContextManager[None]]
"""Entered until so many messages are handled, and their acknowledgements written; left afterwards."""


async def reading(node: Node, pid: int, reader: Reader, count: int) -> Sample:
    await fill(node, count)
    await at_rest(pid)
    with _begun_by_consuming(Window(pid)) as window:
        async with reader(node, count):
            await acknowledged(node)
            window.__exit__()
    return window.sample(count)


@contextmanager
def _begun_by_consuming(window: Window) -> Iterator[Window]:
    """Everybody here consumes by this method of the library."""
    consume = aiormq.Channel.basic_consume

    async def begin(self: aiormq.Channel, *arguments: Any, **options: Any) -> Any:
        aiormq.Channel.basic_consume = consume  # type: ignore[method-assign]
        window.__enter__()
        return await consume(self, *arguments, **options)

    aiormq.Channel.basic_consume = begin  # type: ignore[method-assign]
    try:
        yield window
    finally:
        aiormq.Channel.basic_consume = consume  # type: ignore[method-assign]


@asynccontextmanager
async def library(node: Node, count: int, group: int = 1) -> AsyncIterator[None]:
    """aiormq, with an acknowledgement for every `group` messages."""
    finished = asyncio.Event()
    done = 0

    async def handle(message: aiormq.abc.DeliveredMessage) -> None:
        nonlocal done
        await noop(decode(message.body))
        done += 1
        if done % group == 0 or done == count:
            tag = message.delivery_tag
            assert tag is not None
            await opened.basic_ack(tag, multiple=group > 1, wait=group == 1)
        if done == count:
            finished.set()

    async with channel(node) as opened:
        await opened.basic_qos(prefetch_count=PREFETCH)
        await opened.basic_consume(NAME, handle)
        await finished.wait()
        yield


@asynccontextmanager
async def source_alone(node: Node, count: int) -> AsyncIterator[None]:
    async def handle(bodies: list[bytes]) -> None:
        for one in bodies:
            await noop(decode(one))

    subscription = Subscription(NAME, source=source(), dead_letter=f"{NAME}.dead")
    async with open_source(RabbitBroker(node.url), subscription) as opened:
        await drain_source(opened, count, handle, flush=False)  # a flush waits for a fixed time; `reading` asks
        yield


@asynccontextmanager
async def app(node: Node, count: int) -> AsyncIterator[None]:
    made = App(
        subscriber(source())(fresh(noop)),
        name="default",
        brokers={"default": RabbitBroker(node.url)},
    )
    async with made.running():
        await all_settled(made, count)
        yield
        (pump,) = pumps_of(made)
        if pump.counters.acked != count:
            raise AssertionError(f"{pump.counters.acked} of {count} were acknowledged by their handlers")


# -- publishing: by a number of tasks, each of which waits for its confirm; all is persistent and mandatory

Share: TypeAlias = Sequence[bytes]
Sender: TypeAlias = Callable[[Node], AbstractAsyncContextManager[Callable[[Share], Awaitable[None]]]]
"""What publishes a share of the bodies, one after another, while it is entered."""


async def publishing(node: Node, pid: int, sender: Sender, count: int) -> Sample:
    bodies = [body(number, NOTE) for number in range(count)]
    await emptied(node, OUT)
    await at_rest(pid)
    async with sender(node) as publish:
        await spread(publish, bodies[:PUBLISHERS])
        with Window(pid) as window:
            await spread(publish, bodies)
    if (found := await emptied(node, OUT)) != count + PUBLISHERS:
        raise AssertionError(f"{found} messages are there, of {count + PUBLISHERS}")
    return window.sample(count)


@asynccontextmanager
async def library_sends(node: Node) -> AsyncIterator[Callable[[Share], Awaitable[None]]]:
    async with channel(node, confirms=True) as opened:

        async def publish(mine: Share) -> None:
            for one in mine:
                properties = commands.Basic.Properties(delivery_mode=2, message_id=new_message_id())
                await opened.basic_publish(one, routing_key=OUT, properties=properties, mandatory=True)

        yield publish


@asynccontextmanager
async def app_sends(node: Node) -> AsyncIterator[Callable[[Share], Awaitable[None]]]:
    async with App(brokers={"default": RabbitBroker(node.url)}).running() as made:

        async def publish(mine: Share) -> None:
            for one in mine:
                await made.publish(OUT, one)

        yield publish


READERS: dict[str, Reader] = {
    "by hand": partial(library, group=GROUP),
    SOURCE: source_alone,
    "streamfw": app,
    "FastStream": with_faststream.read_rabbit,
}
SENDERS: dict[str, Sender] = {
    "by hand": library_sends,
    "streamfw": app_sends,
    "FastStream": with_faststream.rabbit_sends,
}
