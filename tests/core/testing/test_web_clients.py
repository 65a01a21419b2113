"""The endpoints of a web application under a test app: they ask for jobs, and publish through the outbox."""

import asyncio
import warnings
from contextlib import nullcontext

import flask
import pytest
from fastapi import FastAPI, WebSocket
from httpx import ASGITransport, AsyncClient
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker
from sqlalchemy.pool import NullPool

from streamfw import App, subscriber
from streamfw.integrations.asgi import lifespan
from streamfw.integrations.sync import SyncApp
from streamfw.jobs import Jobs
from streamfw.outbox import Outbox
from streamfw.testing import SyncTestApp, TestApp
from tests.helpers import PATIENCE

with warnings.catch_warnings(action="ignore"):  # Starlette asks for httpx2
    from starlette.testclient import TestClient

LAYOUTS = ["one app", "shared jobs", "own jobs"]


@subscriber("doubles")
async def double(number: int) -> int:
    return 2 * number


def apps_of(layout, handler=double):
    """Return the worker's app, the web process's app, and the `Jobs` of the latter."""
    jobs = Jobs("doubles")
    worker_jobs = Jobs("doubles") if layout == "own jobs" else jobs
    worker = App(handler, name="shop", broker="memory://", components=[worker_jobs])
    if layout == "one app":
        return worker, worker, jobs
    return worker, App(name="shop", broker="memory://", components=[jobs]), jobs


def api_of(web, jobs):
    api = FastAPI(lifespan=lifespan(web))
    blocking = SyncApp(web, subscribe=False)

    @api.post("/async")
    async def start(delay: float = 0) -> str:
        return await web.publish("doubles", 2, delay=delay)

    @api.get("/async/{id}")
    async def state(id: str, in_transaction: bool = False) -> str | None:
        job = await jobs.get(id, using=object() if in_transaction else None)
        return job and job.state

    @api.get("/async/{id}/result")
    async def result(id: str, seconds: float = PATIENCE) -> int:
        return await jobs.result(id, int, timeout=seconds)

    @api.delete("/async/{id}")
    async def cancel(id: str) -> bool:
        return await jobs.cancel(id)

    @api.put("/async")
    async def start_set() -> str:
        return await jobs.publish_all("doubles", [1, 2], then="merge")

    @api.post("/def")
    def start_blocking(delay: float = 0) -> str:
        return blocking.publish("doubles", 2, delay=delay)

    @api.get("/def/{id}")
    def state_blocking(id: str, in_transaction: bool = False) -> str | None:
        job = blocking.jobs.get(id, using=object() if in_transaction else None)
        return job and job.state

    @api.get("/def/{id}/result")
    def result_blocking(id: str, seconds: float = PATIENCE) -> int:
        return blocking.jobs.result(id, int, timeout=seconds)

    @api.delete("/def/{id}")
    def cancel_blocking(id: str) -> bool:
        return blocking.jobs.cancel(id)

    @api.put("/def")
    def start_set_blocking() -> str:
        return blocking.jobs.publish_all("doubles", [1, 2], then="merge")

    @api.get("/ask")
    async def ask() -> int:
        return await web.request("doubles", 4, int, timeout=PATIENCE)

    @api.websocket("/watch/{id}")
    async def watch(socket: WebSocket, id: str) -> None:
        await socket.accept()
        async for job in jobs.watch(id, timeout=PATIENCE):
            await socket.send_text(job.state)

    return api


