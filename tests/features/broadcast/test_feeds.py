"""The feeds of broadcasts on a scripted broker: outages, refusals, tidying up and the end."""

import asyncio
import logging
from types import SimpleNamespace

import pytest

from streamfw import Broadcast, Message
from streamfw.broker import Health, Subscription
from streamfw.codec import JsonCodec
from streamfw.contracts.broadcasts import ListenerGroups
from streamfw.contracts.supervisor import Supervisor, supervisor_of
from streamfw.engine.listening import feed
from streamfw.engine.listening.hub import BroadcastHub
from streamfw.errors import BrokerRefused, MessagesMissed, NotRunning
from tests.core.rig import FakeSource, away, prepared
from tests.virtual_time import elapsed, until

pytestmark = pytest.mark.virtual_time
PRICES = Broadcast("prices")


class Server(ListenerGroups):
    """A connection with its hub. `removed` has the time of each removal, and whether it named a group."""

    def __init__(self, has_subscribers=False, has_published=False, process_local=False, kind=None):
        self.sources = []
        self.faults = []
        self.opened_at = []
        self.removed = []
        self.failures = []
        self.published = SimpleNamespace(has_published=has_published)
        broker = SimpleNamespace(connection_type=kind or Server, process_local=process_local)
        path = SimpleNamespace(preparer=SimpleNamespace(broadcasts=self.published), codec=JsonCodec())
        self.hub = BroadcastHub(broker, lambda: self, path, has_subscribers, self.failures.append)

    async def open_broadcast(self, subscription):
        self.opened_at.append(elapsed())
        if self.faults:
            raise self.faults.pop()
        self.sources.append(FakeSource([]))
        return self.sources[-1]

    async def remove_listeners(self, group, unread):
        self.removed.append((elapsed(), bool(group)))

    def listen(self, most=10, name=PRICES):
        return self.hub.listen(name, Message, None, most)


@pytest.fixture
async def server(monkeypatch):
    monkeypatch.setattr(feed, "backoff", lambda failures: 2**failures)
    server = Server()
    yield server
    await server.hub.close()
    assert all(source.closed for source in server.sources)
    assert not supervisor_of(server.hub).tasks


async def lose_a_lease(source):
    async def lose(settlements):
        source.out.clear()

    source.before_settle = lose
    source.add(*prepared(1))


@pytest.mark.parametrize("sign", ["fetch", "forgot", "stopped", "not ours"])
async def test_a_gap_is_reported_when_a_new_source_is_open(server, sign, caplog):
    caplog.set_level(logging.INFO, "streamfw")
    async with server.listen(name=Broadcast("rates")), server.listen() as listener:
        for start in (10, 20):
            await until(start)
            old = server.sources[-1]
            server.faults = [away(), away()]
            if sign == "fetch":
                old.fail_fetch(away(sign))
            elif sign == "forgot":
                old.forgot(away(sign))
            else:
                await (old.stop() if sign == "stopped" else lose_a_lease(old))
            await asyncio.sleep(0.5)
            assert not server.hub.health().ok
            assert sign in repr(server.hub.health())
            assert old.closed

            old.forgot(away("of a former source"))
            assert "former" not in repr(server.hub.health())
            with pytest.raises(MessagesMissed):
                await anext(listener)
            assert elapsed() == start + 7
            server.sources[-1].forgot(BrokerRefused("its fetch will raise this"))
            assert server.hub.health().ok
            server.sources[-1].add(*prepared(1, start=start))
            assert (await anext(listener)).message_id == f"m{start}"
        await server.hub.close()
    assert server.opened_at[2:] == [11, 13, 17, 21, 23, 27]
    assert [record.levelname for record in caplog.records if "listening to" in record.msg] == ["WARNING", "INFO"] * 2
    assert not server.failures


@pytest.mark.parametrize("error", [away(), BrokerRefused("no right"), KeyError()])
async def test_the_first_listener_gets_a_refusal_and_the_next_one_tries_again(server, error):
    server.faults = [error]
    with pytest.raises(type(error)):
        await server.listen().__aenter__()
    assert server.hub.health().ok
    async with server.listen(), server.listen():
        assert (server.opened_at, server.failures) == ([0, 0], [])


@pytest.mark.parametrize("error", [BrokerRefused("no right"), KeyError()])
async def test_a_lasting_error_ends_all_listeners_and_the_app(server, error):
    async with asyncio.timeout(9), server.listen() as first, server.listen() as second:
        server.sources[0].fail_fetch(error)
        assert [one for listener in (first, second) async for one in listener] == []
    await until(1)
    assert server.failures == [error]
    with pytest.raises(NotRunning):
        await server.listen().__aenter__()


async def test_the_health_and_the_tasks_of_a_source_count(server):
    async def fail():
        raise KeyError

    handler = await server.hub.open(Subscription(PRICES))
    [source] = server.sources
    source.health = lambda: Health(False, "silent")
    assert handler.health() == server.hub.health() == source.health()
    supervisor_of(source).spawn("failing", fail())
    endless = supervisor_of(source).spawn("sleeping", asyncio.sleep(100))
    await until(1)
    await server.hub.close()
    assert endless.cancelled()
    assert list(map(type, server.failures)) == [KeyError]


