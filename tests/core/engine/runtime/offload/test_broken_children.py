"""New child processes import the code on the disk. If a failed deploy has broken it, readiness fails and says why."""

import importlib
import signal
import sys

import httpx
import pytest

from tests.core.cli_rig import starting
from tests.core.kept_broker import runner
from tests.helpers import PATIENCE, eventually, pumps_of
from tests.services._homes import free_port

pytestmark = pytest.mark.slow

SERVICE = """
from pathlib import Path
from streamfw import App, subscriber

@subscriber("work", run_in="process", jobs_per_process=1, attempts=1)
def work(number: int):
    Path(f"done-{number}").touch()

@subscriber("other")
async def other(number: int): ...

app = App(work, other, name="shop")
"""
URL = "sqlite:///shop.db"
run = runner()


@pytest.mark.long
def test_after_a_failed_deploy(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    port = free_port()

    def readiness(token=""):
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        return httpx.get(f"http://127.0.0.1:{port}/health/ready", headers=headers, trust_env=False)

    def status():
        return run("status", "--broker", URL)[1]

    with starting(tmp_path) as start:
        (tmp_path / "service.py").write_text(SERVICE)
        variables = {"STREAMFW_BROKERS__DEFAULT__URL": URL, "STREAMFW_HTTP_TOKEN": "secret"}
        running = start("service:app", "--supervise", "--http", str(port), **variables)
        running.until_runs(1)
        running.until(lambda: readiness().status_code == 200, "is ready")

        running.write("raise ImportError('no table at postgres://shop:hunter2@db/shop')")
        running.process.send_signal(signal.SIGHUP)
        running.until_said("the replacement stops here")
        for number in ("1", "2"):
            assert run("publish", "work", number, "--broker", URL)[0] == 0
        running.until(lambda: readiness().status_code == 503, "is not ready")
        assert "child processes" in readiness().text
        assert "ImportError: no table" in readiness("secret").text
        assert "hunter2" not in readiness("secret").text
        assert httpx.get(f"http://127.0.0.1:{port}/health/live", trust_env=False).status_code == 200
        running.until(lambda: "ImportError: no table" in status(), "status has the reason")
        assert running.noted("done") == {1}

        running.write(SERVICE)
        assert running.until_noted("done", 2) == {1, 2}
        running.until(lambda: readiness().status_code == 200, "is ready again")
        assert running.end() == 0


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("source", "reason"),
    [
        ("import os; os._exit(3)", "ended with exit code 3 before it was ready"),
        ("renamed = 1", "has no attribute 'work'"),
        ("import time; time.sleep(600)", "has been importing the handlers for"),
    ],
)
async def test_only_the_subscribers_with_children_are_blocked(tmp_path, monkeypatch, source, reason):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "deployed.py").write_text(SERVICE)
    app = importlib.import_module("deployed").app
    app.use("memory://")
    try:
        async with app.running():
            (tmp_path / "deployed.py").write_text(source)
            monkeypatch.setattr("streamfw.engine.runtime.offload.processes._START_GRACE_SECONDS", 0.0)
            await app.publish("work", 1)
            await eventually(lambda: pumps_of(app)[0].counters.acked, PATIENCE)
            await eventually(lambda: reason in app.health().states["work('work')"].reason, PATIENCE)
            health = app.health()
            assert [diagnosis.state for diagnosis in health.states.values()] == ["blocked", "idle"]
            assert not health.ok
            assert health.is_alive
    finally:
        del sys.modules["deployed"]