@pytest.mark.slow
@pytest.mark.parametrize("path", ["/async", "/def"])
@pytest.mark.parametrize("has_lifespan", [False, True])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_an_endpoint_sees_the_jobs_of_the_test_app(layout, has_lifespan, path):
    worker, web, jobs = apps_of(layout)
    client = TestClient(api_of(web, jobs))
    with SyncTestApp(worker) as tb, client if has_lifespan else nullcontext():
        assert client.get(f"{path}/unknown").json() is None
        job, delayed = [client.post(path, params={"delay": delay}).json() for delay in (0, 3600)]
        job_set = client.put(path).json()
        assert client.get(f"{path}/{job}").json() == "waiting"
        assert client.delete(f"{path}/{delayed}").json() is True
        tb.settle()
        for query in ({}, {"in_transaction": True}):
            states = [client.get(f"{path}/{id}", params=query).json() for id in (job, delayed, f"{job_set}.1")]
            assert states == ["done", "cancelled", "done"]
        assert client.get(f"{path}/{job}/result").json() == 4
        assert client.get(f"{path}/{client.post(path).json()}/result").json() == 4, "the wait lets the handler run"
        assert client.get("/ask").json() == 8


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_websocket_follows_a_job(layout):
    @subscriber("doubles")
    def blocking(number: int) -> None: ...

    worker, web, jobs = apps_of(layout, blocking)
    with SyncTestApp(worker) as tb, TestClient(api_of(web, jobs)) as client:
        with client.websocket_connect(f"/watch/{client.post('/async').json()}") as socket:
            assert socket.receive_text() in ("waiting", "running")
            tb.settle()
            while (state := socket.receive_text()) == "running":
                pass
        assert state == "done"


@pytest.mark.parametrize("path", ["/async", "/def"])
def test_a_wait_for_a_blocking_handler_says_why_it_is_in_vain(path):
    @subscriber("doubles")
    def blocking(number: int) -> int:
        return 2 * number

    worker, web, jobs = apps_of("shared jobs", blocking)
    client = TestClient(api_of(web, jobs))
    with SyncTestApp(worker) as tb:
        job = client.post(path).json()
        with pytest.raises(TimeoutError, match=r"call tb.settle\(\) first"):
            client.get(f"{path}/{job}/result", params={"seconds": 0.01})
        tb.settle()
        assert client.get(f"{path}/{job}/result").json() == 4


@pytest.mark.parametrize("layout", LAYOUTS)
async def test_an_endpoint_under_an_async_test_app(layout):
    worker, web, jobs = apps_of(layout)
    client = AsyncClient(transport=ASGITransport(api_of(web, jobs)), base_url="http://test")
    async with TestApp(worker) as tb, client:
        job = await tb.publish("doubles", 3)
        assert (await client.get(f"/async/{job}/result")).json() == 6


@pytest.mark.parametrize("layout", LAYOUTS)
def test_the_views_of_flask(layout):
    @subscriber("doubles")
    def blocking(number: int) -> int:
        return 2 * number

    worker, web, jobs = apps_of(layout, blocking)
    events = SyncApp(web, subscribe=False)
    site = flask.Flask(__name__)
    site.testing = True
    site.add_url_rule("/result/<id>", "result", lambda id: [events.jobs.result(id, int)])

    @site.get("/state/<id>")
    async def state(id):
        return (await jobs.get(id)).state

    with SyncTestApp(worker) as tb:
        job = tb.publish("doubles", 2)
        assert site.test_client().get(f"/state/{job}").text == "waiting"
        assert site.test_client().get(f"/result/{job}").json == [4]


# -- the outbox


def shop(url="memory://", **options):
    @subscriber("orders")
    async def ship(order: int) -> None: ...

    brokers = {"default": "memory://", "db": url}
    return App(ship, name="shop", brokers=brokers, store="db", components=[Jobs("orders")], **options)


def orders_in(tb):
    return [record.value for record in tb.published("orders")]


@pytest.fixture
def url(tmp_path):
    return f"sqlite:///{tmp_path}/shop.db"