@pytest.mark.parametrize(("hangs", "end"), [(None, 1), ("stop", 6), ("remove_listeners", 4)])
async def test_closing_ends_the_listeners_at_once_and_waits_briefly_for_the_server(server, hangs, end):
    async def read(name):
        async with server.listen(name=Broadcast(name)) as listener:
            return [one async for one in listener], elapsed()

    readers = asyncio.gather(read("prices"), read("rates"))
    await until(1)
    if hangs:
        setattr(server.sources[0] if hangs == "stop" else server, hangs, lambda *given: asyncio.sleep(100))
    await server.hub.close()
    assert (elapsed(), await readers, server.failures) == (end, [([], 1)] * 2, [])
    with pytest.raises(NotRunning):
        await read("news")


async def test_a_listener_that_waits_for_its_source_learns_of_the_end(server):
    server.open_broadcast = lambda subscription: asyncio.sleep(100)
    entering = asyncio.create_task(server.listen().__aenter__())
    await until(1)
    await server.hub.close()
    assert isinstance(entering.exception(), NotRunning)


@pytest.mark.parametrize(
    ("options", "listens", "removed"),
    [
        ({}, False, []),
        ({}, True, [(0, False), (60, False), (120, False), (130, True)]),
        ({"has_subscribers": True}, False, [(60, False), (120, False)]),
        ({"has_published": True}, False, [(60, False), (120, False), (130, False)]),
        ({"has_published": True, "process_local": True}, True, [(0, False), (130, True)]),
        ({"has_published": True, "kind": object}, False, []),
    ],
)
async def test_who_removes_the_groups_of_listeners(options, listens, removed):
    server = Server(**options)
    tasks = Supervisor()
    server.hub.start_sweeping(tasks)
    if listens:
        await server.hub.open(Subscription(PRICES))
    await until(130)
    for owner in (tasks, server.hub, server.hub):
        await owner.close()
    assert server.removed == removed


async def test_losses_are_logged_at_once_each_minute_and_at_the_end(server, caplog):
    def logged():
        return [int(record.args[1].split()[0]) for record in caplog.records if "slow listeners" in record.msg]

    async with server.listen(1):
        await (await server.hub.open(Subscription(PRICES, max_bytes=1))).close()
    async with server.listen(1), server.listen(1):
        for second, count, records in [(0, 1, 0), (10, 1, 1), (20, 2, 1), (30, 1, 1), (80, 4, 2)]:
            await until(second)
            server.sources[0].add(*prepared(count))
            await asyncio.sleep(1)
            assert len(logged()) == records
    assert not server.hub._feeds[PRICES]._buffers
    await server.hub.close()
    assert (logged(), server.hub.dropped()) == ([2, 6, 8], {PRICES: 16})


async def test_a_listener_keeps_up_with_a_source_that_never_waits(server, monkeypatch):
    async def no_turn(): ...

    monkeypatch.setattr("tests.core.rig.yield_to_loop", no_turn)
    async with server.listen(100) as listener:
        server.sources[0].add(*prepared(300))
        assert [(await anext(listener)).message_id for _ in range(300)] == [f"m{number}" for number in range(300)]


async def test_a_listener_serves_one_task_at_a_time(server):
    async with server.listen() as listener:
        first = asyncio.ensure_future(anext(listener))
        await until(1)
        with pytest.raises(RuntimeError, match="another task waits"):
            await anext(listener)
        first.cancel()
        server.sources[0].add(*prepared(1))
        assert (await anext(listener)).message_id == "m0"


@pytest.mark.parametrize("most", [0, -1, 1.5, True, "5", None])
async def test_a_buffer_is_a_whole_number(server, most):
    with pytest.raises(ValueError, match="a number of messages"):
        await server.listen(most).__aenter__()


@pytest.mark.parametrize(("order", "lane"), [(None, None), ("key", "k")])
async def test_a_handler_fetches_within_its_limits(server, order, lane, caplog):
    size = len(prepared(1)[0].body)
    handler = await server.hub.open(Subscription(PRICES, ordered_by=order, max_bytes=8 * size))
    for _ in range(2):
        server.sources[0].add(*prepared(10, key=lambda number: "k"))
        await asyncio.sleep(1)
        assert handler.gauges() == {"waiting": 8}
        fetches = [await handler.fetch(*limits) for limits in [(2, 999), (9, 3 * size), (9, 0), (9, 999)]]
        assert list(map(len, fetches)) == [2, 3, 1, 2]
        fetched = [one for fetch in fetches for one in fetch]
        assert [one.message_id for one in fetched if one.after_gap] == ["m2"]
        assert {(one.lane, one.may_ask, one.may_expire) for one in fetched} == {(lane, False, False)}
        assert caplog.text.count("may have missed messages") == 1
    await handler.stop()
    assert not await handler.fetch(1, 1)
