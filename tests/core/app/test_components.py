"""Components: checked at build, open while the app runs, drained with it, and visible."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any

import pytest

from streamfw import App, Message, subscriber
from streamfw.broker import Health
from streamfw.component import Component, ComponentUse, RunningApp
from streamfw.errors import BrokerUnavailable
from tests.helpers import eventually


class Recorder(Component):
    """Notes what happens to it."""

    name = "recorder"

    def __init__(self) -> None:
        self.log: list[str] = []
        self.ended = asyncio.Event()
        self.faults: list[Exception] = []
        self.use: ComponentUse | None = None

    def check(self, use: ComponentUse) -> Iterable[str]:
        self.use = use
        return ()

    async def begin(self, app: RunningApp) -> None:
        if self.faults:
            raise self.faults.pop()
        self.log.append(f"begin, {(await app.connection().check()).ok}")

    async def run(self) -> None:
        self.log.append("run")
        await self.ended.wait()
        self.log.append("end")

    def stop(self) -> None:
        self.ended.set()

    async def close(self) -> None:
        self.log.append("close")

    def health(self) -> Health:
        return Health(not self.ended.is_set(), "as told")

    def gauges(self) -> Mapping[str, float]:
        return {"waiting": 3}


@subscriber("orders")
async def ship(order: int) -> None: ...


async def test_it_lives_with_the_app() -> None:
    recorder = Recorder()
    app = App(ship, broker="memory://", components=[recorder])
    assert not app.snapshot().components
    async with app.running():
        await eventually(lambda: "run" in recorder.log)
        (seen,) = app.snapshot().components
        assert (seen.name, seen.running, seen.health.ok, seen.gauges) == ("recorder", True, True, {"waiting": 3})
        values = {metric.name: metric.value for metric in app.metrics() if metric.labels == {"component": "recorder"}}
        assert values == {"streamfw_component_live": 1, "streamfw_component_waiting": 3}
        assert app.health().ok
        recorder.ended.set()
        assert not app.health().ok
        assert app.health().components["recorder"].detail == "as told"
    assert recorder.log == ["begin, True", "run", "end", "close"]
    assert not app.snapshot().components[0].running


async def test_its_error_ends_the_app() -> None:
    class Broken(Component):
        async def run(self) -> None:
            raise LookupError("its table is gone")

    with pytest.raises(LookupError, match="its table is gone"):
        async with App(ship, broker="memory://", components=[Broken()]).running():
            await asyncio.sleep(30)


async def test_it_begins_again_when_its_server_was_away() -> None:
    recorder = Recorder()
    recorder.faults = [BrokerUnavailable("not yet")]
    async with App(broker="memory://", components=[recorder]).running():
        pass
    assert recorder.log[:2] == ["close", "begin, True"]


async def test_what_does_not_end_is_cancelled() -> None:
    ends: list[str] = []

    class Stubborn(Component):
        async def run(self) -> None:
            try:
                await asyncio.sleep(60)
            except asyncio.CancelledError:
                ends.append(f"cancelled, stopping={self.stopping}")
                raise

    async with App(components=[Stubborn()], drain_timeout=0.05).running():
        await asyncio.sleep(0)
    assert ends == ["cancelled, stopping=True"]


class Layer(Recorder):
    """Middleware that is a component."""

    async def __call__(self, message: Any, call_next: Callable[[Any], Awaitable[object]]) -> object:
        self.log.append("called")
        return await call_next(message)


async def test_middleware_may_be_one_and_learns_who_uses_it() -> None:
    everywhere, here, publishing = Layer(), Layer(), Layer()

    @subscriber("letters", middleware=[here])
    async def read(message: Message) -> None: ...

    app = App(
        ship,
        read,
        broker="memory://",
        middleware=[everywhere],
        publish_middleware=[publishing],
        components=[everywhere],
    )
    built = app.build()
    assert built.components == [everywhere, publishing, here]
    assert everywhere.use is not None and here.use is not None and publishing.use is not None
    assert [one.subscription.name for one in everywhere.use.subscribers] == ["orders", "letters"]
    assert [one.subscription.name for one in here.use.subscribers] == ["letters"]
    assert (publishing.use.subscribers, publishing.use.publishes, here.use.publishes) == ((), True, False)
    async with app.running():
        await app.publish("letters", 1)
        await eventually(lambda: "called" in here.log)
    assert "called" in everywhere.log
    assert "called" in publishing.log


def test_its_mistakes_are_told_with_the_others() -> None:
    class Picky(Component):
        def check(self, use: ComponentUse) -> Iterable[str]:
            yield f"it needs another broker than {', '.join(use.brokers)}"

    with pytest.raises(ExceptionGroup, match="Picky: it needs another broker than default"):
        App(components=[Picky()]).build()