@pytest.mark.slow
@pytest.mark.parametrize("live", [False, True])
@pytest.mark.parametrize("kind", ["session", "scoped", "connection"])
def test_a_message_counts_once_from_its_commit_on(url, kind, live):
    engine = create_engine(url, poolclass=NullPool)
    events = SyncApp(app := shop(url))
    scoped = scoped_session(sessionmaker(engine))
    with SyncTestApp(app, live=live) as tb, engine.connect() if kind == "connection" else scoped() as caller:
        using = scoped if kind == "scoped" else caller
        gone = [events.publish("orders", 1, using=using), events.publish("orders", 2, delay=60, using=using)]
        caller.rollback()
        kept = events.publish("orders", 3, key="k", headers={"tenant": "a"}, using=using)
        for order, is_kept in ((4, False), (5, True)):
            savepoint = caller.begin_nested()
            events.publish("orders", order, using=using)
            (savepoint.commit if is_kept else savepoint.rollback)()
        caller.commit()
        with caller.begin_nested():
            events.publish("orders", 6, using=using)
        caller.rollback()

        (record,) = tb.assert_published("orders", 3, times=1)
        assert (record.broker, record.message.message_id, record.message.headers["tenant"]) == ("default", kept, "a")
        # sqlite3 sends no BEGIN before a savepoint, so there its release is a commit.
        committed = [3, 5, 6] if live else [3, 5]
        assert orders_in(tb) == committed
        tb.settle()
        assert orders_in(tb) == committed
        assert sorted(record.value for record in tb.received("orders")) == committed
        assert [events.jobs.get(job) for job in gone] == [None, None]


@pytest.mark.parametrize("live", [False, True])
@pytest.mark.parametrize("relay", [False, True])
async def test_an_async_test_app_sees_the_outbox_too(url, relay, live):
    engine = create_async_engine(url.replace("sqlite:", "sqlite+aiosqlite:"), poolclass=NullPool)
    app = shop(url, outbox=Outbox(relay=relay))
    async with TestApp(app, live=live) as tb, AsyncSession(engine) as session:
        for order, end in enumerate([session.rollback, session.commit, session.close, session.commit]):
            await app.publish("orders", order, using=session)
            await end()
        assert orders_in(tb) == [1, 3]
        await tb.settle()
        assert orders_in(tb) == [1, 3]


async def test_a_relay_that_is_quicker_than_the_assertion_adds_nothing(url):
    engine = create_engine(url, poolclass=NullPool)
    async with TestApp(app := shop(url), live=True) as tb:
        with Session(engine) as session, session.begin():
            await app.publish("orders", 1, using=session)
        async with asyncio.timeout(PATIENCE):
            while not tb.received("orders"):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        await tb.settle()
        assert orders_in(tb) == [1]


@pytest.mark.slow
@pytest.mark.parametrize("live", [False, True])
@pytest.mark.parametrize("has_lifespan", [False, True])
def test_a_web_process_with_a_store_and_sessions(url, has_lifespan, live):
    jobs = Jobs("orders")
    web = App(name="shop", brokers={"default": "memory://", "db": url}, store="db", components=[jobs])
    new_session = sessionmaker(create_engine(url, poolclass=NullPool))
    api = FastAPI(lifespan=lifespan(web))

    @api.post("/orders/{order}")
    async def place(order: int, commits: bool) -> str:
        with new_session() as session:
            job = await web.publish("orders", order, using=session)
            assert (await jobs.get(job, using=session)).state == "waiting"
            (session.commit if commits else session.rollback)()
        return job

    @api.get("/jobs/{id}")
    async def state(id: str) -> str | None:
        job = await jobs.get(id)
        return job and job.state

    client = TestClient(api)
    with SyncTestApp(shop(url), live=live) as tb, client if has_lifespan else nullcontext():
        assert web.health().ok == (has_lifespan and not live), "its relay must not compete with the test app's"
        ids = [client.post(f"/orders/{order}", params={"commits": order == 2}).json() for order in (1, 2)]
        assert orders_in(tb) == [2]
        tb.settle()
        assert [client.get(f"/jobs/{id}").json() for id in ids] == [None, "done"]
        assert orders_in(tb) == [2]


def test_a_rollback_takes_back_only_its_own_messages():
    app = App(double)
    with SyncTestApp(app) as tb, Session() as session:
        tb.publish("doubles", 1, message_id="same")
        tb.publish("doubles", 2, message_id="same", using=session)
        tb.clear()
        session.rollback()
        tb.publish("doubles", 3)
        tb.settle()
        assert [record.value for record in tb.published("doubles")] == [3]
        assert sorted(record.value for record in tb.received(double)) == [1, 3]
