"""The dashboard as an ASGI application: its routes, and the checks before each of them."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import cached_property, partial
from typing import Final

from starlette.applications import Starlette
from starlette.datastructures import MutableHeaders, QueryParams
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import PlainTextResponse, RedirectResponse, Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles
from starlette.types import Message, Receive, Scope, Send

from streamfw.app import App
from streamfw.broker import Broker
from streamfw.errors import ConfigError

from .access import HEADERS, SESSION, Access
from .changes import CHANGES, Change
from .pages import PAGES
from .processes import Endpoint, Port, ThisProcess
from .rendering import templates
from .schedules import fire
from .selection import change_selected
from .service import service_of
from .site import Site

_CHANGES: Final[Mapping[str, Change]] = {
    **CHANGES,
    "retry-jobs": partial(change_selected, retry=True),
    "cancel-jobs": partial(change_selected, retry=False),
    "fire": fire,
}
_LARGEST: Final = 2 * 1024**2  # bytes of a form
_NEXT: Final = re.compile(r"[a-z]*(\?[\w%=&+.~-]*)?", re.ASCII)  # one of our pages, and no other site
_PATH: Final = re.compile(r"(/[\w~-][\w.~-]*)*/?", re.ASCII)
_LOCAL: Final = (
    "This dashboard answers only on its own machine, under the name localhost or 127.0.0.1, and not through a proxy.\n"
    "For other addresses, set a token and use --remote, or Dashboard(.., remote=True).\n"
)


class Dashboard:
    """The dashboard of an app or of a broker, as an ASGI application.

        web.mount("/streamfw", Dashboard(app))

    - `token`: needed for each change. The default is the app's setting ``http_token``. Without one, nothing can be
      changed.
    - `remote`: answer other machines and proxies too. Then every page needs the token.
    - `processes`: the addresses of ``streamfw run --http``, for rates and durations. An app that runs in this process
      is read directly.
    - `late`: seconds that a message may wait until its queue is pointed out.
    - `interval`: the least number of seconds between two readings.
    - `record`: also read while no page is open, so that the charts have no gaps. It begins with the server, or with
      the first request if the dashboard is mounted. Otherwise it connects to the brokers only while a page is open.
    - `path`: the path below which a proxy serves it, such as ``/queues``, whether the proxy removes it or not.

    Raises `ConfigError`.
    """

    def __init__(
        self,
        target: App | Broker,
        *,
        token: str | None = None,
        remote: bool = False,
        processes: Sequence[str] = (),
        late: float = 60.0,
        interval: float = 2.0,
        record: bool = False,
        path: str = "",
    ) -> None:
        given: object = target
        if not isinstance(given, App | Broker):
            raise ConfigError("dashboard", f"an App or a Broker is needed, not {type(given).__name__}")
        for option, seconds in (("late", late), ("interval", interval)):
            if not 0 < seconds < 10**9:
                raise ConfigError(option, f"{seconds!r}: a positive number of seconds is needed")
        if not _PATH.fullmatch(path):
            raise ConfigError("path", f"{path!r}: a path of letters, digits and -._~ is needed, as in /queues")
        self._record = record
        self._path = path.rstrip("/")
        of_app = target.settings.http_token if isinstance(target, App) else None
        self._target = target
        self._late = late
        self._interval = interval
        self._access = Access(token or of_app, remote)
        addresses = [processes] if isinstance(processes, str) else processes
        self._endpoints: list[Endpoint] = [Port(address, of_app or token) for address in addresses]
        if isinstance(target, App):
            self._endpoints.append(ThisProcess(target))
        templates()
        routes = [
            *(Route(f"/{name}", self._page) for name in PAGES),
            *(Route(f"/{name}", self._change, methods=["POST"]) for name in _CHANGES),
            Route("/login", self._login, methods=["GET", "POST"]),
            Route("/logout", self._logout, methods=["POST"]),
            Mount("/static", StaticFiles(packages=[("streamfw.dashboard", "static")])),
        ]
        self._web = Starlette(routes=routes, exception_handlers={HTTPException: self._error}, lifespan=self._lifespan)
        self._web.router.redirect_slashes = False

    @cached_property
    def _site(self) -> Site:
        """Created by the first request, because the app may get subscribers after it was mounted."""
        site = Site(service_of(self._target), self._access, self._endpoints, self._late, self._interval)
        for watcher in site.watchers:
            watcher.records = self._record
        return site

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer a request."""

        async def with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                MutableHeaders(scope=message).update(HEADERS)
            await send(message)

        if scope["type"] == "http" and self._path:
            below = f"{scope['path']}/".startswith(f"{self._path}/")
            inner = scope["path"].removeprefix(self._path) if below else scope["path"]
            scope = {**scope, "path": self._path + (inner or "/"), "root_path": self._path}
        refused = scope["type"] == "http" and not self._access.admits(Request(scope))
        await (PlainTextResponse(_LOCAL, 403) if refused else self._web)(scope, receive, with_headers)

    async def close(self) -> None:
        """Stop reading and disconnect now. Otherwise that happens when no page is open, or with the event loop."""
        if "_site" in vars(self):
            await asyncio.gather(*(watcher.close() for watcher in self._site.watchers))

    @asynccontextmanager
    async def _lifespan(self, web: Starlette) -> AsyncIterator[None]:
        for watcher in self._site.watchers if self._record else ():
            watcher.start()
        yield
        await self.close()

    def _may_read(self, request: Request) -> bool:
        return not self._access.remote or self._access.signed_in(request)

    async def _page(self, request: Request) -> Response:
        if not self._may_read(request):
            return self._site.bare_page(request, "login", 401, wrong=False, next=None)
        if self._access.is_foreign(request) and request.headers.get("sec-fetch-dest", "document") != "document":
            raise HTTPException(403, "Another site may link to this page, but not load it.")
        await self._site.look()
        return await PAGES[_last_part(request)](self._site, request)

    async def _change(self, request: Request) -> Response:
        form = await self._form(request)
        if not self._access.has_token:
            raise HTTPException(
                403, "This dashboard is read-only. To allow changes, start it with STREAMFW_HTTP_TOKEN."
            )
        if not self._access.may_change(request, form.get("form_key", "")):
            raise HTTPException(403, "A change needs the token. Sign in, and open the form again.")
        return await _CHANGES[_last_part(request)](self._site, request, form)

    async def _login(self, request: Request) -> Response:
        values = await self._form(request) if request.method == "POST" else request.query_params
        then = values.get("next", "") if _NEXT.fullmatch(values.get("next", "")) else ""
        if request.method != "POST":
            return self._site.bare_page(request, "login", wrong=False, next=then)
        if not self._access.is_token(values.get("token", "")):
            return self._site.bare_page(request, "login", 401, wrong=True, next=then)
        response = RedirectResponse(f"{self._site.root_of(request)}/{then}", 303)
        self._set_cookie(request, response, self._access.new_session(), SESSION)
        return response

    async def _logout(self, request: Request) -> Response:
        await self._form(request)
        self._access.sign_out(request)
        response = self._site.redirect(request, "")
        self._set_cookie(request, response, "", 0)
        return response

    def _set_cookie(self, request: Request, response: Response, value: str, seconds: int) -> None:
        name = self._access.cookie_name(request)
        root = self._site.root_of(request)
        secure = "https" in (request.scope["scheme"], request.headers.get("x-forwarded-proto"))
        path = None if root == "." else f"{root}/"  # without a path, the browser takes that of the form
        response.set_cookie(name, value, seconds, path=path, secure=secure, httponly=True, samesite="lax")

    async def _form(self, request: Request) -> QueryParams:
        if self._access.is_foreign(request):
            raise HTTPException(403, "This form was sent by another site. Nothing was changed.")
        body = bytearray()
        async for chunk in request.stream():
            body += chunk
            if len(body) > _LARGEST:
                raise HTTPException(413, "The form is too large.")
        return QueryParams(bytes(body))

    async def _error(self, request: Request, error: Exception) -> Response:
        assert isinstance(error, HTTPException)
        if not self._may_read(request):
            return self._site.bare_page(request, "error", error.status_code, error=error)
        return self._site.page(request, "error", error.status_code, error=error)


def _last_part(request: Request) -> str:
    path: str = request.scope["path"]
    return path.rpartition("/")[2].strip()
