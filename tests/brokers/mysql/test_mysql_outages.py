"""States of the server that are not the fault of a message."""

import asyncio

import asyncmy
import pytest

from streamfw import App, subscriber
from streamfw.jobs import JobFailed, Jobs
from streamfw_mysql import QueueTable
from tests.features.transactions.sites import Site
from tests.helpers import PATIENCE, eventually
from tests.services.mysql import own

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def server(services_directory):
    with own(services_directory, "--max-allowed-packet=1M") as server:
        yield server


@pytest.fixture
def site(server):
    with server.facts.temporary() as database:
        yield Site("mysql", database)


def app_on(site, handler, components, place):
    if place == "store":
        return App(
            handler, brokers={"default": "memory://", "db": site.with_options()}, store="db", components=components
        )
    return App(handler, name="default", broker=site.with_options(form=place), components=components)


WAYS = [("raw", "lease"), ("raw", "rowlock"), ("raw", "store"), ("async session", "lease"), ("session", "store")]


@pytest.mark.sampled
@pytest.mark.parametrize(("kind", "place"), WAYS)
async def test_a_read_only_server_uses_no_attempt(server, site, kind, place):
    calls = []

    async def work(n, access):
        if not calls:
            server.facts.sql("set global read_only = 1")
        calls.append(n)
        await access.write(n)

    async with (
        site.subscriber(kind, work, attempts=1) as (handler, components),
        app_on(site, handler, components, place).running() as app,
    ):
        try:
            await app.publish("orders", 1)
            handlers = app.connection("db" if place == "store" else "default").database.handlers
            await eventually(lambda: handlers.read_only)
            await asyncio.sleep(2)  # in which no handler may begin
        finally:
            server.facts.sql("set global read_only = 0")
        await eventually(site.sales)
    assert calls == [1, 1]


@pytest.mark.sampled
@pytest.mark.parametrize(("kind", "place"), WAYS)
async def test_a_shutdown_uses_no_attempt(site, kind, place):
    """The server sends this error just before it closes the connection."""
    calls = []

    async def work(n, access):
        calls.append(n)
        if len(calls) == 1:
            await access.execute("signal sqlstate '08S01' set mysql_errno = 1053")
        await access.write(n)

    async with (
        site.subscriber(kind, work, attempts=1) as (handler, components),
        app_on(site, handler, components, place).running() as app,
    ):
        await app.publish("orders", 1)
        await eventually(site.sales)


async def test_an_orderly_restart_uses_no_attempt(server, site):
    calls = []

    async def work(n, access):
        calls.append(n)
        if len(calls) == 1:
            await access.execute("insert into sale select 5 + sleep(600)")
        await access.write(n)

    async with (
        site.subscriber("raw", work, attempts=1) as (handler, _),
        App(handler, name="default", broker=site.with_options(lease=600)).running() as app,
    ):
        await app.publish("orders", 1)
        await eventually(lambda: site.sql("select 1 from information_schema.processlist where state = 'User sleep'"))
        await asyncio.to_thread(server.stop)
        await asyncio.to_thread(server.start)
        assert await eventually(site.sales) == [1]


async def test_a_row_from_before_a_restart_does_not_end_a_new_one_with_its_id(server, site):
    """The update stands for a crash that loses the last insert, so that the next one gets the same id."""
    site.sql("create table task (id int primary key, n int)")
    site.sql("insert into task values (1, 1)")
    calls, gate = [], asyncio.Event()

    @subscriber(QueueTable("task", id="id", form="rowlock"))
    async def handle(row: dict) -> None:
        calls.append(row["n"])
        await gate.wait()

    await eventually(lambda: int(site.sql("show global status like 'Uptime'")[0][1]) >= 3)  # it counts whole seconds
    async with App(handle, broker=site.with_options(lease=600)).running():
        await eventually(lambda: calls)
        server.stop()  # blocks the app, so that it does not claim the row again meanwhile
        server.start()
        site.sql("update task set n = 2")
        gate.set()
        await eventually(lambda: not site.sql("select 1 from task"))
    assert calls == [1, 2]


@pytest.mark.sampled
@pytest.mark.parametrize("transactional", [False, True])
async def test_only_its_job_suffers_from_a_result_beyond_the_packet_size(site, transactional):
    @subscriber("orders", transactional=transactional)
    async def render(size: int) -> str:
        return "x" * size

    jobs = Jobs("orders")
    async with App(render, name="default", broker=site.with_options(), components=[jobs]).running() as app:
        await app.publish("orders", 700_000, message_id="large")
        await app.publish("orders", 500_000, message_id="fits")
        with pytest.raises(JobFailed, match="max_allowed_packet"):
            await jobs.result("large", str, timeout=PATIENCE)
        assert len(await jobs.result("fits", str, timeout=PATIENCE)) == 500_000
        assert (await jobs.get("large")).state == "done"


@pytest.mark.sampled
@pytest.mark.parametrize("kind", ["raw", "session"])
@pytest.mark.parametrize("cause", ["another option", "another server"])
async def test_a_mistake_with_the_number_of_a_read_only_server_uses_its_attempts(site, kind, cause):
    calls = []
    text = "The server is running with the --{} option so it cannot execute this statement"

    async def work(n, access):
        calls.append(n)
        if cause == "another server":  # such as a replica, to which the handler has connected itself
            raise asyncmy.errors.OperationalError(1290, text.format("read-only"))
        message = text.format("secure-file-priv")
        await access.execute(f"signal sqlstate 'HY000' set mysql_errno = 1290, message_text = '{message}'")

    async with (
        site.subscriber(kind, work, attempts=1) as (handler, components),
        app_on(site, handler, components, "lease").running() as app,
    ):
        await app.publish("orders", 1)
        await eventually(lambda: len(calls) > 4 or not site.waiting("orders"))
    assert calls == [1]


@pytest.mark.sampled
@pytest.mark.parametrize("kind", ["raw", "async session"])
async def test_a_shutdown_within_a_task_group_uses_no_attempt(site, kind):
    calls = []

    async def work(n, access):
        calls.append(n)
        if len(calls) == 1:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(access.execute("signal sqlstate '08S01' set mysql_errno = 1053"))
        await access.write(n)

    async with site.subscriber(kind, work, attempts=1) as (handler, components):
        await site.handled(app_on(site, handler, components, "lease"), [1])
    assert site.sales() == [1]
