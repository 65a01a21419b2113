"""The outbox beside relays in other groups, and `Tracked` beside other middleware."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from streamfw import App, Backoff, Message, Outgoing, subscriber
from streamfw.contracts.store.relays import KnownRelay
from streamfw.errors import BrokerUnavailable
from streamfw.memory import MemoryBroker
from streamfw.outbox import Tracked
from streamfw.outbox.outbox import Outbox, row_of
from streamfw.outbox.ownership import Origin
from streamfw.outbox.relay import Relay
from streamfw.outbox.relay_results import SEND_HERE, MoveStep
from streamfw.outbox.routing import RowRouter, queue_of_address
from tests.helpers import eventually

A = KnownRelay("a", "kafka://1", since=1.0)
B = KnownRelay("b", "kafka://2", since=1.0)
C = KnownRelay("c", "kafka://1", group="c", since=1.0)


async def way(me, relays, origin):
    async def look(queue):
        return relays, []

    row = row_of(Outgoing(name="sold", body=b"1", message_id="1"), "default", origin)
    sharing = RowRouter(SimpleNamespace(relays=lambda: SimpleNamespace(look=look)), "outbox", me)
    (fate,) = await sharing.route([SimpleNamespace(key=None, headers=row.headers, timestamp=2.0)])
    return fate.queue if isinstance(fate, MoveStep) else fate


async def test_two_groups_do_not_leave_a_row_to_each_other():
    assert [await way(me, [A, B, C], Origin("a", A.target)) for me in (A, B, C)] == [
        SEND_HERE,
        queue_of_address("outbox", A),
        None,
    ]


async def test_a_row_is_not_left_to_a_retired_relay():
    old = KnownRelay("a", A.target, group="old", since=1.0, alive=False)
    assert await way(B, [A, B, old], Origin("a", A.target)) == queue_of_address("outbox", A)
    assert await way(C, [C, old], Origin("a", A.target, "old", False)) == SEND_HERE


@pytest.mark.parametrize("alive", [False, True])
@pytest.mark.parametrize("origin", [Origin("a", A.target, "a"), Origin("web", A.target, "a", False)])
async def test_an_emitted_row_is_left_to_the_slot_that_it_names(origin, alive):
    own = KnownRelay("a", A.target, group="a", emit=True, alive=alive)
    neighbour = KnownRelay("c", A.target, group="c", emit=True)
    assert await way(neighbour, [neighbour, own], origin) is None
    assert await way(own, [neighbour, own], origin) == SEND_HERE


@pytest.mark.parametrize("emit", [False, True])
async def test_a_row_is_not_left_to_the_former_group_of_its_app(emit):
    old, new = (KnownRelay("a", A.target, group=group, emit=emit, since=1.0) for group in ("old", "new"))
    assert await way(new, [new, old], Origin("a", A.target, "old")) == SEND_HERE


async def test_middleware_behind_a_tracker_sees_its_messages():
    got = []

    async def stamp(message, call_next):
        message.headers = message.headers.merged({"tenant": "acme"})
        return await call_next(message)

    @subscriber("sold")
    async def handle(message: Message):
        got.append(message.headers.get("tenant"))

    layers = [Tracked("db", ["sold"], in_memory=True, acknowledged_elsewhere=["sold"]), stamp]
    async with App(
        handle, brokers={"default": "memory://", "db": "memory://"}, publish_middleware=layers
    ).running() as app:
        await app.publish("sold", 1)
        await eventually(lambda: got)
    assert got == ["acme"]


async def test_health_recovers_if_a_failed_batch_never_comes_back(monkeypatch):
    monkeypatch.setattr("streamfw.outbox.relay.POLL_SECONDS", 0.01)
    relay = Relay(Outbox("db", backoff=Backoff(first=0.01, max=0.01)), MemoryBroker(), "default", None, AsyncMock())
    relay._router = AsyncMock(stranded_report=None, **{"route.side_effect": BrokerUnavailable("away")})
    await relay._relay_batch([None], is_common=True)
    assert "away" in relay.health().detail
    running = asyncio.create_task(relay.run())
    await eventually(lambda: relay.health().ok)
    relay.stopping = True
    await running
