"""The examples, each in a copy of its folder, as its head says. test_service.py has `fastapi_orders`."""

import asyncio
import json
import os
import re
import shutil
import signal
import sqlite3
import subprocess
import sys
import threading
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.helpers import PATIENCE, eventually_blocking
from tests.manual.blocks import ROOT
from tests.services._homes import free_port
from tests.services.kafka import Kafka
from tests.services.postgres import Postgres

pytestmark = pytest.mark.slow
Start = Callable[..., "subprocess.Popen[bytes]"]
URL = "STREAMFW_BROKERS__DEFAULT__URL"


@pytest.fixture
def folder(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A copy of the example that the test names."""
    for variable in [variable for variable in os.environ if variable.startswith("STREAMFW_")]:
        monkeypatch.delenv(variable)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    name = str(request.param)
    return Path(shutil.copytree(ROOT / "examples" / name, tmp_path / name))


def run(folder: Path, *command: str, **environ: str) -> str:
    done = subprocess.run(
        [sys.executable, *command],
        cwd=folder,
        env={**os.environ, **environ},
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Starts programs, and lets them drain at the end."""
    started: list[subprocess.Popen[bytes]] = []

    def begin(folder: Path, *command: str, **environ: str) -> subprocess.Popen[bytes]:
        with (tmp_path / "log").open("ab") as log:
            started.append(
                subprocess.Popen(
                    [sys.executable, *command], cwd=folder, env={**os.environ, **environ}, stdout=log, stderr=log
                )
            )
        return started[-1]

    yield begin
    for process in started:
        process.send_signal(signal.SIGTERM)
    for process in started:
        process.wait(60)
    if started:
        print((tmp_path / "log").read_text())  # shown if the test has failed


def fetched(url: str, data: dict[str, str] | None = None) -> Any:
    body = None if data is None else urllib.parse.urlencode(data).encode()
    try:
        with urllib.request.urlopen(url, body, timeout=PATIENCE) as answer:
            return json.loads(answer.read())
    except urllib.error.HTTPError as error:
        raise AssertionError(error.read().decode()[:2000]) from None
    except urllib.error.URLError:
        return None


@pytest.mark.postgres
@pytest.mark.parametrize("folder", ["django_orders"], indirect=True)
def test_orders_behind_django(folder: Path, database: Postgres, start: Start) -> None:
    environ = {"DATABASE_URL": database.dsn}
    run(folder, "manage.py", "migrate", "--run-syncdb", **environ)
    start(folder, "manage.py", "streamfw", "run", "bookshop.handlers:app", "--workers", "2", **environ)
    port = free_port()
    start(folder, "manage.py", "runserver", "--noreload", f"127.0.0.1:{port}", **environ)
    order = eventually_blocking(lambda: fetched(f"http://127.0.0.1:{port}/orders", {"item": "tea"}), 60)
    shipped = partial(fetched, f"http://127.0.0.1:{port}/orders/{order['id']}")
    eventually_blocking(lambda: shipped() == {"shipped": True, "invoices": 1}, 60, "the order is shipped")
    status = json.loads(run(folder, "manage.py", "streamfw", "status", "--json", **environ))
    queues = sorted((one["name"], one["group"]) for one in status if not one["dead_letters"])
    assert queues == [("orders", "bookshop"), ("shipped", "bookshop"), ("shipped", "mail")]
    eventually_blocking(lambda: "tea is on its way" in (folder.parent / "log").read_text(), 60)
    checked = " ".join(run(folder, "manage.py", "streamfw", "check", "bookshop.handlers:app", **environ).split())
    assert all(words in checked for words in ("Django database default", "up to 50 messages", "borrows the pool"))


class Site(SimpleHTTPRequestHandler):
    """Six pages. Each links to the next one, to the first, and to another site."""

    def do_GET(self) -> None:
        number = int(self.path.strip("/") or 0)
        links = [f"/{(number + 1) % 6}", "/0", "http://127.0.0.1:1/elsewhere"]
        body = "".join(f'<a class="x" href="{link}">there</a>' for link in links).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None: ...


@pytest.mark.postgres
@pytest.mark.parametrize("folder", ["scraper"], indirect=True)
def test_a_scraper(folder: Path, database: Postgres, start: Start) -> None:
    environ = {URL: database.dsn, "STREAMFW_BROKERS__DEFAULT__AUTO_MIGRATE": "true"}
    with ThreadingHTTPServer(("127.0.0.1", 0), Site) as site:
        threading.Thread(target=site.serve_forever, daemon=True).start()
        here = f"http://127.0.0.1:{site.server_port}"
        start(folder, "-m", "streamfw.cli", "run", "scraper:app", **environ)
        run(folder, "-m", "streamfw.cli", "publish", "pages", json.dumps(f"{here}/0"), **environ)

        def pages() -> list[str]:
            with closing(sqlite3.connect(folder / "pages.db")) as stored:
                try:
                    return [url for (url,) in stored.execute("select url from page order by url")]
                except sqlite3.OperationalError:  # the table is not there yet
                    return []

        eventually_blocking(lambda: pages() == [f"{here}/{number}" for number in range(6)], 60, "all pages are stored")
        site.shutdown()


@pytest.mark.parametrize("folder", ["kafka_to_postgres"], indirect=True)
def test_kafka_to_postgres(folder: Path, kafka: Kafka, database: Postgres, start: Start) -> None:
    environ = {URL: kafka.url, "STREAMFW_BROKERS__DEFAULT__CREATE_TOPICS": "true", "DATABASE_URL": database.dsn}
    source = folder / "copying.py"  # the server is shared with other tests
    name = f"events-{os.urandom(4).hex()}"
    source.write_text(source.read_text().replace('@subscriber("events"', f'@subscriber("{name}"'))
    publish = ("-m", "streamfw.cli", "publish", name, '{"n": 1}')
    sent = run(folder, *publish, "--count", "2500", "--key", "k", **environ).split()
    start(folder, "-m", "streamfw.cli", "run", "copying:app", **environ)

    async def stored() -> list[str]:
        connection = await database.connect()
        try:
            if await connection.fetchval("select to_regclass('event')") is None:
                return []
            return [row["id"] for row in await connection.fetch("select id from event where body->>'n' = '1'")]
        finally:
            await connection.close()

    eventually_blocking(lambda: sorted(asyncio.run(stored())) == sorted(sent), message="all messages are in the table")


@pytest.mark.parametrize("folder", ["deploy"], indirect=True)
def test_the_container_runs_and_is_healthy(folder: Path, start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    """No container runs here. What it would run does, without it."""
    text = (folder / "Dockerfile").read_text()
    command, check = (json.loads(found) for found in re.findall(r"^(?:  )?CMD (\[.*\])$", text, re.MULTILINE))
    port = free_port()
    monkeypatch.setenv(URL, "memory://")  # as a compose file sets it
    assert command[:2] == ["streamfw", "run"]
    start(folder, "-m", "streamfw.cli", *(word.replace("0.0.0.0:8080", f"127.0.0.1:{port}") for word in command[1:]))
    assert check[:2] == ["python", "-c"]
    probe = [sys.executable, "-c", check[2].replace("8080", str(port))]
    eventually_blocking(
        lambda: subprocess.run(probe, capture_output=True, timeout=PATIENCE).returncode == 0, 60, "it is healthy"
    )


@pytest.mark.parametrize("folder", ["deploy"], indirect=True)
@pytest.mark.parametrize("broker", ["postgres", "rabbitmq", "kafka"])
def test_the_compose_files_configure_the_app(folder: Path, broker: str) -> None:
    services = yaml.safe_load((folder / f"compose.{broker}.yaml").read_text())["services"]
    assert services.keys() == {"shop", broker}
    out = run(folder, "-m", "streamfw.cli", "check", "shop:app", **services["shop"]["environment"])
    assert f"@{broker}" in out or f"//{broker}" in out
