"""Counted, not timed: what the code of the framework does for one message, on the memory broker, for a record of Kafka
that is at hand, and on RabbitMQ with a server that answers from memory.

Every count is a slope: the difference between a run of 2,000 messages and one of 1,000, a message. So neither the start
nor the end of an app is in it. The pump's clock stands still, for it decides by time when to let the loop turn: the
same code gives the same count on every machine, and a test compares it with `baseline.json`.
"""

import asyncio
import gc
import itertools
import selectors
import sys
import time
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any, Final
from unittest.mock import patch

import msgspec

from benchmarks.common.apps import all_settled
from benchmarks.common.jobs import BODY, Order, around, four, fresh, lifespan, noop
from benchmarks.common.orders import spread
from benchmarks.common.prepared_rabbit import PreparedRabbit
from benchmarks.common.prepared_topic import PreparedConsumer, prepared
from benchmarks.harness.stats import median
from streamfw import App, Batch, subscriber
from streamfw.memory.broker import MemoryBroker
from streamfw.message import Headers, Outgoing, _id_suffixes, new_message_id
from streamfw_rabbit import RabbitQueue
from streamfw_rabbit.publish import confirm_channel

__all__ = [
    "BASELINE",
    "HIGH",
    "JOBS",
    "LOW",
    "Baseline",
    "Calls",
    "Job",
    "block_slope",
    "count_calls",
    "fill",
    "load_baseline",
    "requests_to_read",
    "run_timeless",
    "stop_the_clock",
    "store_baseline",
]

LOW, HIGH = 1000, 2000
BASELINE: Final = Path(__file__).with_name("baseline.json")
Job = Callable[
    [int, AbstractContextManager[object]], Coroutine[Any, Any, object]
]  # enters the context for what is counted


class Calls(msgspec.Struct, frozen=True):
    """Calls a message: of Python functions, and of functions written in C."""

    python: float
    c: float


Baseline = dict[str, dict[str, Calls]]  # Python's version, then the job


def count_calls(job: Job) -> Calls:
    """What `job` calls for one message more."""
    _counted(job, 10)  # what is done once in a process is done
    low, high = _counted(job, LOW), _counted(job, HIGH)
    return Calls(*(round((more - less) / (HIGH - LOW), 3) for less, more in zip(low, high, strict=True)))


class _IdleSelector(selectors.SelectSelector):
    idle = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        ready = super().select(timeout)
        if timeout and not ready:
            self.idle += timeout + 1e-6
        return ready


class _TimelessLoop(asyncio.SelectorEventLoop):
    """Its time passes only while it is idle. Otherwise a slower machine would count more periodic timers."""

    def __init__(self) -> None:
        self._began, self._waiting = time.monotonic(), _IdleSelector()
        super().__init__(self._waiting)

    def time(self) -> float:
        return self._began + self._waiting.idle


def _counted(job: Job, count: int) -> tuple[int, int]:
    python = c = 0

    def count_one(frame: FrameType, event: str, argument: object) -> None:
        nonlocal python, c
        if event == "call":
            python += frame.f_code is not _IdleSelector.select.__code__  # a part of the measurement
        elif event == "c_call":
            c += 1

    @contextmanager
    def profiled() -> Iterator[None]:
        gc.collect()
        gc.disable()  # what is collected, and so called back, depends on what ran before
        sys.setprofile(count_one)
        try:
            yield
        finally:
            sys.setprofile(None)
            gc.enable()

    run_timeless(job, count, profiled())
    return python, c


def run_timeless(job: Job, count: int, counted: AbstractContextManager[object]) -> None:
    """Run a job on an event loop whose timers do not depend on the machine's speed."""
    with asyncio.Runner(loop_factory=_TimelessLoop) as runner:
        runner.run(job(count, counted))


async def _consume(
    count: int, counted: AbstractContextManager[object], handler: Any, middleware: int = 0, **options: Any
) -> None:
    broker = MemoryBroker()
    async with broker.connect():
        await fill(broker, count)
        app = App(
            subscriber("orders", prefetch=100, **options)(fresh(handler)),
            name="default",
            brokers={"default": broker},
            lifespan=lifespan,
            middleware=[around] * middleware,
        )
        stop_the_clock(app)
        with counted:
            async with app.running():
                await all_settled(app, count)


async def fill(broker: MemoryBroker, count: int) -> None:
    """Publish `count` messages at once."""
    async with broker.connect() as connection:
        await connection.publish([_message(number) for number in range(count)])


def _message(number: int) -> Outgoing:
    return Outgoing(
        name="orders",
        body=BODY,
        message_id=new_message_id(0),
        key=f"key-{number % 1000}",
        headers=Headers.of((("tenant", b"acme"),)),
    )


def stop_the_clock(app: App) -> None:
    """Let no pump of an app decide anything by time."""
    for one in app.build().subscribers:
        made = one.make_plan

        def make_plan(source: Any, made: Any = made) -> Any:
            plan = made(source)
            plan.clock = itertools.repeat(0.0).__next__
            return plan

        one.make_plan = make_plan


async def noop_batch(orders: list[Order]) -> None: ...


