"""A run keeps its promises when steps overlap, and leaves nothing behind for the next run."""

import asyncio
import copy
import sys
from types import ModuleType, SimpleNamespace

import pytest

from streamfw import App, Drop, Template, subscriber
from streamfw.app.pumps import open_together
from streamfw.app.sandbox import SandboxState
from streamfw.errors import BrokerRefused, BrokerUnavailable
from streamfw.memory.broker import MemoryBroker, MemoryConnection
from streamfw.testing import TestApp
from streamfw.testing._app_copies import _publishing_copy
from streamfw.testing._app_overrides import override_app
from tests.core.kept_broker import runner
from tests.helpers import eventually, pumps_of


@subscriber("orders")
async def ship(order: int) -> None: ...


class SlowToOpen(MemoryBroker):
    """A broker whose sources open only after `may_open`. While it `is_away`, it is unreachable."""

    def __init__(self):
        super().__init__()
        self.is_away = False
        self.is_opening = asyncio.Event()
        self.may_open = asyncio.Event()

    def connect(self):
        if self.is_away:
            raise BrokerUnavailable("no answer")
        return super().connect()

    def new_connection(self):
        broker = self

        class SlowConnection(MemoryConnection):
            async def open(self, subscription):
                broker.is_opening.set()
                await broker.may_open.wait()
                return await super().open(subscription)

        return SlowConnection(self, self._store)


async def test_a_pause_holds_for_a_subscription_that_is_opening():
    @subscriber(Template("orders.{tenant}"))
    async def ship_for(order: int) -> None: ...

    broker = SlowToOpen()
    async with App(ship_for, broker=broker).running() as app:
        subscribing = asyncio.ensure_future(app.subscribe(ship_for, tenant="a"))
        await broker.is_opening.wait()
        await app.pause(ship_for)
        broker.may_open.set()
        await subscribing
        assert [(each.paused, each.running) for each in app.snapshot().subscribers] == [(True, False)]


async def test_a_pause_holds_for_a_subscriber_of_a_late_broker_that_is_opening(tmp_path):
    broker = SlowToOpen()
    broker.is_away = True
    app = App(ship, name="shop", store="db", brokers={"default": broker, "db": f"sqlite:///{tmp_path}/shop.db"})
    async with app.running(serves_requests=True):
        broker.is_away = False
        await broker.is_opening.wait()
        await app.pause(ship)
        broker.may_open.set()
        await app.publish("orders", 1)  # waits until the broker's subscribers have started
        states = [(each.paused, each.running) for each in app.snapshot().subscribers if not each.is_relay]
        assert states == [(True, False)]


async def test_of_several_sources_that_fail_the_permanent_error_is_raised():
    async def open_one(failing):
        raise failing.error

    errors = [BrokerUnavailable("no answer"), BrokerRefused("no such queue")]
    with pytest.raises(BrokerRefused):
        await open_together([SimpleNamespace(paused=False, error=error) for error in errors], open_one)


async def test_the_count_of_timeouts_outlasts_a_pause():
    @subscriber("orders", timeout=0.01, on_error={Exception: Drop})
    async def hang(order: int) -> None:
        await asyncio.Event().wait()

    async with App(hang, broker=MemoryBroker()).running() as app:
        await app.publish("orders", 1)
        await eventually(lambda: app.snapshot().subscribers[0].counters["timeouts"] == 1)
        await app.pause(hang)
        await app.resume(hang)
        assert app.snapshot().subscribers[0].counters["timeouts"] == 1


@pytest.mark.slow
async def test_a_stored_pause_is_forgotten_at_the_end_of_a_run(tmp_path):
    url = f"sqlite:///{tmp_path}/shop.db"
    app = App(ship, name="shop", broker=url)
    await app.create_groups()
    code, _, error = await asyncio.to_thread(runner(), "pause", "orders", "--broker", url)
    assert code == 0, error
    async with app.running():
        assert app.snapshot().subscribers[0].paused
    assert not app.snapshot().subscribers[0].paused


async def test_the_lifespan_runs_again_after_a_run_that_only_publishes():
    async def lifespan():
        yield "pool"

    app = App(ship, broker=MemoryBroker(), lifespan=lifespan)
    async with app.running(subscribe=False):
        assert app.state == ()
    async with app.running():
        assert app.state == ("pool",)


async def test_a_copy_of_an_app_runs_beside_it():
    app = App(ship, broker="memory://")
    twin = copy.copy(app)
    async with app.running(), twin.running():
        await twin.pause(ship)
        assert (len(pumps_of(app)), len(pumps_of(twin))) == (1, 0)


def test_a_copy_follows_the_slots_and_the_state_of_a_subclass():
    class WithSlots(App):
        __slots__ = ("region",)

    class WithState(App):
        def __getstate__(self):
            return vars(self) | {"client": None}

    with_slots = WithSlots()
    with_slots.region = "eu"
    with_state = WithState()
    with_state.client = object()
    assert copy.copy(with_slots).region == "eu"
    assert copy.copy(with_state).client is None


async def test_the_publishing_copy_leaves_an_app_alone_that_copies_itself():
    class Shop(App):
        def __copy__(self):
            twin = object.__new__(Shop)
            vars(twin).update(vars(self))
            return twin

    async def lifespan():
        yield "pool"

    app = Shop(ship, broker=MemoryBroker(), lifespan=lifespan)
    _publishing_copy(app, None, {})
    async with app.running():
        assert app.state == ("pool",)
        assert len(pumps_of(app)) == 1


async def test_a_test_may_leave_handlers_out(monkeypatch):
    module = ModuleType("partial_shop")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    vars(module).update(App=App, subscriber=subscriber)
    exec("@subscriber('mails')\nasync def left_out(mail: int) -> None: ...\napp = App()", vars(module))

    def is_reported():
        return any("left_out" in text for _, text in module.app.likely_mistakes(whole_process=False))

    assert is_reported()
    async with TestApp(module.app):
        assert not is_reported()


def test_an_override_of_djangos_settings_leaves_those_of_a_test_app(monkeypatch):
    app = App(ship)
    with override_app(app, None, None, lambda broker, connection: None, drain_timeout=0.5, wait=1):
        monkeypatch.setattr(SandboxState, "override_count", SandboxState.override_count + 1)
        assert app.settings.drain_timeout == 0.5
