"""A service's own table, drained with and without a reply into a second table."""

import secrets

import asyncpg
import msgspec

from benchmarks.common.drains import Backlog
from benchmarks.common.queue import BODY, LEASE, MAX_BODY, Job, ask
from benchmarks.common.source_loop import CLAIM
from benchmarks.common.tally import Tally
from benchmarks.peers.ruststream import CREATE, TABLE
from streamfw import App, Publisher, subscriber
from streamfw.vocabulary.queue_table import Form, QueueTable
from streamfw_postgres import PostgresBroker
from streamfw_postgres.own_tables.catalog import read_table_info
from streamfw_postgres.own_tables.claims import ClaimSql
from streamfw_postgres.own_tables.settling import SettleSql
from streamfw_postgres.own_tables.sql import TableSql
from streamfw_postgres.sessions.settings import PLANNER_SETTINGS, initialize_session

REPLIES = QueueTable("reply", id="id", payload="payload")
_CREATE = (
    f"drop table if exists {TABLE}, reply",
    CREATE["postgres"],
    "create table reply (id bigint generated always as identity primary key, payload bytea not null)",
)


class OwnTable(Backlog):
    """The table in one form. Only leases have a loop by hand, which uses the broker's statements."""

    source: QueueTable

    def __init__(self, dsn: str, pid: int, form: Form = "lease") -> None:
        leased_until = "leased_until" if form == "lease" else None
        self.dsn, self.pid = dsn, pid
        self.source = QueueTable(TABLE, id="id", payload="payload", form=form, leased_until=leased_until)

    def broker(self) -> PostgresBroker:
        return PostgresBroker(self.dsn)

    async def fill(self, rows: int) -> None:
        insert = f"insert into {TABLE} (id, payload) select g, {BODY} from generate_series(1, {rows}) g"
        for statement in (*_CREATE, "checkpoint", insert, f"vacuum analyze {TABLE}"):
            await ask(self.dsn, statement)

    async def left(self) -> int:
        return await self._count(TABLE)

    async def loop(self, tally: Tally) -> None:
        connection = await asyncpg.connect(self.dsn)
        try:
            await initialize_session(connection, {**PLANNER_SETTINGS, "plan_cache_mode": "force_custom_plan"})
            sql = TableSql(
                self.source, await read_table_info(lambda sql, values: connection.fetchval(sql, *values), TABLE)
            )
            claim, finish = ClaimSql(sql, {"payload": "bytea"}).lease_claim(None), SettleSql(sql, None).finish_sql
            with tally.window:
                while tally.count < tally.rows:
                    values = CLAIM, MAX_BODY, secrets.randbits(62) | 1, LEASE, None
                    got = await connection.fetch(claim, *values, [], [], float("inf"))
                    await tally.handle([row[4] for row in got])
                    await connection.execute(finish, [row[0] for row in got], [row[8] for row in got], [])
        finally:
            await connection.close()

    async def _count(self, table: str) -> int:
        return await ask(self.dsn, f"select count(*) from {table}")


class Replying(OwnTable):
    """Each worker waits until its reply is committed. By hand, it inserts the reply on a connection of its own."""

    async def fill(self, rows: int) -> None:
        self._rows = rows
        await super().fill(rows)

    async def left(self) -> int:
        return await super().left() + abs(self._rows - await self._count("reply"))

    def app(self, tally: Tally) -> App:
        @subscriber(self.source, workers=tally.workers, publishes=Publisher[Job](REPLIES))
        async def answer(job: Job) -> Job:
            await tally.one(job)
            return job

        return App(answer, name="default", broker=self.broker())

    async def loop(self, tally: Tally) -> None:
        async def answer(job: Job) -> None:
            await count(job)
            connection = free.pop()
            await connection.execute("insert into reply (payload) values ($1)", msgspec.json.encode(job))
            free.append(connection)

        free = [await asyncpg.connect(self.dsn) for _ in range(tally.workers)]
        count, tally.one = tally.one, answer
        try:
            await super().loop(tally)
        finally:
            for connection in free:
                await connection.close()
