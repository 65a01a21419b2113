"""A relay that reaches the store, but not its broker."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from streamfw import App, subscriber
from streamfw.broker import Health
from streamfw.engine.health import reachability
from streamfw.errors import Unavailable, Unroutable
from streamfw.outbox import Outbox, relay
from tests.features.outbox.test_outbox_refusals import (
    Login,
    LoginConnection,
    _short_pauses,  # noqa: F401
    _slots_dropped,  # noqa: F401
    by_key,
    problem,
    publish,
    site,  # noqa: F401
    sqlite_site,  # noqa: F401
)
from tests.helpers import eventually
from tests.services.proxy import Proxy

KEYS = [f"key {number}" for number in range(20)]
STANDS_BACK = "leaves the messages to other relays"


class Cable(Login):
    """`fault`: None, "refused", "hanging", or "unseen" if the check does not notice it."""

    fault = None

    def new_connection(self):
        return CableConnection(self, self._store)


class CableConnection(LoginConnection):
    async def publish(self, messages):
        if self._broker.fault == "hanging":
            await asyncio.Event().wait()
        return [Unavailable("cut") for _ in messages] if self._broker.fault else await super().publish(messages)

    async def check(self):
        if self._broker.fault == "hanging":
            await asyncio.Event().wait()
        return Health(self._broker.fault != "refused", "cut")


async def failing(stack, app, cable, fault):
    """Start an app that has all keys, and the log, when it is cut off."""
    await stack.enter_async_context(app.running())
    sent = await publish(app, ["placed"], [0], KEYS)
    await eventually(lambda: len(cable.got) == len(sent))
    cable.fault = fault
    return sent + await publish(app, ["placed", "ship"], [1], KEYS)


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.cases("slow", site=["postgres", "postgres-wal"])
@pytest.mark.cases("slow", fault=["hanging", "unseen"])
@pytest.mark.cases("slow", other_address=True)
@pytest.mark.cases("repetition", site=["mysql", "postgres-wal"], fault=["unseen"])
@pytest.mark.parametrize(
    ("fault", "other_address"), [("refused", False), ("hanging", False), ("refused", True), ("unseen", False)]
)
async def test_a_relay_that_is_cut_off_leaves_its_keys_to_another(site, fault, other_address, monkeypatch):  # noqa: F811
    monkeypatch.setattr(reachability, "UNHEALTHY_AFTER_SECONDS", 0.0)
    monkeypatch.setattr(reachability, "FORGET_AFTER_SECONDS", 6000.0)
    got, urls = [], ["memory://shared", "memory://other" if other_address else "memory://shared"]
    cables = [Cable(got, url) for url in urls]
    first, second = (site.app(cable, name="shop", aliases=urls) for cable in cables)
    async with AsyncExitStack() as stack:
        sent = await failing(stack, first, cables[0], fault)
        await first.publish("late", 0, key="late", delay=0.2)
        async with second.running():
            sent += [("late", "late", 0), *await publish(first, ["placed"], [2], KEYS)]
            await eventually(lambda: len(got) >= len(sent) and second.health().ok, 60)
            if fault != "unseen":
                await eventually(lambda: STANDS_BACK in problem(first))
                assert not first.health().ok
            cables[0].fault = None
            await eventually(lambda: first.health().ok and all(one.running for one in first.snapshot().subscribers))
        sent += await publish(first, ["placed"], [3], KEYS)
        await eventually(lambda: len(got) >= len(sent))
    assert by_key(got) == by_key(sent)


async def test_held_rows_leave_a_relay_that_hangs(sqlite_site):  # noqa: F811
    hanging, other = Cable(got := [], placed=lambda: Unroutable("nobody reads it")), Cable(got)
    async with sqlite_site.app(hanging).running() as app:
        sent = await publish(app, ["placed"])
        await eventually(lambda: "6 messages wait" in problem(app))
        hanging.fault = "hanging"
        await eventually(lambda: app.build().components[0]._failover._running_calls)
        async with sqlite_site.app(other).running():
            await eventually(lambda: len(got) == len(sent) and STANDS_BACK in problem(app))
    assert by_key(got) == by_key(sent)


@pytest.mark.long
async def test_relays_that_are_all_cut_off_keep_their_keys(sqlite_site, monkeypatch, caplog):  # noqa: F811
    looks, look = [], relay.RelayFailover.poll
    monkeypatch.setattr(relay.RelayFailover, "poll", lambda *arguments: looks.append(1) or look(*arguments))
    cables = [Cable(got := []), Cable(got)]
    apps = [sqlite_site.app(cable) for cable in cables]
    async with AsyncExitStack() as stack:
        sent = await failing(stack, apps[0], cables[0], "refused")
        cables[1].fault = "refused"
        await stack.enter_async_context(apps[1].running())
        await eventually(lambda: len(looks) > 60)
        assert caplog.text.count(STANDS_BACK) <= 2  # an idle relay does not know that it is cut off
        assert not any(app.health().ok for app in apps)
        cables[1].fault = None
        await eventually(lambda: len(got) == len(sent))
    assert by_key(got) == by_key(sent)


@pytest.mark.slow
async def test_a_relay_that_returns_stays_paused(sqlite_site):  # noqa: F811
    cable = Cable(got := [])
    async with AsyncExitStack() as stack:
        sent = await failing(stack, app := sqlite_site.app(cable), cable, "refused")
        await stack.enter_async_context(sqlite_site.app(Cable(got)).running())
        await eventually(lambda: len(got) == len(sent) and STANDS_BACK in problem(app))
        await app.pause("relay_default")
        cable.fault = None
        await eventually(lambda: app.health().ok)
        assert {one.diagnosis.state for one in app.snapshot().subscribers} == {"paused"}
        await app.resume("relay_default")
        assert all(one.running for one in app.snapshot().subscribers)


@pytest.mark.long
@pytest.mark.repetition
@pytest.mark.parametrize("hangs", [False, True])
@pytest.mark.parametrize("site", ["postgres"], indirect=True)
@pytest.mark.parametrize("server", ["redis", "nats", "rabbit"])
async def test_a_replica_that_is_cut_off_from_a_real_broker(site, server, hangs, request, monkeypatch):  # noqa: F811
    monkeypatch.setattr(relay, "POLL_SECONDS", 3.0)
    facts, got = request.getfixturevalue(server if server == "rabbit" else f"own_{server}"), set()

    @subscriber("orders")
    async def note(number: int) -> None:
        got.add(number)

    async with Proxy.to_tcp("127.0.0.1", facts.port) as proxy:
        urls = [facts.url.replace(f":{facts.port}", f":{proxy.port}"), facts.url]
        cut, other = (site.app(url, name="shop", aliases=urls, backoff=Outbox().backoff) for url in urls)
        async with App(note, name="default", broker=facts.url).running(), cut.running(), other.running():
            if hangs:
                proxy.black_hole()
            else:
                await proxy.refuse()
                proxy.cut()
            await cut.publish_many("orders", range(100), key_of=str)
            await eventually(lambda: len(got) == 100 and STANDS_BACK in problem(cut), 60)
            proxy.resume()
            await proxy.listen()
            await eventually(lambda: cut.health().ok and other.health().ok, 60)
