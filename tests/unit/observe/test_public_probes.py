"""A probe that may be public shows nothing of a message."""

import httpx

from streamfw import App, Backoff, subscriber
from streamfw.integrations.asgi import health, liveness, readiness
from streamfw.observe.http.server import Report, _make_asgi_app
from streamfw.testing.synthetic import PositionalBroker
from tests.helpers import eventually


async def body_of(web, url):
    async with httpx.AsyncClient(transport=httpx.ASGITransport(web)) as client:
        return (await client.get(url)).text


async def test_a_crowded_subscriber_shows_only_its_state(monkeypatch):
    monkeypatch.setattr("streamfw.engine.runtime.pump_diagnosis.FULL_AFTER_SECONDS", 0)

    @subscriber("orders", ordered_by="key", held=5, attempts=None, backoff=Backoff(first=50, jitter=False))
    async def ship(item: str) -> None:
        raise ValueError("private error")

    class Processes:
        async def reports(self):
            return {"": Report(1, True, app.health(), [])}

    async with App(ship, name="default", broker=PositionalBroker(), drain_timeout=0).running() as app:
        for number in range(200):
            await app.publish("orders", "tea", key="private key", message_id=f"private {number}")
        await eventually(lambda: not app.health().ok)
        port = _make_asgi_app(Processes(), None, is_local=True)
        bodies = [await body_of(probe(app), "http://shop.test") for probe in (health, liveness, readiness)]
        bodies += [await body_of(port, f"http://shop.test/health/{path}") for path in ("live", "ready")]
        assert [("held" in body, "private" in body) for body in bodies] == [(True, False)] * 5
        assert "private key" in await body_of(port, "http://localhost/health/ready")
