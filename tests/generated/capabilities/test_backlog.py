"""Retries behind a backlog of slow handlers, on generated capabilities and with every kind of worker."""

import asyncio
import random
from collections import defaultdict

import pytest

from streamfw import App, Batch, Limit, Message, Retry, subscriber
from streamfw.broker import Capabilities
from streamfw.engine.limits.limiter import Limiter
from streamfw.errors import PartialFailure

from .broker import CountingBroker, GeneratedBroker
from .combinations import EACH_PAIR, EACH_VALUE
from .server import now
from .source import GeneratedSource

COUNT, KEYS, ATTEMPTS = 40, 5, 3
SHAPES = {
    "one": {},
    "workers": {"workers": 3},
    "batches": {"workers": 2, "batch": Batch(3, wait=0.05)},
    "prefetch": {"workers": 2, "prefetch": 2},
    "bytes": {"workers": 2, "max_bytes": 8},
    "limit": {"workers": 3, "limit": Limit(1, per=4, by="key", each_process=True)},
}
CASES = [
    *(pytest.param(one, id=f"values{number}") for number, one in enumerate(EACH_VALUE)),
    *(pytest.param(one, id=f"pairs{number}", marks=pytest.mark.repetition) for number, one in enumerate(EACH_PAIR)),
]


async def until(condition, seconds=3600.0):
    """Wait for at most so many virtual seconds."""
    deadline = now() + seconds
    while not condition():
        assert now() < deadline, "the subscriber makes no progress"
        await asyncio.sleep(0.25)


class Service:
    """Most messages are slow. Some fail once or twice, with short and long pauses, and some fail in every attempt."""

    def __init__(self, broker, seed, **options):
        chance = random.Random(seed)
        self._broker, self._options = broker, options
        self._seconds = [chance.choice([0.0, 0.6, 1.5, 1.5]) for _ in range(COUNT)]
        self._pauses = [chance.choice([0.0, 0.1, 2.0]) for _ in range(COUNT)]
        self.failures = [chance.choice([0, 0, 0, 1, 2, ATTEMPTS]) for _ in range(COUNT)]
        self.attempts = defaultdict(list)
        self.ended = []  # in their last attempt
        self.letters = []
        self.early = []
        self._due = {}

    def app(self):
        app = App(name="shop", brokers={"default": self._broker})

        async def one(message: Message) -> None:
            await self._work([message])
            if (retry := self._result(message)) is not None:
                raise retry

        async def many(messages: list[Message]) -> None:
            await self._work(messages)
            errors, failed_lanes = {}, set()
            for place, message in enumerate(messages):
                if message.lane in failed_lanes:  # it must not pass the retry
                    errors[place] = Retry(0.0, counted=False)
                elif (retry := self._result(message)) is not None:
                    errors[place] = retry
                    failed_lanes |= {message.lane} - {None}
            if errors:
                raise PartialFailure(errors)

        app.subscriber("jobs", attempts=ATTEMPTS, **self._options)(many if "batch" in self._options else one)

        @app.subscriber("jobs.dead", group="archive")
        async def bury(number: int) -> None:
            self.letters.append(number)

        return app

    async def _work(self, messages):
        self.early += [one.body for one in messages if now() < self._due.get(int(one.body), 0.0)]
        await asyncio.sleep(max(self._seconds[int(one.body)] for one in messages))

    def _result(self, message):
        number = int(message.body)
        self.attempts[number].append(message.attempt)
        if message.attempt > self.failures[number] or message.attempt == ATTEMPTS:
            self.ended.append(number)
        if message.attempt > self.failures[number]:
            return None
        self._due[number] = now() + self._pauses[number]
        return Retry(self._pauses[number])

    @property
    def hopeless(self):
        return [number for number in range(COUNT) if self.failures[number] == ATTEMPTS]

    def is_done(self):
        return len(set(self.ended)) == COUNT and len(set(self.letters)) == len(self.hopeless)

    def assert_in_order(self):
        for key in range(KEYS):
            assert [number for number in dict.fromkeys(self.ended) if number % KEYS == key] == [
                *range(key, COUNT, KEYS)
            ]


