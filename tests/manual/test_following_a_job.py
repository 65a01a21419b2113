"""The websocket of docs/jobs/results.md, with a worker beside the web application."""

import asyncio
import importlib
import sys

import pytest
from starlette.websockets import WebSocketDisconnect

from tests.helpers import PATIENCE

from .test_docs import empty_directory  # noqa: F401
from .test_examples import URL
from .test_how_to import module_of


@pytest.mark.filterwarnings("ignore:Using `httpx` with `starlette.testclient`")
@pytest.mark.usefixtures("empty_directory")
async def test_a_browser_follows_an_export(monkeypatch: pytest.MonkeyPatch) -> None:
    from fastapi.testclient import TestClient  # its import may warn

    monkeypatch.setenv(URL, "sqlite:///shop.db")
    web = module_of("jobs/results", "web")
    del sys.modules["exports"]  # the worker has its own copy of the app, as in another process
    worker = importlib.import_module("exports").app

    with TestClient(web.api) as client:
        id = client.post("/exports", params={"pages": 3}).json()
        with client.websocket_connect(f"/exports/{id}") as socket:
            events = [socket.receive_json()]
            async with worker.running():
                while "file" not in events[-1]:
                    events.append(await asyncio.to_thread(socket.receive_json))
            with pytest.raises(WebSocketDisconnect):
                socket.receive_json()
    assert events[0] == {"state": "waiting", "progress": None}
    assert events[-2:] == [{"state": "done", "progress": {"percent": 50}}, {"file": "report.pdf"}]


@pytest.mark.usefixtures("empty_directory")
@pytest.mark.parametrize("is_known", [True, False])
async def test_the_endpoint_ends_with_its_browser(monkeypatch: pytest.MonkeyPatch, is_known: bool) -> None:
    """The test speaks ASGI, because `TestClient` cancels an endpoint that stays, and a real server waits for it."""
    monkeypatch.setenv(URL, "sqlite:///shop.db")
    web = module_of("jobs/results", "web")
    to_endpoint, to_browser = asyncio.Queue(), asyncio.Queue()

    async with web.app.running(subscribe=False), asyncio.timeout(PATIENCE):
        id = await web.start_export(3) if is_known else "unknown"
        scope = {"type": "websocket", "path": f"/exports/{id}", "headers": [], "query_string": b""}
        to_endpoint.put_nowait({"type": "websocket.connect"})
        endpoint = asyncio.create_task(web.api(scope, to_endpoint.get, to_browser.put))
        assert (await to_browser.get())["type"] == "websocket.accept"
        first = await to_browser.get()
        assert (first["type"], first.get("code")) == (
            ("websocket.send", None) if is_known else ("websocket.close", 1008)
        )
        to_endpoint.put_nowait({"type": "websocket.disconnect", "code": 1001})
        await endpoint
        assert not web.jobs._keeper().ledger._waiters._events
