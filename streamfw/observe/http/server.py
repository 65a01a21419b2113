"""The port of ``streamfw run --http``.

    GET  /health/live                       200 while each process answers and is not stalled
    GET  /health/ready                      200 while every process can consume and publish
    GET  /metrics                           Prometheus's text format
    GET  /activity                          health and counters of each process as JSON, for the dashboard
    POST /subscribers/NAME/pause, /resume   with the header "Authorization: Bearer TOKEN"

It runs in a thread with its own event loop, so it also answers while a handler blocks the app.
"""

from __future__ import annotations

import asyncio
import hmac
import logging
import socket
import threading
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final, Protocol

import msgspec

from streamfw.errors import ConfigError, StreamError
from streamfw.observe.health import without_messages
from streamfw.util.program import program

from .hosts import host_of, is_address, is_loopback
from .reports import Report, ServedApp, metrics_text, report_of, require_packages

if TYPE_CHECKING:
    from starlette.applications import Starlette
    from starlette.requests import Request
    from starlette.responses import Response


logger = logging.getLogger("streamfw")
_END: Final = 5.0  # seconds for the last answers


class Processes(Protocol):
    """The processes of an app. The server calls these methods in its own event loop."""

    async def reports(self) -> Mapping[str, Report]:
        """Return the reports of the processes that run the app, by the numbers of the workers."""
        ...

    async def set_paused(self, subscriber: str, paused: bool) -> None:
        """Pause or resume a subscriber in every process. Raises `ValueError` for an unknown one, and `StreamError`."""


class OneProcess:
    """An app that runs in the event loop `loop` of this process."""

    def __init__(self, app: ServedApp, loop: asyncio.AbstractEventLoop) -> None:
        self._app = app
        self._loop = loop

    async def reports(self) -> Mapping[str, Report]:
        """See `Processes`."""
        return {"": await asyncio.to_thread(report_of, self._app, self._loop)}

    async def set_paused(self, subscriber: str, paused: bool) -> None:
        """See `Processes`."""
        work = self._app.pause(subscriber) if paused else self._app.resume(subscriber)
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, self._loop))


def _is_paused(subscriber: str, reports: Mapping[str, Report]) -> bool:
    handlers = [one.handler for report in reports.values() for one in report.activity.subscribers if one.paused]
    return any(subscriber in (handler, handler.rpartition(".")[2]) for handler in handlers)


def address_of(text: str) -> tuple[str, int]:
    """Return host and port of ``HOST:PORT`` or ``PORT``, which means this machine only. Raises `ConfigError`."""
    host, _, port = text.rpartition(":")
    if not port.isdecimal() or not int(port) < 2**16:
        raise ConfigError("http", f"{text!r}: an address and a port are needed, as in 127.0.0.1:8080")
    return host.strip("[]") or "127.0.0.1", int(port)


@contextmanager
def serving(address: str, processes: Processes, token: str | None) -> Generator[int, None, None]:
    """Serve `processes` at `address` while the context lasts. Yield the port. Without a `token`, subscribers cannot be
    paused. Raises `ConfigError` if the address cannot be used or a package is missing."""
    require_packages()
    import uvicorn

    host, port = address_of(address)
    listening = listening_at(host, port)
    config = uvicorn.Config(
        _application(processes, token, is_loopback(listening.getsockname()[0])),
        log_config=None,
        log_level="warning",
        access_log=False,
        lifespan="off",
        loop="asyncio",
        timeout_graceful_shutdown=1,
    )
    server = uvicorn.Server(config)
    thread = threading.Thread(target=server.run, kwargs={"sockets": [listening]}, name="streamfw-http", daemon=True)
    thread.start()
    port = listening.getsockname()[1]
    logger.info("health and metrics at http://%s:%d", f"[{host}]" if ":" in host else host, port)
    try:
        yield port
    finally:
        server.should_exit = True
        thread.join(_END)
        listening.close()


