"""Operators as a fault of change data capture.

Two captures read one table. The reference catches up after each write. The subject is running, behind or stopped while
an operator restores the server, changes the subject's publication, or migrates the table. Each of its messages has to
equal that of the reference. Only steps that destroy information may cause a difference, and then it has to be reported.
"""

import asyncio
import contextvars
import json
import logging
import random
import shutil
from collections import Counter
from contextlib import ExitStack, asynccontextmanager
from unittest import mock

from streamfw import App, Message, subscriber
from streamfw.errors import BrokerRefused
from streamfw.memory import MemoryBroker
from streamfw_postgres import PostgresBroker
from streamfw_postgres.capture import capture
from streamfw_postgres.wal.reader import LogReader
from streamfw_postgres.wal.routes import TableRoutes
from tests.faults.wal import Admin
from tests.faults.wal_shapes import LARGE
from tests.helpers import eventually

MODES = ("running", "behind", "stopped")
_READER = contextvars.ContextVar("reader", default=None)
_REPORTS = ("missed", "lack", "primary key", "have its text", "restored", "new definition")
_TABLE = """
create domain amount as int; create type mood as enum ('ok'); create type colour as enum ('red');
create table t (gone int, twice int generated always as (other * 2) stored, spare int, id int primary key, n int,
  big text, total amount, moods mood[], colour colour default 'red', other int not null);
alter table t drop gone"""
# Each is what the operator does before a few writes, and after them.
PUBLICATIONS = {
    "table leaves": ("drop table t", "add table t"),
    "operation leaves": ("set (publish = 'insert')", "set (publish = 'insert, update, delete, truncate')"),
    "row filter": ("set table t where ({id} < 0)", "set table t"),
    "column list": ("set table t ({id}, other)", "set table t"),
}
MIGRATIONS = {
    "rename key": "alter table t rename {id} to {id}_",
    "rename large": "alter table t rename {big} to {big}_",
    "swap names": "alter table t rename {id} to x; alter table t rename {n} to {id}; alter table t rename x to {n}",
    "reuse name": "alter table t rename {big} to {big}_; alter table t add {big} text",
    "widen key": "alter table t alter {id} type bigint",
    "retype large": "alter table t alter {big} type varchar",
    "rename and widen": "alter table t rename {id} to {id}_; alter table t alter {id}_ type numeric(20)",
    "add column": "alter table t add if not exists extra int default 7",
    "drop column": "alter table t drop if exists spare; alter table t rename {id} to {id}_",
    "drop domain": "alter table t alter total type int; drop domain if exists amount",
    "drop enum": "alter table t alter moods type text[]; drop type if exists mood",
    "rename table": "alter table t rename to u; alter table u rename to t",
    "rename label": "alter type colour rename value 'red' to 'x'; alter type colour rename value 'x' to 'red'",
    "rename generated": "alter table t rename {twice} to {twice}_; alter table t add {twice}_more int",
    "full identity": "alter table t replica identity full",
    "default identity": "alter table t replica identity default",
    "rewrite": "vacuum full t",
}
DESTRUCTIVE = {
    "replace large": "alter table t drop {big}; alter table t add {big}_ text",
    "convert large": "alter table t alter {big} type bytea using ''; alter table t alter {big} type citext",
    "allow null": "alter table t alter other drop not null",
    "other key": "alter table t drop constraint t_pkey; alter table t add primary key (other)",
}
RESTORES = ("restore", "restore with a new timeline", "restore without the slot")
STEPS = (*PUBLICATIONS, *MIGRATIONS, *DESTRUCTIVE, *RESTORES)


def disk_snapshot(server):
    """Copy the data directory of a running server. Return the function that restores it."""
    copy = server.server.data.with_name("snapshot")
    shutil.rmtree(copy, ignore_errors=True)
    server.copy_disk(copy)

    def restore(*, timeline=False, without=None):
        if without:
            shutil.rmtree(copy / "pg_replslot" / without)
        server.restore(copy, new_timeline=timeline)

    return restore


