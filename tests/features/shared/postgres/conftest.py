from contextlib import AsyncExitStack

import pytest

from streamfw.brokerkit.shared.reader import SharedReader
from streamfw.contracts.store.journals import JournalStore
from streamfw.testing.conformance._kit import outgoing
from streamfw_postgres import Log, PostgresBroker
from tests.brokers.postgres.conftest import walks_count_as_quick  # noqa: F401


class Site:
    """Readers of the log "jobs", each on a connection of its own."""

    def __init__(self, database, stack):
        self.database, self._stack = database, stack

    def broker(self, **options):
        return PostgresBroker(self.database.dsn, auto_migrate=True, **options)

    async def connect(self, **options):
        return await self._stack.enter_async_context(self.broker(**options).connect())

    async def reader(self, group="g", poll=None, **options):
        self.connection = await self.connect(poll=poll)
        log = await self.connection.open_log(Log("jobs", **options))
        reader, self.table = await SharedReader.open(log, JournalStore.of(self.connection), group), log.table
        self._stack.push_async_callback(reader.close)
        return reader

    async def send(self, *texts, tokens=(), **fields):
        """The first letter of a text is its key."""
        return await self.table.append([outgoing("jobs", one.encode(), key=one[0], **fields) for one in texts], tokens)


@pytest.fixture
async def site(database, migrated):
    async with AsyncExitStack() as stack:
        site = Site(database, stack)
        site.sql = await database.connect()
        stack.push_async_callback(site.sql.close)
        yield site