def listening_at(host: str, port: int) -> socket.socket:
    """Return a socket that accepts connections. Raises `ConfigError`."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        return socket.create_server((host, port), family=family)
    except OSError as error:
        raise ConfigError("http", f"{host}:{port} cannot be used: {error.strerror or error}") from error


def _application(processes: Processes, token: str | None, local: bool) -> Starlette:
    from starlette.applications import Starlette
    from starlette.responses import JSONResponse, Response
    from starlette.routing import Route

    async def live(request: Request) -> Response:
        reports = await processes.reports()
        ok = all(one.responds and not one.health.is_stalled for one in reports.values())
        return answer(request, ok, reports)

    async def ready(request: Request) -> Response:
        reports = await processes.reports()
        ok = bool(reports) and all(one.responds and one.health.ok for one in reports.values())
        return answer(request, ok, reports)

    def answer(request: Request, ok: bool, reports: Mapping[str, Report]) -> Response:
        found = [
            {"worker": worker or None, **_facts(one, may_see_messages(request))} for worker, one in reports.items()
        ]
        return JSONResponse({"ok": ok, "processes": found}, 200 if ok else 503)

    async def metrics(request: Request) -> Response:
        text = await asyncio.to_thread(metrics_text, await processes.reports())
        return Response(text, media_type="text/plain; version=0.0.4; charset=utf-8")

    def has_token(request: Request) -> bool:
        given = request.headers.get("authorization", "").removeprefix("Bearer ")
        return token is not None and hmac.compare_digest(given.encode(), token.encode())

    def may_see_messages(request: Request) -> bool:
        # A dashboard on another machine may use any name. Unlike every browser, it sends none of these headers.
        program = not local and not any(name in request.headers for name in ("user-agent", "accept", "accept-language"))
        return is_address(host_of(request.headers.get("host", ""))) or program or has_token(request)

    async def activity(request: Request) -> Response:
        if not may_see_messages(request):
            return JSONResponse({"error": "ask for localhost or an IP address, or send the token (http_token)"}, 403)
        reports = [msgspec.structs.replace(one, metrics=[]) for one in (await processes.reports()).values()]
        return Response(msgspec.json.encode(reports), media_type="application/json")

    async def change(request: Request) -> Response:
        if token is None:
            return JSONResponse({"error": "set http_token (STREAMFW_HTTP_TOKEN) to pause subscribers here"}, 403)
        if not has_token(request):
            return JSONResponse({"error": "the token is missing or wrong"}, 401)
        name = request.path_params["name"]
        verb = request.path_params["verb"]
        if verb not in ("pause", "resume"):
            return JSONResponse({"error": f"pause or resume, not {verb}"}, 404)
        try:
            await processes.set_paused(name, verb == "pause")
        except ValueError as error:
            return JSONResponse({"error": str(error)}, 404)
        except StreamError as error:
            return JSONResponse({"error": str(error)}, 503)
        if verb == "resume" and _is_paused(name, await processes.reports()):
            reason = f"its group is paused in all processes, until `{program()} resume NAME`"
            return JSONResponse({"subscriber": name, "paused": True, "reason": reason})
        return JSONResponse({"subscriber": name, "paused": verb == "pause"})

    return Starlette(
        routes=[
            Route("/health/live", live),
            Route("/health/ready", ready),
            Route("/metrics", metrics),
            Route("/activity", activity),
            Route("/subscribers/{name}/{verb}", change, methods=["POST"]),
        ]
    )


def _facts(report: Report, with_reasons: bool) -> dict[str, Any]:
    """Return the health of a process. Details appear only for what is not healthy or paused, and states only for
    subscribers that are neither idle nor working. Their reasons name keys and errors of messages."""
    health = report.health
    states = health.notable_states(with_reasons)
    details = {
        kind: {name: one.detail for name, one in found.items() if one.detail}
        for kind, found in (
            ("subscribers", health.subscribers if with_reasons else without_messages(health)),
            ("brokers", health.brokers),
            ("components", health.components),
        )
    }
    return {
        "pid": report.pid,
        "responds": report.responds,
        "ready": health.ok,
        "error": health.error,
        **{kind: found for kind, found in {**details, "states": states}.items() if found},
    }
