"""``streamfw run --http``: health, metrics and pausing, for one process and for several."""

import asyncio
import json
import os
import re
import signal
import socket
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from streamfw import App
from streamfw.broker import Health
from streamfw.component import Component
from streamfw.errors import ConfigError
from streamfw.observe.http.reports import report_of
from streamfw.observe.http.server import parse_address
from tests.core.cli_rig import Running, Start, starting
from tests.helpers import PATIENCE, eventually_blocking

TOKEN = "let-me-in"


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    with starting(tmp_path) as start:
        yield start


def port_of(running: Running) -> str:
    running.until_said("health and metrics at http://")
    found = re.search(r"health and metrics at (http://\S+)", running.said)
    assert found is not None
    return found.group(1)


def get(url: str) -> tuple[int, str]:
    try:
        with urllib.request.urlopen(url, timeout=PATIENCE) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


def post(url: str, token: str = TOKEN) -> tuple[int, Any]:
    request = urllib.request.Request(url, method="POST", headers={"Authorization": f"Bearer {token}"})
    try:
        with urllib.request.urlopen(request, timeout=PATIENCE) as answer:
            return answer.status, json.loads(answer.read())
    except urllib.error.HTTPError as error:
        with error:
            return error.code, json.loads(error.read())


@pytest.mark.slow
def test_one_process(start: Start) -> None:
    running = start("service:app", "--http", "127.0.0.1:0", BODY="fine")
    running.until_noted("done")
    url = port_of(running)
    code, body = get(f"{url}/health/ready")
    assert (code, json.loads(body)["ok"]) == (200, True)
    assert get(f"{url}/health/live")[0] == 200
    code, body = get(f"{url}/metrics")
    assert code == 200
    assert re.search(r'^streamfw_messages_fetched_total\{[^}]*name="work"[^}]*\} 1\.0$', body, re.MULTILINE)
    assert "process_cpu_seconds_total" in body, "and what the process itself has registered"
    assert "worker=" not in body
    assert post(f"{url}/subscribers/work/pause")[0] == 403, "nobody may pause without a configured token"
    assert running.end() == 0


@pytest.mark.slow
def test_a_blocked_event_loop(start: Start) -> None:
    running = start("service:app", "--http", "127.0.0.1:0", BODY="block")
    running.until_noted("began")
    url = port_of(running)
    code, body = get(f"{url}/health/live")
    assert (code, json.loads(body)["processes"][0]["responds"]) == (503, False)
    assert get(f"{url}/metrics")[0] == 200


STALLING = """
import asyncio
from streamfw import App, subscriber
from streamfw.memory.broker import MemorySource

MemorySource.fetch = lambda *arguments, **options: asyncio.Event().wait()

@subscriber("work")
async def work(number: int) -> None: ...

async def lifespan():
    await app.publish("work", 1)
    yield

app = App(work, broker="memory://", stall_timeout=0.2, lifespan=lifespan)
"""


@pytest.mark.slow
def test_a_stalled_process_is_not_alive(start: Start, tmp_path: Path) -> None:
    (tmp_path / "stalling.py").write_text(STALLING)
    url = port_of(start("stalling:app", "--http", "127.0.0.1:0"))
    eventually_blocking(lambda: '"stalled"' in get(f"{url}/health/ready")[1])
    code, body = get(f"{url}/health/live")
    assert (code, json.loads(body)["processes"][0]["responds"]) == (503, True)


@pytest.mark.slow
def test_an_app_that_waits_for_its_server_is_alive_and_not_ready(start: Start) -> None:
    running = start("service:away", "--http", "127.0.0.1:0")
    running.until_noted("tried")
    url = port_of(running)
    assert get(f"{url}/health/live")[0] == 200
    assert get(f"{url}/health/ready")[0] == 503


@pytest.mark.slow
def test_several_processes_have_one_port(start: Start) -> None:
    running = start("service:app", "--workers", "2", "--http", "127.0.0.1:0")
    workers = running.until_runs(2)
    url = port_of(running)
    facts = json.loads(get(f"{url}/health/ready")[1])
    assert facts["ok"]
    assert {one["worker"]: one["pid"] for one in facts["processes"]}.keys() == {"1", "2"}
    assert {one["pid"] for one in facts["processes"]} == workers
    body = get(f"{url}/metrics")[1]
    found = re.findall(r'^streamfw_source_live\{.*worker="(\d)"\} 1\.0$', body, re.MULTILINE)
    assert sorted(found) == ["1", "2"]
    assert running.end() == 0


@pytest.mark.long
def test_a_paused_subscriber_stays_paused_in_a_new_process(start: Start) -> None:
    running = start("service:app", "--workers", "2", "--http", "127.0.0.1:0", STREAMFW_HTTP_TOKEN=TOKEN)
    workers = running.until_runs(2)
    url = port_of(running)
    assert post(f"{url}/subscribers/work/pause", "wrong")[0] == 401
    assert post(f"{url}/subscribers/wrok/pause")[0] == 404
    assert post(f"{url}/subscribers/work/pause") == (200, {"subscriber": "work", "paused": True})
    assert paused(url) == ["1", "1"]
    os.kill(min(workers), signal.SIGKILL)
    running.until_said("runs with", 3)
    eventually_blocking(lambda: paused(url) == ["1", "1"], message="the new process is paused too")
    assert json.loads(get(f"{url}/health/ready")[1])["ok"]
    assert post(f"{url}/subscribers/work/resume")[0] == 200
    assert paused(url) == ["0", "0"]
    assert running.end() == 0


def paused(url: str) -> list[str]:
    return re.findall(r"^streamfw_subscriber_paused\{.*\} (\d)\.0$", get(f"{url}/metrics")[1], re.MULTILINE)


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("options", [[], ["--workers", "2"]])
def test_a_port_in_use(start: Start, options: list[str]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        running = start("service:app", "--http", str(port), *options)
        assert running.code() == 1
        assert f"http: 127.0.0.1:{port} cannot be used: Address already in use" in running.said


def test_addresses() -> None:
    assert parse_address("8080") == ("127.0.0.1", 8080)
    assert parse_address("0.0.0.0:80") == ("0.0.0.0", 80)
    assert parse_address("[::1]:8080") == ("::1", 8080)
    for wrong in ("localhost", "localhost:", ":x", "127.0.0.1:70000"):
        with pytest.raises(ConfigError, match="an address and a port are needed"):
            parse_address(wrong)


async def test_parts_that_need_the_loop_or_raise_do_not_break_the_report():
    class Timed(Component):
        def health(self):
            return Health(asyncio.get_running_loop().time() > 0)

    class Broken(Component):
        health = gauges = lambda self: 1 / 0

    async with App(broker="memory://", components=[Timed(), Broken()]).running() as app:
        report = await asyncio.to_thread(report_of, app, asyncio.get_running_loop())
    assert report.health.components["Timed"].ok
    assert "ZeroDivisionError" in report.health.components["Broken"].detail
    assert report.metrics
