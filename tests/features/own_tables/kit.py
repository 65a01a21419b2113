"""Three databases behind one interface, a table with every role, and apps that run on it."""

import asyncio
import sqlite3
import threading
from contextlib import asynccontextmanager, closing, nullcontext
from datetime import UTC, datetime, timedelta
from string import Template

import msgspec
import psycopg

import streamfw_mysql
import streamfw_postgres
import streamfw_sqlite
from streamfw import App, Backoff, QueueTable, subscriber
from streamfw.broker import Settlement, Subscription
from streamfw.outcome import ACK
from tests.helpers import eventually

QUICKLY = Backoff(first=0.01, max=0.01)
JOB = """
create table job (
  id $serial, n int not null default 0, customer varchar(40), tries int not null default 0,
  run_at $time not null default $now, locked_until $time null, done_at $time null, dead_at $time null,
  why varchar(200));
create index job_next on job $next;
create index job_customer on job (customer, id);
create table effect (n int)"""


class Database:
    """A database as its service sees it. Statements have standard quotes, and ``$name`` for one of the `words`. A
    semicolon at the end of a line separates them."""

    forms = ("lease",)
    words = {"next": "(run_at, id) where done_at is null and dead_at is null", "json": "json", "bytes": "blob"}
    zone, quote, begin, odd_function = "", '"', "begin", ()

    def __init__(self, place):
        self.place, self._turn = place, threading.Lock()

    def __enter__(self):
        self._connection = self.connect()
        return self

    def __exit__(self, *error):
        self._connection.close()

    def execute(self, statements, connection=None):
        """Execute statements as they are. Return the rows of the last."""
        with nullcontext() if connection else self._turn, closing((connection or self._connection).cursor()) as cursor:
            for statement in statements:
                cursor.execute(statement)
            return [tuple(row) for row in cursor.fetchall()] if cursor.description else []

    def run(self, script, connection=None):
        return self.execute(filter(None, Template(script).safe_substitute(self.words).split(";\n")), connection)

    def quoted(self, name):
        """Return a name for SQL that runs in the app's sessions."""
        return f"{self.quote}{name.replace(self.quote, 2 * self.quote)}{self.quote}"

    async def sql(self, *statements):
        return await asyncio.to_thread(self.run, ";\n".join(statements))

    async def column(self, query):
        return [row[0] for row in await self.sql(query)]

    async def count(self, rows):
        return (await self.column(f"select count(*) from {rows}"))[0]

    def has(self, count, rows):
        """Wait until there are so many of these rows."""

        async def reached():
            return await self.count(rows) == count

        return eventually(reached, message=f"{count} of {rows}")

    def finished(self, count):
        return self.has(count, "job where done_at is not null")

    async def fill(self, count, customer=lambda n: None):
        keys = {n: "null" if (key := customer(n)) is None else f"'{key}'" for n in range(1, count + 1)}
        await self.sql(f"insert into job (n, customer) values {', '.join(f'({n}, {key})' for n, key in keys.items())}")

    def at(self, seconds):
        """Return a literal for the time in so many seconds."""
        return f"'{datetime.now(UTC) + timedelta(seconds=seconds):%Y-%m-%d %H:%M:%S.%f}{self.zone}'"

    @asynccontextmanager
    async def transaction(self, *first):
        """Yield another connection with an open transaction, and commit it."""
        with closing(self.connect()) as connection:
            await asyncio.to_thread(self.run, ";\n".join([self.begin, *first]), connection)
            yield connection
            self.run("commit", connection)

    async def inside(self, transaction, statement):
        """Execute a statement in the transaction of a handler."""
        await transaction.execute(statement)

    async def odd(self):
        """Return an expression that is `n`, and for 3 raises an error that no list names."""
        await self.sql(*self.odd_function)
        return "odd({n})" if self.odd_function else "case when {n} = 3 then json('odd') else {n} end"

    def broker(self, **options):
        return self.broker_type(self.url, **{**self.options, **options})

    def running(self, *handlers, codec=None, **options):
        return App(*handlers, broker=self.broker(**options), name="shop", **{"codec": codec} if codec else {}).running()

    @asynccontextmanager
    async def opened(self, table, **options):
        async with self.broker().connect() as connection:
            options = {"workers": 10, "dead_letter": "job.dead", **options}
            yield await connection.open(Subscription(table.name, source=table, **options))


class Sqlite(Database):
    name, messages, begin = "sqlite", "streamfw_message", "begin immediate"
    broker_type, Transaction, options = streamfw_sqlite.SqliteBroker, streamfw_sqlite.Transaction, {}
    words = Database.words | {
        "serial": "integer primary key autoincrement",
        "time": "datetime",
        "coarse": "datetime",
        "short_bytes": "blob",
        "now": "(strftime('%Y-%m-%d %H:%M:%f', 'now'))",
        "uuid": "char(32)",
    }

    @property
    def url(self):
        return f"sqlite:///{self.place}"

    def connect(self):
        connection = sqlite3.connect(self.place, timeout=60, isolation_level=None, check_same_thread=False)
        connection.executescript("pragma journal_mode = wal; pragma synchronous = off; pragma foreign_keys = on")
        return connection

    def broker(self, poll=None, **options):
        return super().broker(synchronous="normal", **options)

    def refuse_updates(self, when, skip=False):
        action = "ignore" if skip else "abort, 'not this one'"
        return self.sql(f"create trigger refuse before update on job when {when} begin select raise({action}); end")

    def refuse_inserts(self):
        return self.sql("create trigger refuse before insert on job when new.n = 3 begin select json('odd'); end")

    def allow_updates(self):
        return self.sql("drop trigger refuse")


