"""An order holds when the server's timeout passes, a connection is lost, or another process continues."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from typing import Any, Literal

import pytest

from streamfw import App, Backoff, Batch, Retry, subscriber
from streamfw.errors import BrokerUnavailable
from streamfw_rabbit import MemoryOffsets, RabbitBroker, RabbitQueue, Stream
from streamfw_rabbit.consume.consumer import Consumer, try_on_own_connection
from streamfw_rabbit.consume.queue_setup import QueueSetup
from streamfw_rabbit.errors import AccessRefused, ChannelGone, CloseReason
from tests.brokers.rabbit.rabbit_broker_kit import connected, member, new_name, outgoing, raw, send, version_of
from tests.helpers import PATIENCE, eventually, pumps_of
from tests.services.proxy import Proxy
from tests.services.rabbit import OwnRabbit, Rabbit

Kind = Literal["quorum", "classic"]
Handle = Callable[[list[int]], Awaitable[None]]
FORMS = pytest.mark.parametrize(
    ("kind", "batch"),
    [
        ("quorum", False),
        pytest.param("quorum", True, marks=pytest.mark.repetition),
        pytest.param("classic", False, marks=pytest.mark.repetition),
        pytest.param("classic", True, marks=pytest.mark.repetition),
    ],
)
TIMEOUT = 1.0
STEP = TIMEOUT / 10


def app_of(queue: RabbitQueue, handle: Handle, broker: RabbitBroker, batch: bool = False, **options: Any) -> App:
    async def one(number: int) -> None:
        await handle([number])

    async def many(numbers: list[int]) -> None:
        await handle(numbers)

    declared = subscriber(queue, ordered_by="key", workers=4, batch=Batch(5, wait=0) if batch else None, **options)
    return App(declared(many if batch else one), brokers={"default": broker})


def shorten_the_timeout(server: Rabbit) -> None:
    """The server checks it only in `outlast_the_timeout`, so a pause of this process ends no channel."""
    server.evaluate(
        "application:set_env(rabbit, channel_tick_interval, 3600000),"
        f"application:set_env(rabbit, consumer_timeout, {TIMEOUT * 1000:.0f})"
    )


async def outlast_the_timeout(server: Rabbit) -> None:
    """Let the timeout pass, and the server check it. A pause of the process delays these steps like our own timers."""
    for _ in range(11):
        await asyncio.sleep(STEP)
    server.evaluate("[begin Channel ! tick, catch sys:get_state(Channel) end || Channel <- rabbit_channel:list()], ok")


def gauge(app: App, name: str) -> float:
    return pumps_of(app)[0].source.gauges()[name]


def reopened(app: App) -> int:
    return pumps_of(app)[0].counters.reopened


@FORMS
async def test_a_key_fails_for_longer_than_the_servers_timeout(
    own_rabbit: OwnRabbit, kind: Kind, batch: bool, caplog: pytest.LogCaptureFixture
) -> None:
    """With default options. Before 4.3, the first timeout tells the real value, and no delivery is counted after it.
    From 4.3 on, there is no timeout at all."""
    shorten_the_timeout(own_rabbit.facts)
    queue, fails, failures = RabbitQueue(new_name(), type=kind), True, 0
    handled: list[int] = []

    async def handle(numbers: list[int]) -> None:
        nonlocal failures
        if fails and 0 in numbers:
            failures += 1
            raise Retry(after=STEP)
        handled.extend(numbers)

    app = app_of(queue, handle, RabbitBroker(own_rabbit.facts.url), batch)
    async with app.running():
        expected_timeouts = 1 if version_of(app.connection()) < (4, 3) else 0
        await app.publish_many(queue.name, range(300), key_of=lambda _: "hot")
        await eventually(lambda: failures)
        await outlast_the_timeout(own_rabbit.facts)
        await eventually(lambda: reopened(app) >= expected_timeouts and gauge(app, "open") == 300)
        for round_ in range(1, 4):
            await outlast_the_timeout(own_rabbit.facts)
            await app.publish(queue.name, -round_, key="other")
            await eventually(lambda round_=round_: -round_ in handled)
        assert gauge(app, "prefetch") == 512
        fails = False
        await eventually(lambda: len(set(handled)) == 303)
        timeouts = reopened(app)
    assert list(dict.fromkeys(handled)) == [-1, -2, -3, *range(300)]
    assert timeouts == caplog.text.count("the server's consumer_timeout is 1 s") == expected_timeouts
    async with raw(own_rabbit.facts) as other:
        await other.left(queue.name, 0)


@pytest.mark.parametrize("kind", ["quorum", pytest.param("classic", marks=pytest.mark.repetition)])
async def test_an_unordered_handler_outlasts_the_servers_timeout(own_rabbit: OwnRabbit, kind: Kind) -> None:
    """It runs once. Messages that wait behind it still go back, also when the channel has begun to park."""
    shorten_the_timeout(own_rabbit.facts)
    queue = RabbitQueue(new_name(), type=kind, prefetch=4)
    begun: list[int] = []
    ends = {0: asyncio.Event(), 1: asyncio.Event()}

    @subscriber(queue)
    async def handle(number: int) -> None:
        begun.append(number)
        if number in ends:
            await ends[number].wait()

    app = App(handle, broker=RabbitBroker(own_rabbit.facts.url, consumer_timeout=TIMEOUT), drain_timeout=0.1)
    async with raw(own_rabbit.facts) as other:
        async with app.running():
            await app.publish_many(queue.name, range(6))
            await eventually(lambda: begun)
            for _ in range(2):
                await outlast_the_timeout(own_rabbit.facts)
            await other.left(queue.name, 5)
            ends[0].set()
            await eventually(lambda: len(begun) == 2)
            await outlast_the_timeout(own_rabbit.facts)
            ends[1].set()
            await eventually(lambda: len(begun) >= 6 and not gauge(app, "open"))
            assert (sorted(begun), reopened(app)) == (list(range(6)), 0)
        await other.left(queue.name, 0)


async def test_a_channel_that_has_parked_still_requeues(own_rabbit: OwnRabbit) -> None:
    shorten_the_timeout(own_rabbit.facts)
    name = new_name()
    async with (
        raw(own_rabbit.facts) as other,
        connected(own_rabbit.facts, consumer_timeout=TIMEOUT) as connection,
        member(connection, name) as taker,
    ):
        await send(connection, outgoing(name))
        running = await taker.take(1)
        await outlast_the_timeout(own_rabbit.facts)
        await send(connection, outgoing(name), outgoing(name))
        await eventually(lambda: taker.source.gauges()["open"] == 3)
        await taker.source.stop()
        await other.left(f"{name}.shop", 2)
        await taker.acknowledge(running)


@pytest.mark.repetition
@FORMS
async def test_slow_handlers_outlast_the_servers_timeout_and_a_deploy(
    own_rabbit: OwnRabbit, kind: Kind, batch: bool
) -> None:
    """What was parked and not handled goes to the next process, and nothing else."""
    shorten_the_timeout(own_rabbit.facts)
    queue, running = RabbitQueue(new_name(), type=kind), 0
    ended: list[tuple[int, str]] = []
    overlaps: list[int] = []
    slow = asyncio.Event()

    def new_app(process: str) -> App:
        async def handle(numbers: list[int]) -> None:
            nonlocal running
            overlaps.extend(numbers if running else ())
            running += 1
            if {0, 20} & set(numbers):
                if 20 in numbers:
                    slow.set()
                await outlast_the_timeout(own_rabbit.facts)
                await asyncio.sleep(TIMEOUT / 2)
            running -= 1
            ended.extend((number, process) for number in numbers)

        broker = RabbitBroker(own_rabbit.facts.url, consumer_timeout=TIMEOUT)
        return app_of(queue, handle, broker, batch, backoff=Backoff(first=0.1, max=0.1))

    async with AsyncExitStack() as later:
        async with new_app("old").running() as old:
            await later.enter_async_context(new_app("new").running())
            await old.publish_many(queue.name, range(300), key_of=lambda _: "hot")
            await slow.wait()
        await eventually(lambda: len(ended) >= 300)
    assert ([number for number, _ in ended], overlaps) == (list(range(300)), [])
    assert (ended[20], ended[-1]) == ((20, "old"), (299, "new"))


@FORMS
@pytest.mark.parametrize("fault", ["cut", pytest.param("black_hole", marks=pytest.mark.repetition)])
async def test_a_handler_is_cancelled_before_another_process_has_its_key(
    rabbit: Rabbit, kind: Kind, batch: bool, fault: str
) -> None:
    queue = RabbitQueue(new_name(), type=kind)
    events: list[str] = []
    handled: list[int] = []

    async def hangs(numbers: list[int]) -> None:
        events.append("old begins")
        try:
            await asyncio.Event().wait()
        finally:
            events.append("old ends")

    async def works(numbers: list[int]) -> None:
        events.append("new begins")
        handled.extend(numbers)

    heartbeat = 2 if fault == "black_hole" else 60
    async with Proxy.to_tcp(rabbit.host, rabbit.port) as proxy:
        broker = RabbitBroker(rabbit.at(proxy.host, proxy.port).url, heartbeat=heartbeat)
        old = app_of(queue, hangs, broker, batch, attempts=1)
        new = app_of(queue, works, RabbitBroker(rabbit.url), batch, attempts=1)
        async with old.running(), new.running():
            await new.publish_many(queue.name, range(20), key_of=lambda _: "hot")
            await eventually(lambda: events)
            getattr(proxy, fault)()
            await eventually(lambda: len(handled) == 20, 60.0)
            proxy.cut()
            proxy.resume()
            assert (events[:3], handled) == (["old begins", "old ends", "new begins"], list(range(20)))


async def test_an_internal_error_keeps_the_order(own_rabbit: OwnRabbit) -> None:
    """The server closes a connection with 541, also when a node goes down."""
    server = own_rabbit.facts
    queue = RabbitQueue(new_name())
    may_finish = asyncio.Event()
    handled: list[int] = []

    async def handle(numbers: list[int]) -> None:
        await may_finish.wait()
        handled.extend(numbers)

    async with app_of(queue, handle, RabbitBroker(server.url)).running() as app:
        await app.publish_many(queue.name, range(20), key_of=lambda _: "hot")
        await eventually(lambda: gauge(app, "open") == 20)
        server.evaluate("[exit(Channel, kill) || Channel <- rabbit_channel:list()], ok")
        await eventually(lambda: reopened(app))
        may_finish.set()
        await eventually(lambda: len(handled) == 20)
    assert handled == list(range(20))


@pytest.mark.sampled
@pytest.mark.parametrize("is_suspected", [False, True])
async def test_probes_do_not_use_up_the_delivery_limit(
    own_rabbit: OwnRabbit, is_suspected: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After an internal error, some declarations fail. Only a suspected queue is probed, and only once."""
    queue = RabbitQueue(new_name())
    may_finish = asyncio.Event()
    handled: list[int] = []
    failures = probes = 0
    declare = QueueSetup.declare

    async def handle(numbers: list[int]) -> None:
        await may_finish.wait()
        handled.extend(numbers)

    async def declare_unreliably(setup: QueueSetup, server_version: tuple[int, ...]) -> None:
        nonlocal failures
        failures += 1
        if is_suspected and failures == 1:
            raise ChannelGone(CloseReason("connection", 541, "INTERNAL_ERROR"), "declaring")
        if failures <= 3:
            raise BrokerUnavailable("no reply")
        await declare(setup, server_version)

    async def count_probe(*arguments: Any) -> None:
        nonlocal probes
        probes += 1
        await try_on_own_connection(*arguments)

    async with app_of(queue, handle, RabbitBroker(own_rabbit.facts.url)).running() as app:
        await app.publish_many(queue.name, range(20), key_of=lambda _: "hot")
        await eventually(lambda: gauge(app, "open") == 20)
        monkeypatch.setattr(QueueSetup, "declare", declare_unreliably)
        monkeypatch.setattr("streamfw_rabbit.consume.queue_setup.try_on_own_connection", count_probe)
        own_rabbit.facts.evaluate("[exit(Channel, kill) || Channel <- rabbit_channel:list()], ok")
        await eventually(lambda: reopened(app))
        may_finish.set()
        await eventually(lambda: len(handled) == 20)
    assert (handled, probes) == (list(range(20)), int(is_suspected))


