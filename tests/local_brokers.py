"""The brokers that need no installed server: memory, SQLite and the embedded Postgres."""

from uuid import uuid4

import pytest

from streamfw.administration import Administration
from streamfw.broker import Subscription

on_databases = pytest.mark.parametrize("local_url", ["sqlite", "postgres"], indirect=True)
on_sqlite = pytest.mark.parametrize("local_url", ["sqlite"], indirect=True)


@pytest.fixture(params=["memory", "sqlite", "postgres"])
def local_url(request, tmp_path, migrated):
    """The URL of a new, empty broker of each kind."""
    if request.param == "memory":
        return f"memory://{uuid4().hex}"
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/queues.db?synchronous=normal"
    return request.getfixturevalue("database").dsn


async def add_groups(app, name, *groups):
    """Register groups that nobody reads."""
    for group in groups:
        source = await app.connection().open(Subscription(name, group))
        await source.close()


async def waiting(app, name, group="", broker="default"):
    """Return the messages that wait for a group."""
    return await Administration.of(app.connection(broker)).peek(Subscription(name, group), 10_000)
