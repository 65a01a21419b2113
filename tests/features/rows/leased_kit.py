"""The standard table of each database, as a test sees and changes it behind a source's back."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager

from streamfw.broker import Subscription
from streamfw.testing.conformance._kit import errors_of, outgoing
from tests.features.own_tables.kit import DATABASES
from tests.helpers import PATIENCE

LEASE = 600  # seconds; only a test ends a lease


class Table:
    """The queue ``q``, whose messages have their numbers as ids and bodies."""

    def __init__(self, db, stack):
        self.db, self._stack = db, stack
        on_postgres = db.name == "postgres"
        self._until = "lease_until" if on_postgres else "leased_until"
        self._past = "now() - interval '1 minute'" if on_postgres else "1"
        self.attempts = "attempt" if on_postgres else "attempts"
        self.later = "created_at = created_at + interval '1 second'" if on_postgres else "created = created + 1000000"

    def broker(self, **options):
        return self.db.broker(lease=LEASE, **options)

    async def _connection(self):
        return await self._stack.enter_async_context(self.broker().connect())

    async def source(self, **options):
        """Return the source of another process."""
        subscription = Subscription("q", "g", **{"workers": 10, "dead_letter": "q.dead", **options})
        source = await (await self._connection()).open(subscription)
        self._stack.push_async_callback(source.close)
        return source

    async def fill(self, keys, size=0):
        """Publish the messages 1, 2 and so on, one for each key."""
        messages = [
            outgoing("q", str(number).encode().ljust(size), message_id=str(number), key=key)
            for number, key in enumerate(keys, 1)
        ]
        assert not errors_of(await (await self._connection()).publish(messages))

    async def change(self, changes, *rows):
        await self.db.sql(f"update {self.db.messages} set {changes} where id in {_ids(rows)}")

    async def take_over(self, *rows):
        """Give rows to another process."""
        await self.change("token = 7", *rows)

    async def end_lease(self, *rows):
        await self.change(f"{self._until} = {self._past}", *rows)

    async def stored(self, where="1 = 1"):
        found = await self.db.column(f"select message_id from {self.db.messages} where {where} order by id")
        return list(map(int, found))

    async def leased(self):
        return await self.stored(f"token <> 0 and {self._until} > {self._past}")


def _ids(rows):
    return f"({', '.join(str(row.id) for row in rows)})"


@asynccontextmanager
async def table_in(name, request):
    if name == "sqlite":
        place = request.getfixturevalue("tmp_path") / "shop.db"
    else:
        place = request.getfixturevalue("mysql" if name == "mysql" else "database")
    with DATABASES[name](place) as db:
        async with AsyncExitStack() as stack:
            yield Table(db, stack)


async def fetch(source, max_bytes=10**8):
    async with asyncio.timeout(PATIENCE):
        return list(await source.fetch(100, max_bytes))


def numbers(rows):
    return [int(row.body) for row in rows]