async def test_a_process_with_a_smaller_prefetch_takes_the_larger_one(rabbit: Rabbit) -> None:
    """It would take a part of the returned messages, and return them behind the others."""
    queue = RabbitQueue(new_name())
    handled: list[int] = []

    async def waits(numbers: list[int]) -> None:
        raise Retry(after=0.1)

    async def works(numbers: list[int]) -> None:
        handled.extend(numbers)

    async with app_of(queue, waits, RabbitBroker(rabbit.url)).running() as large:
        await large.publish_many(queue.name, range(300), key_of=lambda _: "hot")
        await eventually(lambda: gauge(large, "open") == 300)
    async with app_of(queue, waits, RabbitBroker(rabbit.url), prefetch=10).running() as small:
        assert gauge(small, "prefetch") == 512
    async with app_of(queue, works, RabbitBroker(rabbit.url)).running():
        await eventually(lambda: len(handled) == 300)
    assert handled == list(range(300))


async def test_a_process_that_starts_while_the_prefetch_grows_takes_the_larger_one(
    rabbit: Rabbit, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It has read the old size, and begins to consume behind the new channel of the other process."""
    queue, begin = RabbitQueue(new_name()), Consumer.start
    handled: list[int] = []

    async def waits(numbers: list[int]) -> None:
        raise Retry(after=0.1)

    async def works(numbers: list[int]) -> None:
        handled.extend(numbers)

    async def begin_after_the_growth(consumer: Consumer) -> None:
        monkeypatch.setattr(Consumer, "start", begin)
        await old.publish_many(queue.name, range(300), key_of=lambda _: "hot")
        await eventually(lambda: gauge(old, "open") == 300)
        await begin(consumer)

    old, new = (app_of(queue, one, RabbitBroker(rabbit.url), max_bytes=1_000_000) for one in (waits, works))
    async with AsyncExitStack() as later:
        async with old.running():
            monkeypatch.setattr(Consumer, "start", begin_after_the_growth)
            await later.enter_async_context(new.running())
        await eventually(lambda: len(handled) == 300)
    assert handled == list(range(300))


async def test_a_reader_of_a_stream_without_room_ends_when_its_permission_is_gone(rabbit):
    name = new_name()
    begun = asyncio.Event()

    @subscriber(Stream(name, offset="first", store=MemoryOffsets()), prefetch=1)
    async def handle(number: int) -> None:
        begun.set()
        await asyncio.Event().wait()

    async def serve():
        async with App(handle, name="default", broker=RabbitBroker(rabbit.url), drain_timeout=1).running() as app:
            await app.publish_many(name, range(9))
            await begun.wait()
            await asyncio.to_thread(rabbit.permit, "", "", "")
            await asyncio.to_thread(rabbit.close_connections)
            await asyncio.sleep(PATIENCE)

    with pytest.raises(AccessRefused, match="403"):
        await serve()


# The server answers the deletion of a stream at once, and tells the channels only when the files are gone. Until then
# a channel writes to the old stream, and the server confirms those messages although no stream has them.
UNTIL_THE_STREAM_IS_GONE = (
    "#{name := Id} = amqqueue:get_type_state(Q),"
    "Wait = fun Wait() -> case rabbit_stream_coordinator:members(Id) of {error, not_found} -> ok;"
    " _ -> timer:sleep(5), Wait() end end, Wait(),"
)


@pytest.mark.sampled
@pytest.mark.parametrize(("kind", "ordered_by"), [("quorum", None), ("quorum", "key"), ("classic", None), (None, None)])
async def test_a_queue_is_back_before_its_channel_hears_of_the_deletion(
    own_rabbit: OwnRabbit, kind: Kind | None, ordered_by: Literal["key"] | None
) -> None:
    """The server would start the consumer again without telling it, and then discard its deliveries."""
    server, name = own_rabbit.facts, new_name()
    handled: list[int] = []

    source = Stream(name, offset="first", store=MemoryOffsets()) if kind is None else RabbitQueue(name, type=kind)

    @subscriber(source, ordered_by=ordered_by)
    async def handle(number: int) -> None:
        handled.append(number)

    async with App(handle, name="default", brokers={"default": RabbitBroker(server.url)}).running() as app:
        await app.publish(name, 0)
        await eventually(lambda: handled)
        await asyncio.to_thread(
            server.evaluate,
            f'Name = rabbit_misc:r(<<"/">>, queue, <<"{name}">>), {{ok, Q}} = rabbit_amqqueue:lookup(Name),'
            "Channels = rabbit_channel:list(),"
            "[(catch sys:suspend(Channel)) || Channel <- Channels],"  # that of a declaration may have closed
            '{ok, _} = rabbit_amqqueue:delete(Q, false, false, <<"tests">>),'
            '{new, _} = rabbit_amqqueue:declare(Name, true, false, amqqueue:get_arguments(Q), none, <<"tests">>),'
            f"{UNTIL_THE_STREAM_IS_GONE if kind is None else ''}"
            "[(catch sys:resume(Channel)) || Channel <- Channels]",
        )
        await app.publish_many(name, range(1, 20), key_of=lambda _: "hot")
        await eventually(lambda: len(handled) == 20)
    assert handled == list(range(20))
