"""A small shop, and a visitor of its dashboard over HTTP."""

import asyncio
import html
import re
from contextlib import asynccontextmanager

import httpx
import uvicorn

from streamfw import App, subscriber
from streamfw.contracts.administration import Administration
from streamfw.dashboard import Dashboard
from streamfw.jobs import Finished, Jobs, Progress
from streamfw.observe.http.server import listen_on
from tests.helpers import eventually

TOKEN = "open-sesame-0815"
HOSTILE_TEXT = "<script>[bold]\x1b[2J\x9b\u202e\"'"


def shop(broker, name="orders", group="shop"):
    """An app whose handler raises its payload while it is in `app.failing`, and notes the others in `app.handled`."""
    handled, failing = [], {"no stock", "no card"}

    @subscriber(name, attempts=1)
    async def ship(order: str) -> None:
        if order.startswith("!"):
            raise ValueError(order)
        if order == "no card" and order in failing:  # each place is a group of errors
            raise ValueError(order)
        if order in failing:
            raise ValueError(order)
        handled.append(order)

    app = App(ship, name=group, broker=broker, durations=True)
    app.handled, app.failing = handled, failing
    return app


def workshop(broker):
    """An app with `app.jobs`. Its handler fails for "!..", and sets `app.interrupted` when "hold" is cancelled."""
    jobs, interrupted = Jobs("parts"), asyncio.Event()

    @subscriber("parts", attempts=1)
    async def make(part: str, progress: Progress) -> object:
        progress.report("half")
        if part == "hold":
            try:
                await asyncio.Event().wait()
            finally:
                interrupted.set()
        if part.startswith("!"):
            raise ValueError(part)
        return b"\xff\0" if part == "bytes" else {"made": part}

    @subscriber("assemble")
    async def assemble(finished: Finished[None]) -> int:
        return len(finished.done)

    app = App(make, assemble, name="workshop", broker=broker, components=[jobs])
    app.jobs, app.interrupted = jobs, interrupted
    return app


async def with_jobs(app):
    """Give a workshop jobs of each kind, and return their ids."""
    ids = {
        "done": await app.publish("parts", HOSTILE_TEXT),
        "bytes": await app.publish("parts", "bytes"),
        "dead": await app.publish("parts", f"!{HOSTILE_TEXT}", message_id=HOSTILE_TEXT),
        "waiting": await app.publish("parts", "later", delay=600),
        "set": await app.jobs.publish_all("parts", ["good", f"!{HOSTILE_TEXT}"], then="assemble"),
    }
    await app.jobs.result(ids["set"], int, timeout=None)
    return ids


async def letters_of(app, name="orders.dead"):
    return await (await Administration.of(app.connection()).dead_letters(name)).list(1000)


async def fail(app, *orders, name="orders", **options):
    """Publish orders, and wait until they are dead letters."""
    before = len(await letters_of(app, f"{name}.dead"))
    for order in orders:
        await app.publish(name, order, **options)

    async def dead():
        return len(await letters_of(app, f"{name}.dead")) == before + len(orders)

    await eventually(dead)


def text_of(page):
    return " ".join(html.unescape(re.sub(r"<[^>]*>", " ", page.text)).split())


def resolved(page, link):
    """Return a link of a page as a path from the server's root, as a browser resolves it."""
    if link.startswith("#"):
        return link
    url = page.url.join(link)
    return url.raw_path.decode() + (f"#{url.fragment}" if url.fragment else "")


def links_of(page, label):
    links = re.findall(rf'<a [^>]*href="([^"]*)"[^>]*>(?:<code>)?{label}', page.text)
    return [resolved(page, html.unescape(link)) for link in links]


def form_of(page, action, with_page_id=False):
    """Return the path and the fields of a form. Without the page's id, each request with them counts as a new one."""
    path, inner = re.search(
        rf'<form method="post" action="([^"]*/{action})"[^>]*>(.*?)</form>', page.text, re.S
    ).groups()
    fields = {name: html.unescape(value) for name, value in re.findall(r'name="(\w+)" value="([^"]*)"', inner)}
    if not with_page_id:
        fields.pop("page_id", None)
    return resolved(page, path), fields


class Visitor(httpx.AsyncClient):
    async def sign_in(self, root=""):
        assert (await self.post(f"{root}/login", data={"token": TOKEN}, follow_redirects=False)).status_code == 303

    async def sees(self, path, *words):
        """Return a page as soon as it has these words."""
        last = ""

        async def page():
            nonlocal last
            last = text_of(found := await self.get(path))
            return found if all(word in last for word in words) else None

        try:
            return await eventually(page)
        except AssertionError:
            raise AssertionError(f"{path} lacks {words}: {last}") from None

    async def submit(self, page, action):
        path, values = form_of(page, action)
        return await self.post(path, data=values)

    async def confirmation(self, verb, name="orders.dead", error=0):
        """Open the confirmation of one group of errors."""
        page = await self.get("/letters", params={"name": name})
        return await self.get(links_of(page, rf"{verb} \d")[error])


def visitor_of(web, host="localhost:8090", client="127.0.0.1"):
    transport = httpx.ASGITransport(web, client=(client, 50000))
    return Visitor(transport=transport, base_url=f"http://{host}", follow_redirects=True)


@asynccontextmanager
async def visiting(target, signed_in=True, **options):
    dashboard = Dashboard(target, **{"token": TOKEN, "interval": 0.05, **options})
    try:
        async with visitor_of(dashboard) as visitor:
            visitor.dashboard = dashboard
            if signed_in:
                await visitor.sign_in()
            yield visitor
    finally:
        await dashboard.close()


@asynccontextmanager
async def served(web):
    """Serve on a free port, and yield the URL."""
    with listen_on("127.0.0.1", 0) as socket:
        server = uvicorn.Server(uvicorn.Config(web, log_config=None, ws="none", timeout_graceful_shutdown=5))
        task = asyncio.create_task(server._serve([socket]))  # `serve` would take over the signals
        await eventually(lambda: server.started)
        try:
            yield f"http://127.0.0.1:{socket.getsockname()[1]}"
        finally:
            server.should_exit = True
            await task
