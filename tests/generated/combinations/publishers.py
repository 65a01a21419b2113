"""Each way to publish: the app's methods, alone or in a transaction of each driver, and foreign clients."""

import asyncio
import secrets
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from contextvars import copy_context
from functools import partial

import aiormq
import django.conf
import django.db
import django.db.transaction
import msgspec
import nats
import psycopg
import psycopg2
import redis.asyncio
import sqlalchemy
from aiokafka import AIOKafkaProducer
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine

from streamfw.integrations.sync import SyncApp
from tests.features.sqs.sender import sqs_sender

from .ledger import OTHER_GROUP
from .service import id_of
from .site import in_file

_UPSERT = "insert into item values ($1, $2, $3, $4) on conflict (key) do update set number = $2, act = $4"


class _RollBack(Exception):
    pass


class _Direct:
    """No transaction. Each subclass has one connection, and `transaction` yields the value for ``using=``."""

    async def open(self, database, stack):
        pass

    @asynccontextmanager
    async def transaction(self):
        yield None

    async def call(self, app, method, *arguments, **options):
        return await method(*arguments, **options)


class _Asyncpg(_Direct):
    async def open(self, database, stack):
        self._connection = await self._connect(database)
        self.execute = self._connection.execute
        stack.push_async_callback(self._connection.close)

    def _connect(self, database):
        return database.connect()

    @asynccontextmanager
    async def transaction(self):
        async with self._connection.transaction():
            yield self._connection


class _Psycopg(_Asyncpg):
    def _connect(self, database):
        return psycopg.AsyncConnection.connect(database.dsn)


class _Sqlalchemy(_Direct):
    def __init__(self, driver, scoped):
        self._driver, self._scoped = driver, scoped

    async def open(self, database, stack):
        engine = create_async_engine(database.dsn.replace("postgresql:", f"postgresql+{self._driver}:"))
        stack.push_async_callback(engine.dispose)
        self._sessions = async_scoped_session(async_sessionmaker(engine), asyncio.current_task)

    @asynccontextmanager
    async def transaction(self):
        async with self._sessions() as session, session.begin():
            yield self._sessions if self._scoped else session

    async def execute(self, sql):
        await self._sessions.execute(sqlalchemy.text(sql))


class _Django(_Direct):
    async def open(self, database, stack):
        if not django.conf.settings.configured:
            django.conf.settings.configure(TIME_ZONE="UTC", LOGGING_CONFIG=None)
            django.setup()
        connections, self._alias = django.db.connections, secrets.token_hex(6)
        settings = {name.upper(): getattr(database, name) for name in ("host", "port", "user", "password")}
        settings |= {"ENGINE": "django.db.backends.postgresql", "NAME": database.database}
        connections.settings[self._alias] = connections.configure_settings({"default": settings})["default"]
        thread = stack.enter_context(ThreadPoolExecutor(1))
        self._run = partial(asyncio.get_running_loop().run_in_executor, thread, copy_context().run)
        self._connection = await self._run(lambda: connections[self._alias])
        stack.push_async_callback(self._run, self._connection.close)

    @asynccontextmanager
    async def transaction(self):
        atomic = django.db.transaction.atomic(self._alias)
        await self._run(atomic.__enter__)
        try:
            yield self._connection
        except BaseException as error:
            await self._run(atomic.__exit__, type(error), error, None)
            raise
        await self._run(atomic.__exit__, None, None, None)

    async def execute(self, sql):
        await self._run(lambda: self._connection.cursor().execute(sql))

    async def call(self, app, method, *arguments, **options):
        return await self._run(partial(SyncApp(app).call, method, *arguments, **options))


class _Psycopg2(_Django):
    """It blocks, so it works in a thread as Django does."""

    async def open(self, database, stack):
        thread = stack.enter_context(ThreadPoolExecutor(1))
        self._run = partial(asyncio.get_running_loop().run_in_executor, thread, copy_context().run)
        self._connection = await self._run(psycopg2.connect, database.dsn)
        stack.push_async_callback(self._run, self._connection.close)

    @asynccontextmanager
    async def transaction(self):
        try:
            yield self._connection
        except BaseException:
            await self._run(self._connection.rollback)
            raise
        await self._run(self._connection.commit)


_DRIVERS = {
    "none": _Direct,
    "asyncpg": _Asyncpg,
    "psycopg": _Psycopg,
    "psycopg2": _Psycopg2,
    "sqlalchemy": partial(_Sqlalchemy, "psycopg", scoped=False),
    "scoped": partial(_Sqlalchemy, "asyncpg", scoped=True),
    "django": _Django,
}