class MySql(Database):
    name, messages, forms, quote = "mysql", "streamfw_message", ("lease", "rowlock"), "`"
    broker_type, Transaction = streamfw_mysql.MySqlBroker, streamfw_mysql.Transaction
    odd_function = (
        "create function odd(n int) returns int deterministic begin if n = 3 then "
        "signal sqlstate 'HY000' set mysql_errno = 30001; end if; return n; end",
    )
    options = {"poll": 0.05, "command_timeout": 60, "connect_timeout": 60}
    words = Database.words | {
        "serial": "bigint auto_increment primary key",
        "time": "timestamp(6)",
        "coarse": "datetime",
        "now": "current_timestamp(6)",
        "uuid": "char(32)",
        "bytes": "longblob",
        "short_bytes": "varbinary(40)",
        "next": "(done_at, dead_at, run_at)",
    }

    @property
    def url(self):
        return self.place.url

    def connect(self):
        modes = "sql_mode = concat(@@sql_mode, ',ansi_quotes,no_backslash_escapes')"
        return self.place.connect(init_command=f"set time_zone = '+00:00', {modes}")

    async def inside(self, transaction, statement):
        await transaction.cursor().execute(statement)

    def refuse_updates(self, when, skip=False):
        action = "signal sqlstate '45000' set message_text = 'not this one'"
        return self.sql(f"create trigger refuse before update on job for each row if {when} then {action}; end if")

    def refuse_inserts(self):
        action = "signal sqlstate 'U0001' set mysql_errno = 2500"
        return self.sql(f"create trigger refuse before insert on job for each row if new.n = 3 then {action}; end if")

    def allow_updates(self):
        return self.sql("drop trigger refuse")

    async def cut(self):
        """End the sessions of the app."""
        await asyncio.to_thread(self._cut)

    def _cut(self):
        with self._turn:
            self.place.kill_sessions()
            self._connection.close()
            self._connection = self.connect()


class Postgres(Database):
    name, messages, forms, zone = "postgres", "streamfw.message", ("lease", "rowlock", "advisory"), "+00"
    broker_type, Transaction = streamfw_postgres.PostgresBroker, streamfw_postgres.Transaction
    odd_function = (
        "create function odd(n bigint) returns bigint language plpgsql as "
        "'begin if n = 3 then raise ''odd''; end if; return n; end'",
    )
    options = {"auto_migrate": True, "poll": 0.1}
    words = Database.words | {
        "serial": "bigint generated by default as identity primary key",
        "time": "timestamptz",
        "coarse": "timestamp(0)",
        "now": "now()",
        "uuid": "uuid",
        "bytes": "bytea",
        "short_bytes": "bytea",
        "json": "jsonb",
    }

    @property
    def url(self):
        return self.place.dsn

    def connect(self):
        return psycopg.connect(self.url, autocommit=True, prepare_threshold=None)

    def refuse_updates(self, when, skip=False):
        action = "return null" if skip else "raise ''not this one''"
        return self.sql(
            f"create function refuse() returns trigger language plpgsql as 'begin {action}; end'",
            f"create trigger refuse before update on job for each row when ({when}) execute function refuse()",
        )

    def refuse_inserts(self):
        return self.sql(
            "create function refuse() returns trigger language plpgsql as 'begin raise ''odd''; end'",
            "create trigger refuse before insert on job for each row when (new.n = 3) execute function refuse()",
        )

    def allow_updates(self):
        return self.sql("drop trigger refuse on job")

    def cut(self):
        return self.sql("""select pg_terminate_backend(pid) from pg_stat_activity
            where datname = current_database() and usename = current_user and pid <> pg_backend_pid()""")


DATABASES = {kind.name: kind for kind in (Sqlite, MySql, Postgres)}


def without(*names):
    """Leave these databases and forms out of a test."""

    def mark(test):
        test.runs_on = set(names).isdisjoint
        return test

    return mark


def only(form):
    """Run a test in this form, on each database that has it."""
    return without(*set(Postgres.forms) - {form})


class Job(msgspec.Struct):
    id: int
    n: int


class NewJob(msgspec.Struct):
    n: int
    id: int | None = None


def jobs(form="lease", **roles):
    every = {"attempts": "tries", "due": "run_at", "done": "done_at", "dead": "dead_at", "error": "why"}
    lease = {"leased_until": "locked_until"} if form == "lease" else {}
    return QueueTable(**{"table": "job", "id": "id", "form": form, "key": "customer", **every, **lease, **roles})


def bare(form="lease", table="t", id="id", **roles):
    return QueueTable(table, id=id, form=form, leased_until="held" if form == "lease" else None, **roles)


def handler_of(table, **options):
    async def handle(job: Job) -> None: ...

    return subscriber(table, **options)(handle)


async def fetch(source, limit=100):
    return list(await source.fetch(limit, 10**8))


def settle(source, *pairs):
    return source.settle([Settlement(*pair) for pair in pairs])


def ack(source, rows):
    return settle(source, *[(row, ACK) for row in rows])
