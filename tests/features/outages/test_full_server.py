"""Consuming is the only way out of a full server, so it must work there. These servers stay full until `free`."""

import asyncio
from collections import defaultdict

import pytest

from streamfw import App, DeadLetter, Message, Retry, subscriber
from tests.brokers.nats.kit import Storage
from tests.helpers import eventually, pumps_of, worked_off

COUNT = 60


class Memory:
    def __init__(self, url, set_full):
        self.url = url
        self._set_full = set_full

    async def fill(self):
        await asyncio.to_thread(self._set_full, True)

    async def free(self):
        await asyncio.to_thread(self._set_full, False)


@pytest.fixture(
    params=["nats", "nats_account", "redis", pytest.param("rabbit", marks=pytest.mark.xdist_group("own-rabbit"))]
)
def server(request):
    own = request.getfixturevalue("own_" + request.param.partition("_")[0])
    if request.param == "rabbit":
        yield Memory(f"{own.facts.url}?blocked_timeout=0.2&publish_timeout=5", own.alarm)
        own.alarm(False)
    elif request.param == "redis":
        with own.client() as client:
            yield Memory(own.url, lambda is_full: client.config_set("maxmemory", int(is_full)))
    else:
        storage = Storage(own, of_account=request.param == "nats_account")
        own.api("STREAM.CREATE.SHOP", {"name": "SHOP", "subjects": ["orders"]})  # acknowledgements free nothing
        yield storage


async def with_backlog(server, handler, count=COUNT):
    """Return a function that runs the app of a handler, for which `count` messages wait."""

    def running(*handlers):
        return App(*handlers, name="shop", broker=server.url).running()

    async with running(handler):
        pass
    async with running() as app:
        for number in range(count):
            await app.publish("orders", number, key="k")
    return lambda: running(handler)


@pytest.mark.sampled
@pytest.mark.parametrize("fills", ["before", "meanwhile"])
async def test_messages_pass_retries_and_dead_letters(server, fills):
    attempts = defaultdict(list)
    is_full = asyncio.Event()

    @subscriber("orders", attempts=3, prefetch=4)
    async def ship(number: int, message: Message) -> None:
        await is_full.wait()
        attempts[number].append(message.attempt)
        if number % 3 == 1:
            raise DeadLetter("no such article")
        if number % 3 == 2 and message.attempt < 3:
            raise Retry(1)

    running = await with_backlog(server, ship)
    if fills == "before":
        await server.fill()
    async with running() as app:
        await server.fill()
        is_full.set()
        expected = {number: [1, 2, 3] if number % 3 == 2 else [1] for number in range(COUNT)}
        await worked_off(lambda: sum(map(len, expected.values())) - sum(map(len, attempts.values())))
        assert attempts == expected

        await server.free()
        (pump,) = pumps_of(app)
        await eventually(lambda: not pump.in_flight and app.health().ok)

    dead = set()

    @subscriber("orders.dead", group="archive")
    async def collect(number: int) -> None:
        dead.add(number)

    async with App(collect, name="shop", broker=server.url).running():
        await eventually(lambda: dead == set(range(1, COUNT, 3)))


@pytest.mark.long
async def test_messages_pass_hundreds_of_dead_letters(server):
    seen = set()

    @subscriber("orders", prefetch=50)
    async def ship(number: int) -> None:
        seen.add(number)
        raise DeadLetter("no such article")

    running = await with_backlog(server, ship, count=250)
    await server.fill()
    async with running() as app:
        await worked_off(lambda: 250 - len(seen))
        await server.free()
        (pump,) = pumps_of(app)
        await eventually(lambda: not pump.in_flight and app.health().ok)


@pytest.mark.sampled
async def test_a_stop_leaves_waiting_retries_to_the_next_process(server):
    failed, handled = set(), set()
    is_mended = False

    @subscriber("orders", attempts=1)
    async def ship(number: int) -> None:
        if not is_mended:
            failed.add(number)
            raise Retry(1, counted=False)
        handled.add(number)

    running = await with_backlog(server, ship)
    await server.fill()
    async with running():
        await worked_off(lambda: COUNT - len(failed))
    is_mended = True
    async with running():
        await worked_off(lambda: COUNT - len(handled))


@pytest.mark.sampled
async def test_an_ordered_group_drains_or_names_the_remedy(server):
    handled = []

    @subscriber("orders", ordered_by="key")
    async def ship(number: int, message: Message) -> None:
        if number == 5 and message.attempt == 1:
            raise Retry(0.1)
        handled.append(number)

    running = await with_backlog(server, ship)
    await server.fill()
    async with running() as app:
        if isinstance(server, Storage):
            await eventually(lambda: "room for its lock: raise the storage limit" in str(app.health()))
            assert not app.health().ok
            assert not handled
            await server.free()
        await worked_off(lambda: COUNT - len(handled))
        assert handled == list(range(COUNT))
        await eventually(lambda: app.health().ok)
