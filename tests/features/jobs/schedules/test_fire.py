"""Firings on request."""

import asyncio
import sys
from datetime import datetime

import pytest
from typer.testing import CliRunner

from streamfw import App, Limit, every
from streamfw.cli.commands import make_program
from streamfw.integrations.sync import SyncApp
from streamfw.testing import TestApp
from tests.helpers import eventually


@every(hours=1, overlap="skip", name="nightly")
async def report() -> None: ...


async def test_a_firing_keeps_the_limit_and_the_regular_times():
    began: list[float] = []

    @every(seconds=100, workers=4, limit=Limit(1))
    async def clean(at: datetime) -> None:
        began.append(asyncio.get_running_loop().time() - start)
        await asyncio.sleep(10)

    async with TestApp(App(clean)) as test:
        start = asyncio.get_running_loop().time()
        await test.advance(30)
        assert await test.app.fire(clean) != await test.app.fire("clean")
        await test.advance(100)
    assert began == pytest.approx([30, 40, 100], abs=4)


async def test_one_of_many_processes_fires_what_must_not_overlap(tmp_path):
    def app() -> App:
        return App(
            report, name="default", brokers={"default": "memory://", "db": f"sqlite:///{tmp_path}/store.db"}, store="db"
        )

    worker, others = app(), [app() for _ in range(5)]
    others[0].settings.only = []
    await worker.pause(report)
    async with worker.running():
        ids = await asyncio.gather(*(one.fire("nightly") for one in others))
        assert sum(one is not None for one in ids) == 1
        await worker.resume(report)
        await eventually(lambda: others[0].fire(report))
        with pytest.raises(ValueError, match=r"'reprot' names no schedules of this app; it has schedule\.\w+\.nightly"):
            await worker.fire("reprot")


@pytest.mark.slow
def test_blocking_code_and_the_command_fire_without_running_the_app(tmp_path, monkeypatch):
    app = App(report, name="default", broker=f"sqlite:///{tmp_path}/queues.db")
    monkeypatch.setattr(sys.modules[__name__], "app", app, raising=False)
    assert ".nightly@" in SyncApp(app).fire(report)
    assert not app.snapshot().subscribers[0].running
    assert "--app shop:app" in CliRunner().invoke(make_program(), ["fire", "report"]).output
    skipped = CliRunner().invoke(make_program(), ["fire", "report", "--app", f"{__name__}:app"])
    assert (skipped.exit_code, "unfinished" in skipped.output) == (1, True)

    @every(hours=1)
    async def clean() -> None: ...

    monkeypatch.setattr(
        sys.modules[__name__], "app", App(clean, name="default", broker=f"sqlite:///{tmp_path}/queues.db")
    )
    fired = CliRunner().invoke(make_program(), ["fire", "clean", "--app", f"{__name__}:app"])
    assert (fired.exit_code, ".clean@" in fired.output) == (0, True)
