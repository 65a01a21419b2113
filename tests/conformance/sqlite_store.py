"""A third party's store on SQLite: one writer at a time, no queues, and only public names."""

import asyncio
import pickle
import sqlite3
import time
from contextlib import asynccontextmanager, closing, nullcontext

from streamfw import Ack, Headers, Message
from streamfw.broker import Broker, Connection, Health
from streamfw.brokerkit import BrokerRefused, Rejected
from streamfw.contracts.store.marks import Marks, MarkStore, owner_name
from streamfw.contracts.store.tracked import TRACKED, TrackedMessages, TrackedStore
from streamfw.contracts.store.transactions import Transactions, UnitOfWork

TABLES = """
pragma journal_mode = wal;
create table if not exists mark (consumer, id, owner, at, primary key (consumer, id));
create table if not exists owner (name primary key, owner);
create table if not exists tracked (id, receipt, broker, content, at, due, primary key (id, receipt));
"""


class Unit(UnitOfWork):
    def __init__(self, database, connection):
        self.database, self.connection = database, connection

    def belongs_to(self, connection):
        return connection is self.database

    async def execute(self, sql, values):
        self.connection.execute(sql, values)

    async def finish(self, outcome):
        self.connection.execute("commit" if isinstance(outcome, Ack) else "rollback")


class Database(Connection):
    def __init__(self, path):
        self.path = path

    async def begin(self):
        with closing(sqlite3.connect(self.path)) as db:
            db.executescript(TABLES)

    async def open(self, subscription):
        raise BrokerRefused("it has no queues")

    async def publish(self, messages):
        return [Rejected("it has no queues", name=one.name, message_id=one.message_id) for one in messages]

    async def check(self):
        return Health(True)

    def read(self, sql, *values):
        with closing(sqlite3.connect(self.path)) as db:
            return db.execute(sql, values).fetchall()

    @asynccontextmanager
    async def writing(self, commit=True):
        with closing(sqlite3.connect(self.path, timeout=0, isolation_level=None)) as db:
            db.execute("pragma synchronous = off")
            while not db.in_transaction:
                try:
                    db.execute("begin immediate")
                except sqlite3.OperationalError:
                    await asyncio.sleep(0.002)
            yield db
            if commit:
                db.commit()

    async def write(self, sql, rows):
        async with self.writing() as db:
            return db.executemany(sql, rows).rowcount


class SqliteMarks(Marks):
    def __init__(self, database):
        self.db = database

    async def add(self, consumer, ids, unit=None):
        sql = "insert into mark values (?, ?, null, ?) on conflict do update set owner = null where owner is not null"
        async with nullcontext(unit.connection) if unit else self.db.writing() as db:
            return [one for one in ids if db.execute(sql, (consumer, one, time.time())).rowcount]

    async def known(self, consumer, ids):
        sql = "select 1 from mark where consumer = ? and id = ? and owner is null"
        return [one for one in ids if self.db.read(sql, consumer, one)]

    async def own(self, owner):
        async with self.db.writing() as db:
            db.execute("delete from mark where owner = (select owner from owner where name = ?)", [owner_name(owner)])
            db.execute("replace into owner values (?, ?)", (owner_name(owner), owner))

    async def claim(self, consumer, ids, owner, lease):
        async with self.db.writing() as db:
            if self.db.read("select 1 from owner where name = ? and owner <> ?", owner_name(owner), owner):
                raise BrokerRefused("a newer owner has this name")
            now = time.time()
            db.execute("delete from mark where owner is not null and at <= ?", [now])
            rows = [(consumer, one, owner, now + lease) for one in ids]
            db.executemany("insert or ignore into mark values (?, ?, ?, ?)", rows)
            found = db.execute("select id, owner, at from mark where consumer = ?", [consumer])
            return {one: at - now if whose else 0.0 for one, whose, at in found if one in ids and whose != owner}

    async def renew(self, owner, lease, claims):
        rows = [(time.time() + lease, *claim, owner) for claim in claims]
        await self.db.write("update mark set at = ? where (consumer, id, owner) = (?, ?, ?)", rows)

    async def finish(self, consumer, ids, owner):
        await self.db.write("replace into mark values (?, ?, null, ?)", [(consumer, one, time.time()) for one in ids])

    async def release(self, consumer, ids, owner):
        rows = [(consumer, one, owner) for one in ids]
        await self.db.write("delete from mark where (consumer, id, owner) = (?, ?, ?)", rows)

    async def prune(self, age, limit):
        sql = "delete from mark where rowid in (select rowid from mark where at < ? limit ?)"
        return await self.db.write(sql, [(time.time() - age, limit)])


class SqliteTracked(TrackedMessages):
    def __init__(self, database):
        self.db = database

    async def add(self, broker, messages, again):
        async with self.db.writing() as db:
            await self.add_in(Unit(self.db, db), broker, messages, again)

    async def add_in(self, unit, broker, messages, again):
        for one in messages:
            content, now = pickle.dumps((one.name, one.body, one.key, one.headers.pairs)), time.time()
            row = (one.message_id, one.headers.get(TRACKED, ""), broker, content, now, now + again)
            await unit.execute("insert or ignore into tracked values (?, ?, ?, ?, ?, ?)", row)

    async def acknowledge(self, receipts):
        await self.db.write("delete from tracked where (id, receipt) = (?, ?)", receipts)

    async def end(self, ids):
        await self.db.write("delete from tracked where id = ?", [(one,) for one in ids])

    async def due(self, broker, again, limit):
        sql, found = "select rowid, id, content, at from tracked where broker = ? and due <= ? order by at limit ?", []
        async with self.db.writing() as db:
            for row, identity, content, at in self.db.read(sql, broker, time.time(), limit):
                db.execute("update tracked set due = ? where rowid = ?", (time.time() + again, row))
                name, body, key, pairs = pickle.loads(content)
                fields = {"message_id": identity, "timestamp": at, "raw_headers": Headers.of(pairs)}
                found.append(Message(name=name, body=body, key=key, **fields))
        return found

    async def waiting(self):
        return self.db.read("select count(*), coalesce(? - min(at), 0) from tracked", time.time())[0]


class OnlyMarks(MarkStore, Database):
    def marks(self):
        return SqliteMarks(self)


class SqliteConnection(Transactions, TrackedStore, OnlyMarks):
    @asynccontextmanager
    async def transaction(self):
        async with self.writing(commit=False) as db:
            yield Unit(self, db)

    def tracked(self):
        return SqliteTracked(self)


class SqliteStore(Broker):
    connection_type = SqliteConnection

    def new_connection(self):
        return self.connection_type(self.url.removeprefix("sqlite://"))
