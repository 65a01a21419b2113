"""A transaction that publishes with a unique key, and then changes the message of that key."""

import sqlite3
from contextlib import closing

import psycopg
import pytest

from streamfw import App, subscriber
from tests.helpers import eventually


@pytest.fixture(params=["sqlite", "postgres", "mysql"])
def site(request, tmp_path):
    """The URL of a broker, and a function that connects to its database."""
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/q.db", lambda: sqlite3.connect(tmp_path / "q.db", timeout=60)
    if request.param == "mysql":
        mysql = request.getfixturevalue("mysql")
        return f"{mysql.url}?poll=0.05", lambda: mysql.connect(autocommit=False)
    request.getfixturevalue("migrated")
    dsn = request.getfixturevalue("database").dsn
    return dsn, lambda: psycopg.connect(dsn)


async def test_cancel_and_reschedule_reach_the_replacement(site):
    url, connect = site
    seen = []

    @subscriber("q", workers=1)
    async def work(text: str) -> None:
        seen.append(text)

    async with App(work, name="shop", broker=url).running() as app:
        for key in ("cancelled", "moved"):
            await app.publish_unique("q", "old", key, delay=600)
        with closing(connect()) as using:
            await app.publish_unique("q", "cancelled", "cancelled", if_waiting="replace", using=using)
            assert await app.cancel("q", unique_key="cancelled", using=using)
            await app.publish_unique("q", "moved", "moved", if_waiting="replace", delay=600, using=using)
            assert await app.reschedule("q", 0, unique_key="moved", using=using)
            using.commit()
        await eventually(lambda: seen)
        assert seen == ["moved"]
