"""The connections of a process that only publishes."""

import asyncio

import pytest

from streamfw import App
from streamfw.integrations.sync import SyncApp
from streamfw.jobs import Jobs
from streamfw_postgres.sessions.database import Database
from tests.helpers import eventually

from .kit import Target

SESSIONS = """select count(*) from pg_stat_activity
  where datname = current_database() and backend_type = 'client backend' and pid <> pg_backend_pid()"""


@pytest.fixture
def most(monkeypatch):
    """The highest number of sessions that were open together."""
    sessions, counts, connect = [], [], Database.connect

    async def counted(*arguments):
        sessions.append(session := await connect(*arguments))
        counts.append(sum(not one.is_closed() for one in sessions))
        return session

    monkeypatch.setattr(Database, "connect", counted)
    return lambda: max(counts)


@pytest.mark.sampled
@pytest.mark.parametrize("blocking", [False, True])
@pytest.mark.parametrize("default", ["another broker", "twin", "the store"])
async def test_at_most_three(url, sql, most, default, blocking):
    target, jobs = Target("a"), Jobs("work")
    brokers = (
        {"default": url} if default == "the store" else {"default": url if default == "twin" else target, "db": url}
    )
    app = App(name="web", brokers=brokers, store=list(brokers)[-1], components=[jobs])

    async def request(number):
        identity = await app.publish("work", number, key=str(number))
        await app.publish("nowhere", number, key=str(number), delay=0.001)
        await app.publish_unique("work", number, str(number), if_waiting="replace", delay=0.001)
        await jobs.publish_all("work", [number], then="done")
        assert await jobs.get(identity)

    async def requests():
        await asyncio.gather(*map(request, range(12)))
        if default == "another broker":
            await eventually(lambda: len(target.got) == 36 and len(target.refused) == 12)

    if blocking:
        web = SyncApp(app)
        await asyncio.to_thread(web.call, requests)
        await eventually(lambda: sql.fetchval(f"select ({SESSIONS}) <= 3"))
        await asyncio.to_thread(web.close)
    else:
        async with app.running():
            await requests()
            await eventually(lambda: sql.fetchval(f"select ({SESSIONS}) <= 3"))
    assert most() <= 3
