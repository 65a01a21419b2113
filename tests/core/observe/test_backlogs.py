"""The backlog of a queue is measured while the metrics are read, and only then."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from streamfw import App, Backoff, subscriber
from streamfw.contracts.administration import Administration
from streamfw.errors import BrokerRefused
from tests.helpers import eventually, pumps_of


async def test_the_backlog_is_measured_once_for_many_readings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("streamfw.app.backlog_monitor.MIN_INTERVAL_SECONDS", 3600.0)
    monkeypatch.setattr("streamfw.app.left_behind_search.SCAN_DELAYS", ())
    begun, go_on, calls = asyncio.Event(), asyncio.Event(), []

    @subscriber("orders", prefetch=1)
    async def ship(order: int) -> None:
        begun.set()
        await go_on.wait()

    def gauges() -> dict[str, object]:
        return {one.name.removeprefix("streamfw_source_"): one.value for one in app.metrics()}

    async with App(ship, name="default", broker=f"sqlite:///{tmp_path}/a.db").running() as app:
        administration = Administration.of(app.connection())
        queues = administration.queues
        monkeypatch.setattr(administration, "queues", lambda of: calls.append(of) or queues(of))  # type: ignore[func-returns-value]
        await app.publish_many("orders", range(30))
        await app.publish("orders", 1, delay=3600)
        await begun.wait()
        assert app.health().ok
        assert not calls
        await eventually(lambda: "waiting" in gauges())
        found = gauges()
        go_on.set()
    assert len(calls) == 1
    assert found["waiting"] in (28, 29, 30)
    assert found["delayed"] == 1
    assert found["oldest_seconds"]


@pytest.mark.parametrize("error", [None, TimeoutError()])
async def test_a_slow_measurement_rests_ten_minutes(error: Exception | None, monkeypatch: pytest.MonkeyPatch) -> None:
    now, rests = [0.0], []

    async def slow(subscriptions: object) -> list[object]:
        now[0] += 60
        if error is not None:
            raise error
        return []

    async def rest(seconds: float) -> None:
        rests.append(seconds)
        await asyncio.Event().wait()

    @subscriber("orders")
    async def ship(order: int) -> None: ...

    monkeypatch.setattr("streamfw.app.backlog_monitor.time", SimpleNamespace(monotonic=lambda: now[0]))
    monkeypatch.setattr("streamfw.app.backlog_monitor.asyncio", SimpleNamespace(**vars(asyncio) | {"sleep": rest}))
    async with App(ship, broker="memory://").running() as app:
        monkeypatch.setattr(Administration.of(app.connection()), "queues", slow)
        app.metrics()
        await eventually(lambda: rests)
    assert rests == [600]


async def test_an_app_without_other_groups_counts_no_queue_at_its_start(monkeypatch: pytest.MonkeyPatch) -> None:
    @subscriber("orders")
    async def ship(order: int) -> None: ...

    monkeypatch.setattr("streamfw.app.left_behind_search.SCAN_DELAYS", (0, 0, 0))
    async with App(ship, name="shop", broker="memory://").running() as app:
        administration = Administration.of(app.connection())
        with mock.patch.object(administration, "queues", wraps=administration.queues) as queues:
            await eventually(lambda: all("left behind" not in one.get_name() for one in asyncio.all_tasks()))
    assert queues.call_count == 0


@pytest.mark.parametrize(("error", "is_logged"), [(BrokerRefused("no right"), False), (KeyError("a bug"), True)])
async def test_the_search_for_other_groups_logs_only_unexpected_errors(monkeypatch, caplog, error, is_logged):
    @subscriber("orders")
    async def ship(order: int) -> None: ...

    read = mock.AsyncMock(side_effect=error)
    monkeypatch.setattr("streamfw.app.left_behind_search.SCAN_DELAYS", (0, 0))
    monkeypatch.setattr("streamfw.app.left_behind_search.read_left_behind", read)
    async with App(ship, name="shop", broker="memory://").running() as app:
        await eventually(lambda: read.await_count == 2)
        assert app.health().ok
    assert (str(error) in caplog.text) is is_logged


async def test_many_readings_wake_the_loop_once_per_turn():
    @subscriber("orders")
    async def ship(order: int) -> None: ...

    loop = asyncio.get_running_loop()
    async with App(ship, broker="memory://").running() as app:
        for _ in range(2):
            with mock.patch.object(loop, "call_soon_threadsafe", wraps=loop.call_soon_threadsafe) as wake:
                for _ in range(100):
                    app.metrics()
            wakes = [call for call in wake.call_args_list if "watchdog" not in call.args[0].__module__]
            assert len(wakes) == 1
            await asyncio.sleep(0)


async def test_a_retry_that_one_list_has_missed_is_known_again(tmp_path, monkeypatch):
    """A source stores the retry of an ordered message shortly after the pump has let it go."""

    @subscriber("orders", backoff=Backoff(first=3600, max=3600))
    async def ship(order: int) -> None:
        raise KeyError("tea")

    monkeypatch.setattr("streamfw.app.backlog_monitor.MIN_INTERVAL_SECONDS", 0.01)
    async with App(ship, name="default", broker=f"sqlite:///{tmp_path}/shop.db").running() as app:
        await app.publish("orders", 1)
        retries, stored = pumps_of(app)[0].known_retries, app.connection().retries
        await eventually(lambda: retries.by_id and not pumps_of(app)[0].settler.is_busy)
        missed = []

        async def without_it_once(*arguments):
            if missed:
                return await stored(*arguments)
            missed.append(True)
            return []

        monkeypatch.setattr(app.connection(), "retries", without_it_once)
        await eventually(lambda: app.snapshot() and missed and retries.by_id)