class Reader(logging.Handler):
    """A capture that can be stopped and held back, with its messages by id, and its warnings and errors."""

    def __init__(self, database, group, envelope, publication):
        super().__init__(logging.WARNING)
        self.database, self.slot, self.messages, self.said = database, f"streamfw_{group}", {}, []
        self.options = {"group": group, "envelope": envelope, "publication": publication}
        self.free, self._task = asyncio.Event(), None
        self.free.set()

    def emit(self, record):
        if _READER.get() is self:
            self.said.append(record.getMessage())

    async def _run(self, begun):
        _READER.set(self)
        source, target = PostgresBroker(self.database.dsn, auto_migrate=True), MemoryBroker("memory://")

        @subscriber("t", workers=1)
        async def note(message: Message) -> None:
            body = json.loads(message.body)
            if self.options["envelope"] == "debezium":  # without the time of reading, and the previous transaction
                body = {name: body[name] for name in ("before", "after", "op")}
            self.messages[message.message_id] = message.key, body

        try:
            async with (
                App(note, name="default", broker=target).running(),
                capture(source, target, ["t"], **self.options).running(),
            ):
                begun.set()
                await self._ending.wait()
        except BrokerRefused as error:
            self.said.append(str(error))

    async def start(self):
        """Start it, unless it runs."""
        if self._task is None or self._task.done():
            begun, self._ending = asyncio.Event(), asyncio.Event()
            self._task = asyncio.create_task(self._run(begun))
            await eventually(lambda: begun.is_set() or self._task.done(), 60)
            assert begun.is_set(), (self._task.result(), self.said)

    async def stop(self):
        if self._task is not None:
            self._ending.set()
            await self._task

    async def catch_up(self, admin):
        end = await admin("fetchval", "select pg_logical_emit_message(true, 'end', '')")
        reached = "select confirmed_flush_lsn > $1 from pg_replication_slots where slot_name = $2"

        async def there():
            await self.start()  # again, if it has stopped with an error
            return await admin("fetchval", reached, end, self.slot)

        await eventually(there, 60)


