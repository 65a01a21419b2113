"""The jobs of the Kafka scenario. `bootstrap` is the address of the server, and `pid` its process."""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any

from benchmarks.common.apps import Gate, all_settled
from benchmarks.common.jobs import fresh
from benchmarks.common.orders import PUBLISHERS, body, noop, spread
from benchmarks.common.topic import (
    NAME,
    OUT,
    all_buffered,
    committed,
    consumer,
    ends,
    key,
    producer,
    read_by_hand,
    waiting,
)
from benchmarks.harness import Sample, Window
from benchmarks.peers import with_faststream
from streamfw import App, subscriber
from streamfw_kafka.broker import KafkaBroker
from streamfw_kafka.consume.source import KafkaSource
from tests.helpers import pumps_of

# -- reading


@asynccontextmanager
async def new_group(bootstrap: str, count: int) -> AsyncIterator[tuple[str, int]]:
    """Yield a group, and how many records wait for it. Raises `AssertionError` if any is left uncommitted."""
    group = f"bench-{time.time_ns():x}"
    yield group, await waiting(bootstrap, group, count)
    if left := sum((await ends(bootstrap, NAME)).values()) - await committed(bootstrap, group):
        raise AssertionError(f"{left} records are not committed")


async def by_hand(bootstrap: str, pid: int, count: int) -> Sample:
    async with new_group(bootstrap, count) as (group, count), consumer(bootstrap, group) as reading:
        await all_buffered(reading)
        with Window(pid) as window:
            await read_by_hand(reading, count, noop)
    return window.sample(count)


async def app(bootstrap: str, pid: int, count: int, handler: Any = noop, **options: Any) -> Sample:
    async with new_group(bootstrap, count) as (group, count):
        made = App(
            subscriber(NAME, group=group, **options)(fresh(handler)),
            name="default",
            broker=KafkaBroker(f"kafka://{bootstrap}"),
        )
        async with made.running():
            (pump,) = pumps_of(made)
            source = pump.source
            assert isinstance(source, KafkaSource)
            gate = Gate(source)
            await all_buffered(source.membership.consumer)
            with Window(pid) as window:
                gate.open()
                await all_settled(made, count)
                await source.flush(asyncio.get_running_loop().time() + 10)
            if pump.counters.acked != count:
                raise AssertionError(f"{pump.counters.acked} of {count} were acknowledged by their handlers")
    return window.sample(count)


async def peer(bootstrap: str, pid: int, count: int, batch: bool = False) -> Sample:
    async with new_group(bootstrap, count) as (group, count):
        return await with_faststream.read_kafka(bootstrap, group, Window(pid), count, batch)


# -- publishing: by a number of tasks, each of which waits for each of its records

Share = Sequence[tuple[bytes, str]]
Publish = Callable[[Share], Awaitable[None]]


async def publishing(
    bootstrap: str, pid: int, count: int, sender: Callable[[str], AbstractAsyncContextManager[Publish]]
) -> Sample:
    bodies = [(body(number), key(number).decode()) for number in range(count)]
    async with sender(bootstrap) as publish:
        await spread(publish, bodies[:PUBLISHERS])
        before = sum((await ends(bootstrap, OUT)).values())
        with Window(pid) as window:
            await spread(publish, bodies)
    await all_there(bootstrap, before + count)
    return window.sample(count)


@asynccontextmanager
async def library_sends(bootstrap: str) -> AsyncIterator[Publish]:
    async def publish(mine: Share) -> None:
        for value, of in mine:
            await producing.send_and_wait(OUT, value, key=of.encode())

    async with producer(bootstrap) as producing:
        yield publish


@asynccontextmanager
async def app_sends(bootstrap: str) -> AsyncIterator[Publish]:
    async def publish(mine: Share) -> None:
        for value, of in mine:
            await made.publish(OUT, value, key=of)

    async with App(broker=KafkaBroker(f"kafka://{bootstrap}")).running() as made:
        yield publish


async def all_there(bootstrap: str, count: int) -> None:
    """Raises `AssertionError` where the topic has another length."""
    if (found := sum((await ends(bootstrap, OUT)).values())) != count:
        raise AssertionError(f"{found} records are there, of {count}")
