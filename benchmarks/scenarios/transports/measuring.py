"""Measures one transport.

`Sample.client` is the CPU of all its participants, and `Sample.extra` has the share of each. Left out are the senders
and the counting service, which do the same work for every transport, and Java's compilers, which come to rest.
"""

import asyncio
import os
import statistics
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial

import msgspec
import psutil
from aiokafka import AIOKafkaConsumer, TopicPartition

from benchmarks.harness import Sample, tree_cpu
from benchmarks.harness.loops import run
from benchmarks.harness.proc import compilers_cpu
from tests.helpers import eventually, worked_off

from . import roles
from .children import PATIENCE, started
from .grid import CONTROL, RATE, Transport, check_ids
from .senders import NOTE, Senders
from .servers import Servers
from .stage import Stage, staged

BACKLOG = 100  # messages on their way during the warm-up
HEAT = 2.5  # windows of full speed for a Java program that has had no traffic yet
BUSY = 0.85  # of all cores. Beyond that, messages queue up, and look cheaper than they are.
ROWS = 1000  # of a transaction in bulk
_BULK = "insert into orders select g, 'customer-' || g, $3 from generate_series($1::bigint, $1 + $2 - 1) g"


class Saturated(Exception):
    """The machine cannot carry the rate."""


def measure(servers: Servers, transport: Transport, loop: str, count: int) -> Sample:
    """Send `count` messages at the fixed rate. Raises `WrongIds` and `Saturated`."""
    with staged(servers, transport, loop) as stage:
        return run(_through_receivers(stage, count), loop)


def measure_bulk(servers: Servers, transport: Transport, loop: str, milliseconds: int) -> Sample:
    """Let a relay forward large transactions to Kafka for some time."""
    with staged(servers, transport, loop) as stage:
        return run(_in_bulk(stage, milliseconds / 1000), loop)


async def _through_receivers(stage: Stage, count: int) -> Sample:
    plan, transport, senders, seconds = stage.plan, stage.plan.transport, Senders(), count / RATE
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        await enter(stage.open())
        (service,) = await enter(started(stage.loop, roles.service))
        url = await service.ask("url")
        receivers = await enter(started(stage.loop, *[partial(roles.receiver, plan, url)] * transport.processes))
        stage.pids["receivers"], endpoint = [one.pid for one in receivers], receivers[0]
        await enter(stage.relay())
        if transport.source != "memory":
            (endpoint,) = await enter(started(stage.loop, partial(roles.endpoint, plan)))
            stage.pids["endpoint"] = [endpoint.pid]
        await stage.ready(receivers)
        await enter(senders.running(await endpoint.ask("url")))
        worked = partial(service.ask, "count")

        async def left() -> int:
            return len(senders.due) - int(await worked())

        async def verified() -> list[tuple[int, float]]:
            calls: list[tuple[int, float]] = await service.ask("calls")
            processed = [number for one in receivers for number in await one.ask("processed")]
            check_ids(range(len(senders.due)), processed=processed, worked=[number for number, _ in calls])
            return calls

        async def through(sending: Awaitable[None]) -> None:
            await sending
            try:
                await worked_off(left, patience=30)
            except AssertionError:
                await verified()  # names the missing ids
                raise
            await stage.settled(receivers, len(senders.due))

        await through(senders.at_full_speed(seconds * (HEAT if _is_cold(stage) else 0.1), BACKLOG, worked))
        await through(senders.at_rate(count // 8))  # what adapts to the load has come down again
        first, close = len(senders.due), _open_window(stage)
        await through(senders.at_rate(count))
        sample = close(count)
        waits = [1000 * (at - senders.due[number]) for number, at in await verified() if number >= first]
        marks = await stage.sql.fetchval("select count(*) from streamfw.inbox")
        if marks != (0 if transport.alone else len(senders.due)):
            raise AssertionError(f"the inbox has {marks} marks for {len(senders.due)} messages")
        busy = (sample.client + 2 * senders.cpu) / sample.wall / (os.cpu_count() or 1)  # senders and service
        if busy > BUSY and seconds >= 1:  # a quick run has only cold programs
            raise Saturated(f"{RATE} messages per second kept the cores {busy:.0%} busy: lower RATE")
        cuts = statistics.quantiles(waits, n=100, method="inclusive")
        sample.extra |= {"median ms": cuts[49], "p99 ms": cuts[98], CONTROL: senders.cpu / count * 1e6}
        return sample


class _Key(msgspec.Struct):
    id: int


async def _in_bulk(stage: Stage, seconds: float) -> Sample:
    sent, partition = 0, TopicPartition(stage.plan.name, 0)
    consumer = AIOKafkaConsumer(bootstrap_servers=stage.servers.kafka.facts.bootstrap, auto_offset_reset="earliest")

    async def behind() -> int:
        return sent - int((await consumer.end_offsets([partition]))[partition])

    async def has_room() -> bool:
        return await behind() < 20 * ROWS

    async def caught_up() -> bool:
        return await behind() <= 0

    async def through(duration: float) -> None:
        nonlocal sent
        end = time.monotonic() + duration
        while time.monotonic() < end:
            await eventually(has_room, PATIENCE)
            await stage.sql.execute(_BULK, sent, ROWS, NOTE)
            sent += ROWS
        await eventually(caught_up, PATIENCE)

    async with stage.open(), stage.relay(as_debezium=True), consumer:
        consumer.assign([partition])
        consumer.pause(partition)
        await through(seconds * (2 * HEAT if _is_cold(stage) else 0.3))
        first, close = sent, _open_window(stage)
        await through(seconds)
        sample = close(sent - first)
        megabytes = psutil.Process(stage.pids["relay"][0]).memory_info().rss / 1e6
        sample.extra = {"relay's CPU µs": sample.extra["relay us"], "relay's MB": megabytes}
        consumer.resume(partition)
        total, keys, decode = sent - await behind(), list[int](), msgspec.json.Decoder(_Key).decode
        async with asyncio.timeout(PATIENCE):
            while len(keys) < total:
                keys += [decode(one.key).id for one in (await consumer.getmany(timeout_ms=1000)).get(partition, [])]
        check_ids(range(sent), forwarded=keys)
        return sample


def _is_cold(stage: Stage) -> bool:
    """Say whether the transport has a Java program that has had no traffic yet. From now on it counts as warm."""
    transport = stage.plan.transport
    programs = {"Kafka"} if transport.source == "kafka" else set()
    programs |= {transport.name} if transport.relay == "debezium" else set()
    cold = not programs <= stage.servers.warm
    stage.servers.warm |= programs
    return cold


def _open_window(stage: Stage) -> Callable[[int], Sample]:
    """Start to measure. Return the function that ends it, and takes the number of messages."""

    def cpu() -> dict[str, float]:
        return {who: sum(map(tree_cpu, some)) for who, some in stage.pids.items()}

    def compiling() -> dict[tuple[str, str], float]:
        java = [(who, pid) for who in ("relay", "broker") for pid in stage.pids.get(who, ())]
        return {(who, thread): seconds for who, pid in java for thread, seconds in compilers_cpu(pid).items()}

    before, compiled, began = cpu(), compiling(), time.monotonic()

    def close(count: int) -> Sample:
        wall, compilers = time.monotonic() - began, compiling()
        spent = {who: seconds - before[who] for who, seconds in cpu().items()}
        for (who, thread), seconds in compilers.items():
            spent[who] -= seconds - compiled.get((who, thread), 0.0)
        extra = {f"{who} us": seconds / count * 1e6 for who, seconds in spent.items()}
        return Sample(count, wall, sum(spent.values()), extra=extra)

    return close
