"""The apps that read the log in the histories of `wal_pair`, and the client that writes.

Each write has a number, and sets a key to it. The processes of a form are apps of this process, which share nothing but
the servers. Like a service manager, a `Member` starts its app again when that has stopped with an error.
"""

import asyncio
import json
import secrets
from contextlib import AsyncExitStack, asynccontextmanager, suppress

from streamfw import App, Message, subscriber
from streamfw.errors import BrokerError, PublishError
from streamfw.outbox import Outbox
from streamfw_postgres import Change, PostgresBroker, Wal
from streamfw_postgres.capture import capture

FORMS = {"wal": 1, "shards": 2, "two processes": 2, "capture": 1, "outbox": 1}
"""With the number of their processes."""
KEYS = range(6)
MAX_STALL = 1.0
OLD_ROW = -1  # the key of a row that only a copy delivers
TABLES = f"""
create table t (key int primary key, number int not null); insert into t values ({OLD_ROW}, 0);
create table written (number int primary key)"""
_WRITE = "insert into t values ($1, $2) on conflict (key) do update set number = excluded.number"


class Member:
    """One process. `app`: None while it does not run. `errors`: what has ended it, or refused its start."""

    def __init__(self, build):
        self._build, self._task = build, None
        self.app, self.errors = None, []

    def start(self):
        if self._task is None:
            self._ending = asyncio.Event()
            self._task = asyncio.create_task(self._supervise())

    async def _supervise(self):
        while not self._ending.is_set():
            try:
                async with self._build().running() as self.app:
                    await self._ending.wait()
            except BrokerError as error:
                self.errors.append(str(error))
            finally:
                self.app = None
            with suppress(TimeoutError):
                await asyncio.wait_for(self._ending.wait(), 0.3)

    async def stop(self):
        task, self._task = self._task, None
        if task is not None:
            self._ending.set()
            if self.app is None:
                task.cancel()  # a start waits for absent servers
            await asyncio.wait([task])
            if not task.cancelled():
                task.result()

    def complaints(self):
        """Return what its health check says. It is empty if the process is green."""
        if self._task is not None and self._task.done():
            self._task.result()
        if self.app is None:
            return [f"it does not run: {self.errors[-1:]}"]
        health = self.app.health()
        parts = (*health.subscribers.values(), *health.brokers.values(), *health.components.values())
        return [] if health.ok else [one.detail for one in parts if not one.ok] or [str(health.error)]


class Service:
    """The processes of one form. A process takes the options as they are at its start."""

    def __init__(self, servers, form, *, failover, snapshot):
        self.servers, self.form, self.failover = servers, form, failover
        self.snapshot = snapshot and form != "outbox"
        self.log_host, self.shards = None, 3 if form == "shards" else 1
        self.members = [Member(self.build) for _ in range(FORMS[form])]
        self.delivered, self.copies = [], set()
        self.free = asyncio.Event()  # cleared: handlers do not finish
        self.free.set()
        self._target = f"memory://target-{secrets.token_hex(4)}"
        self._publisher = Member(lambda: self._outbox_app(relay=False))
        self._number = 0

    def broker(self):
        return PostgresBroker(self.servers.url, auto_migrate=True, log_host=self.log_host)

    def build(self):
        if self.form == "outbox":
            return self._outbox_app(relay=True)
        options = {"failover": self.failover, "snapshot": self.snapshot, "shards": self.shards}
        if self.form == "capture":
            return capture(self.broker(), self._target, ["t"], **options)

        @subscriber(Wal("t", max_stall=MAX_STALL, **options), ordered_by="key", workers=3)
        async def follow(change: Change[dict[str, int]], message: Message) -> None:
            await self.free.wait()
            self._note(change.operation, change.after, message)

        return App(follow, name="shop", broker=self.broker())

    def _outbox_app(self, *, relay):
        outbox = Outbox("db", emit=True, group="relay", relay=relay, failover=self.failover, max_stall=MAX_STALL)
        return App(name="shop", brokers={"default": self._target, "db": self.broker()}, outbox=outbox)

    def _note(self, operation, row, message):
        if operation != "snapshot":
            self.delivered.append((row["key"], row["number"]))
        elif row["key"] == OLD_ROW:
            self.copies.add(message.message_id)

    @asynccontextmanager
    async def running(self):
        """Run the consumer behind capture and the outbox, and stop all processes at the end."""

        @subscriber("t", workers=1)
        async def consume(message: Message) -> None:
            body = json.loads(message.body)
            self._note(body["operation"], body["after"], message)

        async with AsyncExitStack() as stack:
            await stack.enter_async_context(App(consume, name="default", broker=self._target).running())
            stack.push_async_callback(self.stop, publisher=True)
            yield

    def start(self, *, readers=True):
        if self.form == "outbox":
            self._publisher.start()
        for member in self.members if readers else ():
            member.start()

    async def stop(self, *, publisher=False):
        self.free.set()
        if publisher:
            await self._publisher.stop()
        await asyncio.gather(*(member.stop() for member in self.members))

    async def write(self):
        """Commit a change of each key, in a transaction each. Return their numbers by key, or None if the outbox has
        refused one."""
        connection, numbers = await self.servers.primary.facts.connect(), {}
        try:
            for key in KEYS:
                self._number = numbers[key] = self._number + 1
                async with connection.transaction():
                    await connection.execute("insert into written values ($1)", self._number)
                    if self.form != "outbox":
                        await connection.execute(_WRITE, key, self._number)
                        continue
                    if self._publisher.app is None:
                        raise PublishError("the publisher does not run")
                    body = {"operation": "publish", "after": {"key": key, "number": self._number}}
                    await self._publisher.app.publish("t", body, key=str(key), using=connection)
        except PublishError, BrokerError:
            return None
        finally:
            await connection.close()
        return numbers

    @asynccontextmanager
    async def console(self):
        """Open the connection that an operator's commands use."""
        async with self.broker().connect() as connection:
            yield connection

    async def gaps(self):
        async with self.console() as connection:
            return set(await connection.slot_commands.gaps())