class Publisher:
    """Publishes for a service as its case says, and writes the ledger. `stack` closes its connections.

    `direct`: without ``using=``, so that subscribers are woken at once.
    """

    def __init__(self, service, stack, direct=False):
        self._service, self._stack, self._ledger = service, stack, service.ledger
        case, databases = service.case, service.site.direct
        self._how, using = case.publisher, "none" if direct else case.using
        self._database = databases.get("db" if case.relayed else "default")
        if service.role == OTHER_GROUP:
            self._how, using = "plain", "asyncpg" if case.relayed else "none"
        elif self._how == "foreign" and case.on_postgres:
            self._database, using = databases["default"], "asyncpg"
        self._driver, self._idle, self._client = _DRIVERS[using], [], None
        self.has_transactions = using != "none"

    async def publish(self, *items, end="commit", meanwhile=None):
        """Publish in one transaction, if there are any. It awaits `meanwhile`, and ends by commit, rollback or cut."""
        if self._idle:
            driver = self._idle.pop()
        else:
            driver = self._driver()
            await driver.open(self._database, self._stack)
        self._ledger.note("publishing" if end == "commit" else "undone", *items)
        ending = False
        try:
            async with driver.transaction() as using:
                if using is None:
                    self._ledger.note("committing", *items)
                await self._send(driver, using, items)
                if meanwhile:
                    await meanwhile()
                if end == "cut":
                    await driver.execute("insert into cut default values")
                ending = True
                if end == "rollback":
                    raise _RollBack
                self._ledger.note("committing", *items)
        except Exception:  # each driver has its own error for a cut
            if end == "commit" or not ending:
                raise
        else:
            assert end == "commit", "the cut has not ended the transaction"
            self._ledger.note("committed", *items)
        if end != "cut":
            self._idle.append(driver)

    async def _send(self, driver, using, items):
        service, how = self._service, self._how
        call = partial(driver.call, service.app, **({} if using is None else {"using": using}))
        backdated = "headers" in service.deadline(items[0])  # a delay would set the due time anew
        app, delay = service.app, 0.3 * (how == "delayed" and not backdated)
        together = {"key_of": lambda item: item.key, **service.deadline(items[0])}
        if service.case.jobs == "sets" and service.jobs:
            then = {"then": service.merges, "value": items}
            id = await call(service.jobs.publish_all, service.name, items, delay=delay, **then, **together)
            self._ledger.note("set", *items, text=id)
            return self._note_ids(items, [f"{id}.{place}" for place in range(len(items))])
        if how == "many":
            answers = await call(app.publish_many, service.name, items, **together)
            assert [type(answer) for answer in answers] == [str] * len(items), answers
            return self._note_ids(items, answers)
        for item in items:
            if how == "foreign":
                await self._as_foreigner(using, item)
            elif how == "sqs":
                if self._client is None:
                    sender = sqs_sender(service.site.direct["default"].dsn, service.name)
                    self._client = await self._stack.enter_async_context(sender)
                await self._client(msgspec.json.encode(item), item.key)
            elif how in ("unique", "replace"):
                waiting = "keep" if how == "unique" else how
                options = {"key": item.key, "if_waiting": waiting, **service.deadline(item)}
                placed = await call(app.publish_unique, service.name, item, item.key, **options)
                if placed.how == "kept":
                    self._ledger.note("kept", item)
                else:
                    self._note_ids([item], [placed.message_id])
            else:
                name, options = (service.requests, {}) if how == "handler" else (service.name, service.deadline(item))
                await call(app.publish, name, item, key=item.key, message_id=id_of(item), delay=delay, **options)
                self._note_ids([item], [id_of(item)])

    def _note_ids(self, items, ids):
        for item, id in zip(items, ids, strict=True) if self._service.jobs else ():
            self._ledger.note("id", item, text=id)

    async def _as_foreigner(self, sql, item):
        """Publish without streamfw, and without a message id."""
        service, body = self._service, msgspec.json.encode(item)
        source, url = service.case.source, service.site.foreign
        if source == "wal":
            await sql.execute(_UPSERT, *msgspec.structs.astuple(item))
        elif service.case.queue == "own":
            await sql.execute("insert into job (queue, payload, key) values ($1, $2, $3)", service.name, body, item.key)
        elif sql is not None:
            await sql.execute("select streamfw.publish($1, $2, key => $3)", service.name, body, item.key)
        elif source == "kafka":
            if self._client is None:
                producer = AIOKafkaProducer(bootstrap_servers=url.removeprefix("kafka://"), enable_idempotence=True)
                self._client = await self._stack.enter_async_context(producer)
            await self._client.send_and_wait(service.name, body, key=item.key.encode())
        elif source == "sqlite":
            await asyncio.to_thread(_insert_into_file, service, item, body)
        elif source == "mysql":
            sql = f"""insert into streamfw_message (consumer, created, message_id, message_key, body)
                select id, unix_timestamp() * 1000000, uuid(), '{item.key}', x'{body.hex()}' from streamfw_consumer
                where queue = '{service.name}'"""
            await asyncio.to_thread(service.site.mysql.sql, sql)
        elif source == "redis":
            if self._client is None:
                client = redis.asyncio.Redis.from_url(url, socket_timeout=60, socket_connect_timeout=60)
                self._client = await self._stack.enter_async_context(client)
            await self._client.xadd(service.name, {"body": body, "key": item.key})
        elif source == "nats":
            if self._client is None:
                connection = await nats.connect(url, connect_timeout=60, allow_reconnect=False)
                self._stack.push_async_callback(connection.close)
                self._client = connection.jetstream(timeout=60)
            await self._client.publish(service.name, body, headers={"streamfw-key": item.key})
        else:
            if self._client is None:
                connection = await aiormq.connect(url)
                self._stack.push_async_callback(connection.close)
                self._client = await connection.channel()
            await self._client.basic_publish(
                body,
                exchange=service.name if source == "rabbit" else "",
                routing_key=service.name,
                properties=_WithoutId(headers={"x-streamfw-key": item.key}),
            )


def _insert_into_file(service, item, body):
    sql = """insert into streamfw_message (consumer, created, message_id, message_key, body)
        select id, strftime('%s') * 1000000, ?, ?, ? from streamfw_consumer where queue = ?"""
    with in_file(service.site) as db, db:
        db.execute(sql, [secrets.token_hex(8), item.key, body, service.name])


class _WithoutId(aiormq.spec.Basic.Properties):
    """Ignores the id that aiormq makes up for each message."""

    message_id = property(lambda self: None, lambda self, value: None)
