"""The columns `input` and `history`, on the tables of 2c68d70f, which lack them, and beside a supported release."""

import asyncio
import sqlite3
from contextlib import closing

import psycopg
import pytest

from streamfw import App
from streamfw.errors import BrokerRefused
from streamfw.jobs import Jobs
from tests.features.jobs.kit import Detailed

from .conftest import HERE, only

# In one worker, each release is unpacked and compiled once.
pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("releases")]


def database_of(kind, request):
    """Return the URL of an empty database, that URL without migrations, and a function that connects."""
    if kind == "sqlite":
        path = request.getfixturevalue("tmp_path") / "q.db"
        return f"sqlite:///{path}", None, lambda: sqlite3.connect(path)
    if kind == "mysql":
        mysql = request.getfixturevalue("mysql")
        return mysql.url, f"{mysql.url}?auto_migrate=false", lambda: mysql.connect(autocommit=False)
    dsn = request.getfixturevalue("database").dsn
    return f"{dsn}{'&' if '?' in dsn else '?'}auto_migrate=true", dsn, lambda: psycopg.connect(dsn)


async def run_a_job_in(release, url, *waiting):
    """Return the id of a job that the release has published and handled, after the `waiting` ones."""
    return (await asyncio.to_thread(release.then, HERE / "details_beside.py", url, *waiting)).strip()


@pytest.mark.cases("repetition", kind="mysql")  # another database
@only("2c68d70f")
@pytest.mark.parametrize("kind", ["sqlite", "mysql", "postgres"])
async def test_details_need_their_migration(release, kind, request):
    url, unmigrated, connect = database_of(kind, request)
    old, plain, jobs = await run_a_job_in(release, url), Jobs("work"), Detailed("work")
    web = App(broker=unmigrated or url, components=[jobs])
    web.build()
    with closing(connect()) as using, pytest.raises(BrokerRefused, match=r"`history` and `input`.*manage.py migrate"):
        await jobs.details(old, using=using)
    if unmigrated is not None:
        with closing(connect()) as using, pytest.raises(BrokerRefused, match=f"streamfw {kind} migrate"):
            await web.publish("work", 3, using=using)
        for app in (web, App(broker=unmigrated, components=[plain])):
            with pytest.raises(BrokerRefused, match=f"streamfw {kind} migrate"):
                async with app.running():
                    pass

    async with App(broker=url, components=[jobs]).running():
        found = await jobs.details(old)
    assert (found.input, found.result, found.history) == (None, b"2", [])


@pytest.mark.cases("repetition", kind="mysql")  # another database
@pytest.mark.parametrize("kind", ["sqlite", "mysql", "postgres"])
async def test_a_release_without_details_ends_a_job_and_keeps_its_input(release, kind, request):
    url = database_of(kind, request)[0]
    jobs = Detailed("work")
    async with App(broker=url, components=[jobs]).running() as app:
        new = await app.publish("work", 4)
        old = await run_a_job_in(release, url, new)
        found = [await jobs.details(id) for id in (new, old)]
    assert [(one.input, one.result, one.history) for one in found] == [(b"4", b"5", []), (None, b"2", [])]


@pytest.mark.postgres
@pytest.mark.usefixtures("migrated")
async def test_a_watcher_sees_the_end_of_a_job_in_a_release_that_notifies_nobody(release, database):
    jobs = Jobs("work")
    async with App(broker=database.dsn, components=[jobs]).running() as app:
        id = await app.publish("work", 4)
        changes = jobs.watch(id)
        assert (await anext(changes)).state == "waiting"
        worker = asyncio.create_task(run_a_job_in(release, database.dsn, id))
        assert [job.state async for job in changes][-1] == "done"
        assert await jobs.result(await worker, int) == 2