async def _read(
    count: int, counted: AbstractContextManager[object], handler: Any = noop, **options: Any
) -> PreparedConsumer:
    broker = prepared("orders", count, BODY)
    app = App(subscriber("orders", **options)(fresh(handler)), name="default", brokers={"default": broker})
    stop_the_clock(app)
    with counted:
        async with app.running():
            await all_settled(app, count)
    return broker.consumer


def requests_to_read(count: int, **options: Any) -> tuple[int, int]:
    """How often an app calls ``getmany``, and how often it commits, for `count` records."""
    consumer = asyncio.run(_read(count, nullcontext(), **options))
    return consumer.calls, consumer.commits


async def _publish(count: int, counted: AbstractContextManager[object]) -> None:
    _id_suffixes.clear()  # message ids are drawn for 256 at once
    async with App(brokers={"default": MemoryBroker()}).running() as app:
        with counted:
            for _ in itertools.repeat(None, count):
                await app.publish("orders", BODY)


async def _rabbit(count: int, counted: AbstractContextManager[object], handler: Any = noop, **options: Any) -> None:
    app = App(
        subscriber(RabbitQueue("orders", prefetch=1000), **options)(fresh(handler)),
        name="default",
        brokers={"default": PreparedRabbit(count, BODY)},
    )
    stop_the_clock(app)
    with counted:
        async with app.running():
            await all_settled(app, count)


async def _publish_to_rabbit(count: int, counted: AbstractContextManager[object]) -> None:
    async def publish(bodies: Sequence[bytes]) -> None:
        for body in bodies:
            await app.publish("orders", body)

    _id_suffixes.clear()
    async with App(brokers={"default": PreparedRabbit(0, b"")}).running() as app:
        # What looks for late answers four times a second would fall into some runs, and into others not.
        with patch.object(confirm_channel, "_EXPIRY_CHECK_SECONDS", 60.0), counted:
            await spread(publish, [BODY] * count)


JOBS: dict[str, Job] = {
    "consume, workers=1": partial(_consume, handler=noop, workers=1),
    "consume, workers=8": partial(_consume, handler=noop, workers=8),
    "consume, keyed lanes, workers=8": partial(_consume, handler=noop, workers=8, ordered_by="key"),
    "consume, one middleware": partial(_consume, handler=noop, middleware=1, workers=1),
    "consume, everything": partial(_consume, handler=four, middleware=1, workers=8, ordered_by="key", timeout=30.0),
    "publish": _publish,
    "Kafka, workers=1": partial(_read, workers=1),
    "Kafka, workers=8": partial(_read, workers=8),
    "Kafka, keyed lanes, workers=8": partial(_read, workers=8, ordered_by="key"),
    "Kafka, batches of 100": partial(_read, handler=noop_batch, batch=Batch(100)),
    "RabbitMQ, workers=1": partial(_rabbit, workers=1),
    "RabbitMQ, workers=8": partial(_rabbit, workers=8),
    "RabbitMQ, batches of 100": partial(_rabbit, handler=noop_batch, batch=Batch(100)),
    "RabbitMQ, publishes by 100 tasks": _publish_to_rabbit,
}


def block_slope(waves: int = 40, size: int = 500) -> float:
    """Blocks of memory that stay behind a message that was published and handled.

    The median after the last quarter of the waves less that after the second, a message. Fetches are of one size and
    the clock stands still, so that as many messages are always still referred to when all is done: the last group's.
    """

    async def run() -> list[int]:
        broker, blocks = MemoryBroker(), []
        app = App(
            subscriber("orders", workers=8, ordered_by="key", prefetch=100)(fresh(four)),
            name="default",
            brokers={"default": broker},
            lifespan=lifespan,
            middleware=[around],
        )
        stop_the_clock(app)
        async with app.running():
            connection = app.connection()
            for _ in range(waves):
                settled = asyncio.ensure_future(all_settled(app, size))
                await asyncio.sleep(0)
                await connection.publish([_message(number) for number in range(size)])
                await settled
                await asyncio.sleep(0)  # the last group's list is let go
                gc.collect()
                blocks.append(sys.getallocatedblocks())
        return blocks

    blocks = asyncio.run(run())
    quarter = waves // 4
    return (median(blocks[-quarter:]) - median(blocks[quarter : 2 * quarter])) / (2 * quarter * size)


def load_baseline() -> Baseline:
    """The stored counts."""
    return msgspec.json.decode(BASELINE.read_bytes(), type=Baseline) if BASELINE.exists() else {}


def store_baseline(counts: dict[str, Calls]) -> None:
    """Let the counts of this Python be these."""
    baseline = load_baseline() | {_minor(): counts}
    BASELINE.write_bytes(msgspec.json.format(msgspec.json.encode(dict(sorted(baseline.items()))), indent=2) + b"\n")


def _minor() -> str:
    return f"{sys.version_info.major}.{sys.version_info.minor}"


def stored() -> dict[str, Calls]:
    """The stored counts of this Python. Raises `LookupError` with what to do when there are none."""
    counts = load_baseline().get(_minor())
    if counts is None:
        raise LookupError(f"no counts are stored for Python {_minor()}: run `python -m benchmarks --baseline`")
    return counts
