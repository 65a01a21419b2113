"""A source that only sends its settlements, and whose server replaces settled messages, as RabbitMQ does."""

import asyncio

import msgspec
import pytest

from streamfw import Drop
from streamfw.engine.runtime import settler
from tests.core.rig import BARE, FakeSource, Order, prepared, pumping
from tests.virtual_time import elapsed, now, until

pytestmark = pytest.mark.virtual_time

SENT = msgspec.structs.replace(BARE, settlement="sent")
HANDLER = 0.001  # seconds


class Window(FakeSource):
    """At most `size` messages are unsettled. Each settlement brings as many new ones after a round trip."""

    def __init__(self, messages, size, round_trip=0.0):
        super().__init__(messages[:size], SENT)
        self._at_server = messages[size:]
        self._round_trip = round_trip
        self.settled_at = {}

    async def settle(self, settlements):
        following = self._at_server[: len(settlements)]
        del self._at_server[: len(settlements)]
        asyncio.get_running_loop().call_later(self._round_trip, self.add, *following)
        self.settled_at |= {settlement.delivery.position: elapsed() for settlement in settlements}
        return await super().settle(settlements)


async def work(order: Order) -> None:
    await asyncio.sleep(HANDLER)


async def seconds_for(source, count, **options):
    began = elapsed()
    async with pumping(work, source, clock=now, prefetch=1000, **options) as rig:
        await rig.all_ended(count)
    return max(source.settled_at.values()) - began


@pytest.mark.slow
async def test_acknowledgements_of_a_backlog_are_sent_every_20_ms():
    source = Window(prepared(3000), size=1000)
    await seconds_for(source, 3000)
    assert source.settled_in[:101] == [1] + [pytest.approx(20, abs=1)] * 100
    assert len(source.settled_in) < 200


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 2, 5, 8, 10, 16, 40, 100])
@pytest.mark.parametrize("round_trip", [0.0003, 0.0033])
@pytest.mark.parametrize("workers", [1, 4])
@pytest.mark.parametrize("keys", [None, 1, 7])
async def test_gathering_makes_no_prefetch_and_no_key_slower(monkeypatch, size, round_trip, workers, keys):
    messages = prepared(200, keys and (lambda number: f"k{number % keys}"))
    options = {"workers": workers, "ordered": keys is not None}
    gathering = await seconds_for(Window(messages, size, round_trip), 200, **options)
    monkeypatch.setattr(settler, "MAX_LINGER_SECONDS", 0.0)
    at_once = await seconds_for(Window(messages, size, round_trip), 200, **options)
    assert gathering == pytest.approx(at_once, abs=0.0002)


async def test_a_slow_handler_delays_an_earlier_acknowledgement_by_20_ms_at_most():
    async def handle(order: Order) -> None:
        await asyncio.sleep(5 if order.id == 2 else HANDLER)

    source = Window(prepared(100), size=100)
    async with pumping(handle, source, clock=now, prefetch=100):
        await until(1)
        assert source.settled_at == {0: 0.001, 1: 0.021}


async def test_another_outcome_is_sent_at_once():
    async def handle(order: Order) -> Drop | None:
        await asyncio.sleep(HANDLER)
        return Drop() if order.id == 2 else None

    source = Window(prepared(100), size=100)
    async with pumping(handle, source, clock=now, prefetch=100):
        await until(0.01)
        assert source.settled_at == {0: 0.001, 1: 0.003, 2: 0.003}


async def test_a_stop_does_not_wait_for_the_group():
    source = Window(prepared(100), size=100)
    async with pumping(work, source, clock=now, prefetch=100) as rig:
        await until(0.0045)
        assert list(source.ended) == [0]
        await rig.drain()
        assert list(source.ended) == [0, 1, 2, 3, 4]
        assert elapsed() == 0.005
