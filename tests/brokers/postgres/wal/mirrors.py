"""A subscriber that notes its changes, and ways to wait for it and to follow its errors."""

import pytest

from streamfw import subscriber
from streamfw.errors import BrokerRefused
from streamfw_postgres import Change, Wal
from tests.helpers import eventually

from .kit import app_of

SLOTS = "pg_replication_slots where database = current_database()"
newest = pytest.mark.parametrize("server", ["database"], indirect=True)


class Follower:
    """Runs subscribers of one table. `before` is awaited before each change is noted."""

    def __init__(self, server, table="orders", before=None, **options):
        self.server, self.table, self.before, self.options = server, table, before, options
        self.seen = []

    def running(self, **options):
        @subscriber(Wal(self.table, **self.options | options), ordered_by="key", workers=4)
        async def handle(change: Change) -> None:
            if self.before is not None:
                await self.before(change)
            self.seen.append(change)

        return app_of(self.server, handle).running()

    @property
    def ids(self):
        return sorted(change.after["id"] for change in self.seen if change.after)

    async def run(self, sql, statement="select", **options):
        """Execute a statement while it runs, and wait for everything."""
        async with self.running(**options):
            await sql.execute(statement)
            await caught_up(sql)
            if (self.options | options).get("snapshot"):
                await eventually(lambda: sql.fetchval("select bool_and(finished) from streamfw.table_copy"), 60)

    async def refused(self, said):
        """Return the error that ends it."""
        with pytest.raises(BrokerRefused, match=said) as caught:
            async with self.running() as app:
                await eventually(lambda: app.failure, 60)
        return caught.value


def advised(error):
    """Return the first SQL in a text."""
    return str(error).split("`")[1]


async def made(sql):
    """Return the names of all publications and slots."""
    return [
        row[0] for row in await sql.fetch(f"select pubname from pg_publication union select slot_name from {SLOTS}")
    ]


async def caught_up(sql):
    """Wait until everything that was written is settled."""
    position = await sql.fetchval("select pg_logical_emit_message(true, 'end', '')")
    await eventually(lambda: sql.fetchval(f"select bool_and(confirmed_flush_lsn > $1) from {SLOTS}", position), 60)


async def drop_slots(sql):
    await eventually(lambda: sql.fetchval(f"select count(*) = 0 from {SLOTS} and active"), 60)
    await sql.execute(f"select pg_drop_replication_slot(slot_name) from {SLOTS}")
