"""A queue in a table of any database and form, whose sources a test drives by hand."""

from contextlib import asynccontextmanager, contextmanager

from streamfw import QueueTable
from streamfw.broker import Subscription
from streamfw.testing.conformance._kit import Member, bodies, errors_of, outgoing
from tests.features.own_tables.kit import DATABASES
from tests.generated.guarantees.forms import TABLES
from tests.helpers import PATIENCE

PLACES = [
    f"{name}-{table}-{form}" for name, kind in DATABASES.items() for table in ("standard", "own") for form in kind.forms
]
_COLUMNS = {role: role for role in ("attempts", "due", "headers", "payload", "message_id")} | {"key": "lane"}
_LEASE = 600


@contextmanager
def database_for(name, request):
    """Yield a new database with the table `effect`."""
    if name == "sqlite":
        server = request.getfixturevalue("tmp_path") / "shop.db"
    else:
        server = request.getfixturevalue("mysql" if name == "mysql" else "database")
    with DATABASES[name](server) as db:
        db.run("create table effect (n int)")
        yield db


class Process(Member):
    """A connection with one source."""

    def __init__(self, connection, source, subscription):
        super().__init__(connection, source, PATIENCE)
        self.subscription = subscription

    async def put(self, *texts, **fields):
        """Publish messages whose key is their first letter."""
        messages = [outgoing("q", text.encode(), key=text[0], **fields) for text in texts]
        assert errors_of(await self.connection.publish(messages)) == []

    async def claimed(self, limit=100):
        """Return the deliveries of the next claim that finds some."""
        found = await self.poll(PATIENCE, limit)
        assert found, "no message has come"
        return found

    async def until(self, text):
        """Return all deliveries up to the claim that has this message. Earlier rows come first if they are free."""
        found = []
        while text.encode() not in bodies(found):
            found += await self.claimed()
        return found

    async def retry_in_place(self, delivery, attempt):
        """Note a retry that waits in the process, as the pump does, and wait until its attempt is stored."""
        delivery.attempt = attempt
        self.source.note_attempt(delivery)
        await self.source._attempt_writer.close()

    async def die(self):
        """End without giving anything back."""

        async def nothing():
            pass

        self.source._release_all = nothing
        await self.close()


class Rows:
    """The queue `q` in the standard table or in the service's own, and what time and other processes do to its rows."""

    def __init__(self, db, table, form):
        self.db, self.form, self.is_own = db, form, table == "own"
        self.table = "job" if self.is_own else db.messages
        self._has_members = db.name == "postgres" and not self.is_own
        if self.is_own:
            db.execute(TABLES[db.name])
            self.lease, self.attempts, self.past, self.future = "leased_until", "attempts", db.at(-60), db.at(3000)
            if db.name == "sqlite":
                self.past, self.future = 100, 4 * 10**9
        elif db.name == "postgres":
            self.lease, self.attempts, self.past, self.future = "lease_until", "attempt", db.at(-60), db.at(3000)
        else:
            self.lease, self.attempts, self.past, self.future = "leased_until", "attempts", 100, 4 * 10**15

    @asynccontextmanager
    async def process(self, settings=None, **options):
        """`settings` are those of the broker, and `options` those of the subscription."""
        settings = {"lease": _LEASE, **(settings or {})}
        if self.is_own:
            lease = None if self.form == "advisory" else "leased_until"
            table = QueueTable("job", id="id", name="q", form=self.form, leased_until=lease, **_COLUMNS)
            settings["routes"], options["source"] = {"q": table}, table
        elif self.form != "lease":
            settings["form"] = self.form
        async with self.db.broker(**settings).connect() as connection:
            subscription = Subscription("q", **{"workers": 10, "dead_letter": "q.dead", **options})
            process = Process(connection, await connection.open(subscription), subscription)
            try:
                yield process
            finally:
                await process.close()

    async def stored(self, delivery):
        """Return all columns of a delivery's row."""
        return await self.db.sql(f"select * from {self.table} where id = {delivery.id}")

    async def lease_to_another(self, where, until):
        """Change rows as the claim of another process does."""
        token = "" if self.is_own else ", token = 7"
        counted = f"{self.attempts} = {self.attempts} + 1"
        await self.db.sql(f"update {self.table} set {self.lease} = {until}, {counted}{token} where {where}")

    async def steal(self, delivery):
        await self.lease_to_another(f"id = {delivery.id}", self.future)

    async def end_leases(self):
        if self.form == "lease":
            await self.db.sql(f"update {self.table} set {self.lease} = {self.past}")
        if self._has_members:
            await self.db.sql("update streamfw.member set until = '-infinity'")

    async def clear(self):
        await self.db.sql(f"delete from {self.table}")