class Case:
    """One table with its two readers."""

    def __init__(self, server, database, seed):
        self.server, self.admin, self.random = server, Admin(database), random.Random(seed)
        self.envelope = ("row", "change", "debezium", "cloudevents")[seed % 4]
        self.full, self.theirs = seed // 4 % 2 == 0, self.random.random() < 0.5
        self.reference = Reader(database, "reference", self.envelope, None)
        self.subject = Reader(database, "subject", self.envelope, "streamfw_subject" if self.theirs else None)
        self.names, self.rows = {"id": "id", "n": "n", "big": "big", "twice": "twice"}, 0

    async def execute(self, sql):
        await self.admin("execute", sql.format(**self.names))

    async def write(self):
        """Insert two rows, update one without its large value, and delete the other."""
        self.rows = row = self.rows + 2
        before = len(self.reference.messages)
        values = f"select g, 0, {LARGE.format(150)}, g, '{{{{ok}}}}', -g from generate_series({row}, {row + 1}) g"
        await self.execute(f"insert into t ({{id}}, {{n}}, {{big}}, total, moods, other) {values}")
        await self.execute(f"update t set {{n}} = 1 where {{id}} = {row}")
        await self.execute(f"delete from t where {{id}} = {row + 1}")
        await self.reference.catch_up(self.admin)
        await eventually(lambda: len(self.reference.messages) >= before + 4, 60)

    @asynccontextmanager
    async def lagging(self, mode):
        if mode == "stopped":
            await self.subject.stop()
        elif mode == "behind":
            self.subject.free.clear()
        yield
        self.subject.free.set()
        await self.subject.catch_up(self.admin)

    async def migrate(self, step):
        sql, names = (MIGRATIONS | DESTRUCTIVE)[step], self.names
        await self.execute(sql)
        self.full = {"full identity": True, "default identity": False}.get(step, self.full)
        if step == "swap names":
            names["id"], names["n"] = names["n"], names["id"]
        names.update({name: f"{now}_" for name, now in names.items() if f"{{{name}}}_" in sql})

    async def try_step(self, step, mode):
        """Return the number of messages, and whether they differ from the reference."""
        subject, reference = self.subject, self.reference
        subject.said.clear()
        if step in RESTORES:
            await self.execute("checkpoint")
            restore = await asyncio.to_thread(disk_snapshot, self.server)
            for _ in range(self.random.choice([1, 3])):  # more or less than is written after the restore
                await self.write()
            await subject.catch_up(self.admin)
            await reference.stop()
        known = {*reference.messages}
        async with self.lagging(mode):
            if step in RESTORES:
                without = subject.slot if "without" in step else None
                await asyncio.to_thread(restore, timeline="timeline" in step, without=without)
            await self.write()
            if step in PUBLICATIONS:
                await self.execute(f"alter publication streamfw_subject {PUBLICATIONS[step][0]}")
                await self.write()
                await self.execute(f"alter publication streamfw_subject {PUBLICATIONS[step][1]}")
            elif step not in RESTORES:
                if mode == "running":
                    await subject.catch_up(self.admin)
                await self.migrate(step)
            await self.write()
        # Its target hands over the messages in order, so all are there when the last one is.
        await self.write()
        await eventually(lambda: next(reversed(reference.messages)) in subject.messages, 60)
        expected = {name: one for name, one in reference.messages.items() if name not in known}
        wrong = [
            (one, subject.messages.get(name)) for name, one in expected.items() if subject.messages.get(name) != one
        ]
        reports = [text for text in subject.said if any(word in text for word in _REPORTS)]
        may_differ = step in PUBLICATIONS or step in DESTRUCTIVE or "without" in step
        assert not wrong or (may_differ and reports), f"{wrong[0]!r:.300} .. {wrong[0][1]!r:.300}, {subject.said}"
        if step in RESTORES and mode != "stopped":
            assert reports, "the restore was not reported"
        elif step in MIGRATIONS:
            assert not [text for text in reports if "missed" in text], reports
        return len(expected), bool(wrong)

    async def run(self, steps, counts):
        identity = "full" if self.full else "default"
        await self.execute(f"create extension citext; {_TABLE}; alter table t replica identity {identity}")
        if self.theirs:
            version = await self.admin("fetchval", "select current_setting('server_version_num')::int / 10000")
            options = " with (publish_generated_columns = stored)" if version >= 18 else ""
            await self.execute(f"create publication streamfw_subject for table t{options}")
        await self.reference.start()
        await self.subject.catch_up(self.admin)
        for step, mode in steps:
            if step == "column list" and self.full:
                continue  # the server would refuse each update
            try:
                messages, differs = await self.try_step(step, mode)
            except BaseException as error:
                error.add_note(f"{step}, {mode}: {self.envelope}, full={self.full}, theirs={self.theirs}, {steps}")
                raise
            counts.update({"operator steps": 1, "messages": messages, "reported gaps": int(differs)})


def _held_back(method):
    async def held_back(*given):
        if (reader := _READER.get()) is not None:
            await reader.free.wait()
        return await method(*given)

    return held_back


def steps_of(seed):
    """Return the steps of a case. A destructive one is the last, because the writes need their columns."""
    chance = random.Random(seed)
    steps = [*chance.sample([*MIGRATIONS], 4), chance.choice([*PUBLICATIONS]), chance.choice(RESTORES)]
    chance.shuffle(steps)
    return [(step, chance.choice(MODES)) for step in (*steps, chance.choice([*DESTRUCTIVE]))]


async def operators_run(server, cases):
    """Try each case, a seed with its steps, in a new database of a server of one's own. Return counts."""
    counts = Counter()
    for seed, steps in cases:
        await server.facts.administer(f"create database operators_{seed}")
        case, logger = Case(server, server.facts.named(f"operators_{seed}"), seed), logging.getLogger("streamfw")
        with ExitStack() as stack:
            for owner, name in ((TableRoutes, "prepare"), (LogReader, "_try_to_take_slot")):
                stack.enter_context(mock.patch.object(owner, name, _held_back(getattr(owner, name))))
            logger.addHandler(case.subject)
            stack.callback(logger.removeHandler, case.subject)
            try:
                await case.run(steps, counts)
            finally:
                case.subject.free.set()
                await asyncio.gather(case.subject.stop(), case.reference.stop())
                case.admin.close()
        await server.facts.administer(f"drop database operators_{seed} with (force)")
    return counts
