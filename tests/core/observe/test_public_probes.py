"""A probe that may be public shows nothing of a message."""

import asyncio

import httpx
import pytest

from streamfw import App, Backoff, subscriber
from streamfw.broker import Health
from streamfw.dashboard.process_watcher import HttpEndpoint
from streamfw.integrations.asgi import health, liveness, readiness
from streamfw.observe.diagnosis import Diagnosis
from streamfw.observe.health import AppHealth
from streamfw.observe.http.server import SingleProcess, _make_asgi_app, serving
from tests.conformance.synthetic import PositionalBroker
from tests.helpers import eventually

TOKEN = "öpen-sesame"


@pytest.fixture(autouse=True)
def token_is_set(monkeypatch):
    monkeypatch.setenv("STREAMFW_HTTP_TOKEN", TOKEN)


async def bodies_of(app, sent_token, token=TOKEN):
    """Return the answer of each probe, and of /activity."""
    port = _make_asgi_app(SingleProcess(app, asyncio.get_running_loop()), token)
    routes = [(probe(app), "") for probe in (health, liveness, readiness)]
    routes += [(port, path) for path in ("health/live", "health/ready", "activity")]
    return [await body_of(web, path, sent_token) for web, path in routes]


async def body_of(web, path, token):
    headers = {} if token is None else {"authorization": f"Bearer {token}".encode()}
    async with httpx.AsyncClient(transport=httpx.ASGITransport(web)) as client:
        return (await client.get(f"http://localhost/{path}", headers=headers)).text


@pytest.mark.parametrize("part", ["error", "subscribers", "brokers", "components", "states"])
@pytest.mark.parametrize("ok", [True, False])
async def test_no_text_of_health_is_public(part, ok, monkeypatch):
    texts = {"error": "private", "states": {"a": Diagnosis("away", "private", ok)}}
    fields = {"subscribers": {}, part: texts.get(part, {"a": Health(ok, "private")})}
    monkeypatch.setattr(App, "health", lambda app: AppHealth(ok, **fields))
    async with App(broker="memory://").running() as app:
        assert ["private" in body for body in await bodies_of(app, None)] == [False] * 6
        assert ["private" in body for body in await bodies_of(app, TOKEN)] == [True] * 6


@pytest.mark.slow
async def test_a_crowded_subscriber_shows_only_its_state(monkeypatch):
    monkeypatch.setattr("streamfw.engine.runtime.pump_diagnosis.FULL_AFTER_SECONDS", 0)

    @subscriber("orders", ordered_by="key", held=5, attempts=None, backoff=Backoff(first=50, jitter=False))
    async def ship(item: str) -> None:
        raise ValueError("private error")

    async with App(ship, name="default", broker=PositionalBroker(), drain_timeout=0).running() as app:
        for number in range(200):
            await app.publish("orders", "tea", key="private key", message_id=f"private {number}")
        await eventually(lambda: not app.health().ok)
        for sent, expected in ((None, TOKEN), ("wrong", TOKEN), (None, None), (None, ""), ("", "")):
            bodies = await bodies_of(app, sent, expected)
            assert [("held" in body, "private" in body) for body in bodies] == [(True, False)] * 6
        assert all("private key" in body for body in await bodies_of(app, TOKEN))

        process = SingleProcess(app, asyncio.get_running_loop())
        assert "private" not in await body_of(_make_asgi_app(process, TOKEN), "metrics", None)
        with serving("127.0.0.1:0", process, TOKEN) as port:
            assert "private key" in str(await HttpEndpoint(str(port), TOKEN).reports())
            assert "private" not in str(await HttpEndpoint(str(port), None).reports())
