"""Draining and filling the queue table, by an app and by hand with the very same statements."""

import asyncio
import secrets
import time
from dataclasses import dataclass

import asyncpg

from benchmarks.common.drains import Backlog
from benchmarks.common.jobs import BODY
from benchmarks.common.queue import GROUP, LEASE, MAX_BODY, NAME, SQL, Queue, publish_by_hand
from benchmarks.common.source_loop import CLAIM
from benchmarks.common.tally import Tally
from benchmarks.harness import Sample, Window
from streamfw import App
from streamfw.message import Outgoing, new_message_id
from streamfw.vocabulary.queue_table import Form
from streamfw_postgres import PostgresBroker
from streamfw_postgres.consume.statements import ABOVE_ALL_PRIORITIES
from streamfw_postgres.rowlock.statements import LockStatements

WARM = 100  # messages before the window opens: statements are prepared, pages and plans are cached
LOCKS = LockStatements()


class Rows(Backlog):
    """The queue table in one form. By hand, each claim starts behind the last one, and so skips the dead rows."""

    source, group = NAME, GROUP

    def __init__(self, dsn: str, pid: int, form: Form) -> None:
        self.dsn, self.pid, self._form, self._consumer = dsn, pid, form, 0

    def broker(self) -> PostgresBroker:
        return PostgresBroker(self.dsn, form=self._form)

    async def fill(self, rows: int) -> None:
        async with Queue.opened(self.dsn) as queue:
            await queue.load(rows)
            self._consumer = queue.consumer

    async def left(self) -> int:
        async with Queue.opened(self.dsn) as queue:
            return await queue.count()

    async def loop(self, tally: Tally) -> None:
        async with Queue.opened(self.dsn) as queue, queue.connection() as connection:
            with tally.window:
                await (self._lease if self._form == "lease" else self._lock)(connection, tally)

    async def _lease(self, connection: asyncpg.Connection, tally: Tally) -> None:
        ids = [0]
        while tally.count < tally.rows:
            token, ranges = secrets.randbits(62) | 1, ([0], [max(ids)], [ABOVE_ALL_PRIORITIES])
            deadline = time.time() + LEASE / 2
            got = await connection.fetch(
                SQL.claim, self._consumer, CLAIM, token, LEASE, MAX_BODY, *ranges, [], deadline
            )
            await tally.handle([row[8] for row in got])
            ids = [row[0] for row in got]
            await connection.fetch(SQL.ack, ids, [token])

    async def _lock(self, connection: asyncpg.Connection, tally: Tally) -> None:
        ids = [0]
        await connection.execute("begin")
        while tally.count < tally.rows:
            got = await connection.fetch(
                LOCKS.claim, self._consumer, CLAIM, MAX_BODY, [0], [max(ids)], [ABOVE_ALL_PRIORITIES], []
            )
            await tally.handle([row[8] for row in got])
            ids = [row[0] for row in got]
            await connection.fetch(LOCKS.delete, ids)
            await connection.execute("commit and chain")
        await connection.execute("commit")


@dataclass(frozen=True)
class Publishes:
    """Each job raises `AssertionError` unless it has stored all messages."""

    dsn: str
    pid: int

    async def by_hand(self, count: int) -> Sample:
        async with Queue.opened(self.dsn) as queue, queue.connection() as connection:
            await queue.load(0)
            messages = [Outgoing(name=NAME, body=BODY, message_id=new_message_id()) for _ in range(count)]
            await publish_by_hand(connection, messages[:WARM], 100)
            with Window(self.pid) as window:
                await publish_by_hand(connection, messages, 100)
            await _all_there(queue, count + WARM)
        return window.sample(count)

    async def by_streamfw(self, count: int) -> Sample:
        async def publish(times: int) -> None:
            for _ in range(times):
                await app.publish(NAME, BODY)

        each = -(-count // 100)
        async with Queue.opened(self.dsn) as queue:
            await queue.load(0)
            async with App(broker=PostgresBroker(self.dsn)).running() as app:
                await asyncio.gather(*(publish(1) for _ in range(WARM)))
                with Window(self.pid) as window:
                    await asyncio.gather(*(publish(each) for _ in range(100)))
            await _all_there(queue, each * 100 + WARM)
        return window.sample(each * 100)


async def _all_there(queue: Queue, count: int) -> None:
    if (found := await queue.count()) != count:
        raise AssertionError(f"{found} rows of {count} were published")
