"""``status`` and ``peek`` name a failing message, beside a real process."""

import json
from datetime import UTC, datetime
from pathlib import Path

import pytest

from tests.core.cli_rig import starting
from tests.core.kept_broker import runner
from tests.core.observe.http.test_http import port_of

SHOP = """
import asyncio
from streamfw import App, Backoff, subscriber

@subscriber("orders", ordered_by="key", backoff=Backoff(first=3600, max=3600))
async def ship(order: int) -> None:
    raise KeyError("tea")

@subscriber("bills")
async def bill(order: int) -> None:
    await asyncio.Event().wait()

async def lifespan(app):
    await app.publish("orders", 1, key="anna", message_id="first")
    await app.publish_many("bills", [1, 2])
    yield

app = App(ship, bill, name="default", broker="sqlite:///shop.db", lifespan=lifespan, drain_timeout=0)
"""


@pytest.mark.slow
def test_a_held_key_and_busy_workers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "300")
    run, broker = runner(), ("--broker", f"sqlite:///{tmp_path}/shop.db")
    (tmp_path / "shop.py").write_text(SHOP)
    with starting(tmp_path) as start:
        monkeypatch.setenv("STREAMFW_HTTP_TOKEN", "let-me-in")
        running = start("shop:app", "--http", "127.0.0.1:0", STREAMFW_HTTP_TOKEN="let-me-in")
        running.until_said("KeyError")
        live = ("status", *broker, "--process", port_of(running))
        # Until its handler counts as slow, `bills` is busy only while the process has the second message.
        running.until(lambda: "a handler has run for" in run(*live, "--json")[1], "a slow handler")
        running.until(lambda: [one["state"] for one in json.loads(run(*live, "--json")[1])] == ["busy", "held"], "both")
        out = run(*live)[1]
        (line,) = [one for one in out.splitlines() if "by a key" in one]
        assert line.startswith("orders (default) is held by a key. KeyError: 'tea'")
        assert "key 'anna' waits for a retry; attempt 2 is due in " in line and line.endswith(" for message first.")
        assert "bills (default) is busy. All workers are busy" in out
        assert running.end() == 0
    code, _, error = run(*live)
    assert code == 1
    assert "name the --http address of a running app" in error
    assert "held by a key. KeyError" in run("status", *broker)[1], "the broker has stored it"
    (retry,) = json.loads(run("peek", "orders", *broker, "--json")[1])
    assert (retry["id"], retry["attempt"], retry["body"]) == ("first", 2, "1")
    assert retry["error"].startswith("KeyError: 'tea'")
    assert datetime.fromisoformat(retry["due"]) > datetime.now(UTC)
    assert retry["due"] in run("peek", "orders", *broker)[1]