async def publish(app):
    await app.publish_many("jobs", range(COUNT), key_of=lambda number: f"key-{number % KEYS}")


def services(capabilities, shape):
    """Yield a service for each order, and whether it promises that order."""
    orders = [(None, True), *((order, True) for order in sorted(capabilities.ordered_by))]
    if "key" in capabilities.ordered_by:
        orders.append(("key", False))
    for seed, (order, holds) in enumerate(orders):
        options = SHAPES[shape] | ({"ordered_by": order, "retries_hold_key": holds} if order else {})
        print(capabilities, options)  # shown with a failure
        broker = GeneratedBroker(capabilities=capabilities)
        yield Service(broker, f"{shape}{seed}", **options), bool(order and holds and not capabilities.overtaking)
        assert broker.violations == []


@pytest.mark.cases("slow", shape=["workers", "prefetch", "batches", "bytes"])
@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("capabilities", CASES)
async def test_each_attempt_runs_once_and_in_order(capabilities, shape):
    for service, is_ordered in services(capabilities, shape):
        async with service.app().running() as app:
            await publish(app)
            await until(service.is_done)
        for number, failures in enumerate(service.failures):
            assert service.attempts[number] == [*range(1, min(failures + 1, ATTEMPTS) + 1)]
        assert (sorted(service.letters), service.early) == (service.hopeless, [])
        if is_ordered:
            service.assert_in_order()


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("capabilities", CASES)
@pytest.mark.cases("repetition", shape=["one", "prefetch", "bytes", "limit"])
async def test_stops_in_the_middle_lose_nothing(capabilities, shape):
    for service, is_ordered in services(capabilities, shape):
        async with service.app().running() as app:
            await publish(app)
            await until(lambda: len(service.ended) >= COUNT // 4)  # noqa: B023 - awaited at once
        async with service.app().running(), service.app().running() as leaving:
            await until(lambda: len(service.ended) >= COUNT // 2)  # noqa: B023 - awaited at once
            await leaving.pause(leaving.build().subscribers[0].declaration.handler)
            await until(service.is_done)
        if capabilities.settlement != "positional":
            assert sorted(service.ended) == [*range(COUNT)]
        if is_ordered:
            service.assert_in_order()


def app_on(**capabilities):
    return App(name="shop", brokers={"default": GeneratedBroker(capabilities=Capabilities(**capabilities))})


def counting_broker():
    by_key = frozenset({"key"})
    return CountingBroker(
        capabilities=Capabilities(ordered_by=by_key, release=True, release_keys=True, attempts="durable")
    )


def app_that_releases(release):
    """`release` is False, True, or "counted" for a source that also takes due retries back."""
    if release == "counted":
        return App(name="shop", brokers={"default": counting_broker()})
    return app_on(ordered_by=frozenset({"key"}), release=release, release_keys=release)


@pytest.mark.parametrize("order", [None, "key"])
@pytest.mark.parametrize("shape", SHAPES)
async def test_retries_that_are_given_back_keep_their_counts_and_their_order(order, shape):
    broker = counting_broker()
    service = Service(broker, shape, ordered_by=order, **SHAPES[shape])
    async with service.app().running() as app, service.app().running():
        await publish(app)
        await until(service.is_done)
    for number, failures in enumerate(service.failures):
        assert service.attempts[number] == [*range(1, min(failures + 1, ATTEMPTS) + 1)]
    assert (service.early, broker.violations) == ([], [])
    if order:
        service.assert_in_order()


@pytest.mark.parametrize("order", [None, "key"])
async def test_a_free_process_gets_a_due_retry_that_waits_behind_a_slow_handler(order):
    broker, began, gate = counting_broker(), [], asyncio.Event()

    @subscriber("jobs", ordered_by=order)
    async def handle(number: int, message: Message) -> None:
        began.append((number, message.attempt))
        if number == 1:
            await gate.wait()
        elif message.attempt == 1:
            raise Retry(0.01)

    busy, free = (App(handle, name="shop", brokers={"default": broker}) for _ in range(2))
    async with busy.running():
        await busy.publish_many("jobs", range(2), key_of=str)
        await until(lambda: len(began) == 2)
        async with free.running():
            await until(lambda: len(began) == 3, seconds=30)
            gate.set()
    assert began == [(0, 1), (1, 1), (0, 2)]


@pytest.mark.parametrize("order", [None, "key"])
@pytest.mark.parametrize("declared", [True, False])
async def test_a_due_retry_keeps_its_count_on_a_source_that_cannot_store_it(monkeypatch, order, declared):
    monkeypatch.delattr(GeneratedSource, "note_attempt")
    app, attempts = app_that_releases("counted" if declared else True), []

    @app.subscriber("jobs", ordered_by=order, attempts=3)
    async def handle(number: int, message: Message) -> None:
        if number == 0:
            attempts.append(message.attempt)
            raise Retry(0.1)
        await asyncio.sleep(5.0)

    async with app.running():
        await app.publish_many("jobs", range(6), key_of=str)
        await until(lambda: 3 in attempts, seconds=60)
    assert attempts == [1, 2, 3]


async def test_the_pause_of_a_group_gives_back_a_due_retry_that_has_come_back_before():
    app, began, gate = App(name="shop", brokers={"default": counting_broker()}), [], asyncio.Event()

    @app.subscriber("jobs")
    async def handle(number: int) -> None:
        began.append(number)
        if number == 0:
            raise Retry(0.1)
        await (asyncio.sleep(5.0) if number == 1 else gate.wait())

    async with app.running():
        await app.publish_many("jobs", range(3))
        await until(lambda: began == [0, 1, 0, 2], seconds=30)
        await asyncio.sleep(5.0)
        assert app.snapshot().subscribers[0].gauges["in_flight"] == 2
        pump = app.build().subscribers[0].pump
        pump.pause()
        quiet = asyncio.create_task(pump.wait_until_idle())
        await until(lambda: app.snapshot().subscribers[0].gauges["in_flight"] == 1, seconds=30)
        gate.set()
        await quiet


@pytest.mark.parametrize("order", [None, "key"])
@pytest.mark.parametrize("release", [False, True, "counted"])
async def test_later_retries_do_not_starve_one_that_is_due(order, release):
    """Two messages defer themselves until a third is done, which has failed once."""
    app = app_that_releases(release)
    done = []

    @app.subscriber("jobs", ordered_by=order)
    async def handle(number: int, message: Message) -> None:
        await asyncio.sleep(0.02)
        if number == 0 and message.attempt == 1:
            raise Retry(0.025)
        if number and 0 not in done:
            raise Retry(0.01, counted=False)
        done.append(number)

    async with app.running():
        await app.publish_many("jobs", range(3), key_of=str)
        await until(lambda: len(done) == 3, seconds=30)


async def test_waiting_retries_are_bounded_and_stop_nothing_for_good():
    app = app_on(release=True)
    done, most = [], 0

    @app.subscriber("jobs", held=10, prefetch=4)
    async def handle(number: int, message: Message) -> None:
        nonlocal most
        most = max(most, app.snapshot().subscribers[0].gauges["in_flight"])
        if message.attempt == 1:
            raise Retry(30.0)
        await asyncio.sleep(1.0)
        done.append(number)

    async with app.running():
        await app.publish_many("jobs", range(50))
        await until(lambda: len(done) == 50)
    assert 10 <= most <= 10 + 4


async def test_a_pause_that_is_too_long_for_the_process_waits_in_the_broker():
    app = app_on(retry=True, retry_after=300.0, longest_pause=60.0)
    times = []

    @app.subscriber("jobs")
    async def handle(message: Message) -> None:
        times.append(now())
        if message.attempt == 1:
            raise Retry(100.0)

    async with app.running():
        await app.publish("jobs", 1)
        await until(lambda: len(times) == 2)
    assert times[1] - times[0] >= 100.0


async def test_a_lost_delivery_that_fails_is_not_given_to_a_source_without_retries():
    app = app_on()
    attempts = []

    @app.subscriber("jobs")
    async def handle(message: Message) -> None:
        attempts.append(message.attempt)
        if len(attempts) == 1:
            app.build().brokers["default"].cut()
            raise Retry(60.0)

    async with app.running():
        app.build().subscribers[0].subscription.pump.on_crowded = lambda: None  # as a source that stores waiting ones
        await app.publish("jobs", 1)
        await until(lambda: len(attempts) == 2, seconds=30)
    assert attempts == [1, 1]


@pytest.mark.parametrize("retry", [False, True])
async def test_a_limit_sends_a_job_back_only_if_the_source_can_keep_its_place(retry, monkeypatch):
    monkeypatch.setattr(Limiter, "must_wait_at_source", lambda limiter, delivery: True)
    app = app_on(retry=retry, ordered_by=frozenset({"key"}))
    done = []

    @app.subscriber("jobs", ordered_by="key" if retry else None, limit=Limit(1, per=4, by="key", each_process=True))
    async def handle(number: int) -> None:
        done.append(number)

    async with app.running():
        await app.publish_many("jobs", range(4), key="one")
        await until(lambda: len(done) == 4, seconds=60)
    assert done == [0, 1, 2, 3]


async def test_a_short_retry_is_reported_as_holding_its_key_although_long_ones_are_overtaken():
    app = app_on(retry=True, retry_after=300.0, overtaking=True, ordered_by=frozenset({"key"}))

    @app.subscriber("jobs", ordered_by="key")
    async def handle(seconds: int) -> None:
        raise Retry(seconds)

    async with app.running():
        await app.publish_many("jobs", [100, 400], key_of=str)
        await until(lambda: len(app.snapshot().subscribers[0].retries) == 2, seconds=30)
        assert {one.key: one.holds_key for one in app.snapshot().subscribers[0].retries} == {"100": True, "400": False}


@pytest.mark.parametrize("order", [None, "key"])
@pytest.mark.parametrize("release", [False, True, "counted"])
@pytest.mark.parametrize("shape", ["one", "workers", "batches", "prefetch"])
async def test_slow_messages_that_keep_failing_do_not_starve_the_backlog(order, release, shape):
    """A retry is always due. The first messages defer themselves until all later ones are done, which come late."""
    app = app_that_releases(release)
    done, deferred = [], []

    async def many(numbers: list[int]) -> list[Retry | None]:
        await asyncio.sleep(3.0)
        deferring = [number for number in numbers if number < 12 and len(done) < 8]
        deferred.extend(deferring)
        done.extend(number for number in numbers if number not in deferring)
        return [Retry(1.5, counted=False) if number in deferring else None for number in numbers]

    async def one(number: int) -> Retry | None:
        return (await many([number]))[0]

    app.subscriber("jobs", ordered_by=order, **SHAPES[shape])(many if shape == "batches" else one)
    async with app.running():
        await app.publish_many("jobs", range(12), key_of=str)
        await until(lambda: len(deferred) > 24)
        await app.publish_many("jobs", range(12, 20), key="later")
        await until(lambda: len(done) == 20, seconds=900)
    assert sorted(done) == [*range(20)]
    assert order is None or done[:8] == [*range(12, 20)]


async def test_the_turns_of_the_backlog_stay_within_the_limit_of_waiting_messages():
    app = app_on(release=True)
    in_flight = []

    @app.subscriber("jobs", held=10, prefetch=2)
    async def handle(number: int) -> None:
        in_flight.append(app.snapshot().subscribers[0].gauges["in_flight"])
        await asyncio.sleep(1.0)
        raise Retry(0.1, counted=False)

    async with app.running():
        await app.publish_many("jobs", range(50))
        await until(lambda: len(in_flight) > 100)
    assert max(in_flight) == 10
