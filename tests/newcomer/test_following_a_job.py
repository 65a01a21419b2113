"""The websocket of docs/jobs/results.md, with a worker beside the web application."""

import asyncio
import importlib
import sys

import pytest
from starlette.websockets import WebSocketDisconnect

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
