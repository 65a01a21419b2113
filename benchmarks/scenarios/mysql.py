"""Emptying a MySQL table."""

import asyncio
import os
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Final

import asyncmy

from benchmarks.common.drains import HAND, OURS, QUEUE_TABLE, WORKERS, Backlog, drain, pair
from benchmarks.common.queue import LEASE, MAX_BODY
from benchmarks.common.source_loop import CLAIM
from benchmarks.common.tally import Tally
from benchmarks.common.versions import mysql_version
from benchmarks.harness import Case, Headline, Run, Sample, Scenario
from benchmarks.harness.tables import ratio
from benchmarks.peers import ruststream
from streamfw.brokerkit.leases.rows import new_token
from streamfw.brokerkit.sql.standard_rows import _NEXT_RECOVERED, StandardRows
from streamfw_mysql import MySqlBroker, QueueTable, migrate
from streamfw_mysql.dialect import MySqlDialect
from streamfw_mysql.session import NOW_MICROSECONDS
from streamfw_mysql.settings import Form
from tests.services import mysql, postgres

__all__ = ["HEADLINES", "scenario", "section"]

STANDARD, OWN = "streamfw_message", ruststream.TABLE
ROWS = 30_000
HEADLINES = [
    Headline("MySQL: backlog", f"{QUEUE_TABLE}: {OURS}", f"{QUEUE_TABLE}: {HAND}"),
    Headline("MySQL: backlog in an own table", *(f"own table: {who}" for who in (OURS, HAND, ruststream.NAME))),
]
_FILL: Final = {
    STANDARD: f"insert into {STANDARD} (consumer, created, message_id, body) select 1, 0, uuid(), body",
    OWN: f"insert into {OWN} (id, payload) select g, body",
}
_BODIES: Final = """
select g, json_object('id', g, 'customer', concat('customer-', g % 1000), 'quantity', g % 10,
  'note', repeat('x', 46)) body
from (select a.n * 1000 + b.n + 1 g from digits a, digits b
  where a.n * 1000 + b.n < {rows} and a.n <= {rows} / 1000) numbers
"""


def section(run: Run) -> str:
    """Return the comparison of the two forms."""
    locks = run.case(f"row locks: {OURS}")
    leases = run.case(f"{QUEUE_TABLE}: {OURS}")
    return f"Row locks have {ratio(locks.speeds, leases.speeds)} times the speed of leases."


def scenario(loop: str) -> Scenario:
    """The scenario on one loop."""
    facts = dict(ruststream.FACTS)

    @contextmanager
    def cases() -> Iterator[Sequence[Case]]:
        with mysql.own(postgres.run_directory(f"bench-{os.getpid()}"), "--innodb-flush-log-at-trx-commit=1") as server:
            database = server.facts.create()
            asyncio.run(migrate(MySqlBroker(database.url)))
            database.sql(
                ruststream.CREATE["mysql"],
                "insert into streamfw_consumer (id, queue, grp, founder) values (1, 'jobs', '', 1)",
                "create table digits (n int primary key)",
                f"insert into digits values {','.join(f'({n})' for n in range(1000))}",
            )
            facts.update(mysql_version(database))
            table = partial(Table, database, server.process.pid)
            locks, own = partial(table(STANDARD, "rowlock").by_the_service, WORKERS), table(OWN, "lease")
            yield [
                *pair(QUEUE_TABLE, table(STANDARD, "lease"), WORKERS, loop, ROWS),
                drain(f"row locks: {OURS}", locks, loop, ROWS),
                *pair("own table", own, 1, loop, ROWS),
                drain(f"own table: {ruststream.NAME}", own.by_the_peer, loop, ruststream.ROWS),
            ]

    about = (
        f"This is the same work as on Postgres, with {ROWS:,} messages, and without TLS. The cases with an own table "
        "have one worker."
    )
    return Scenario(name="mysql", title="MySQL", about=about, cases=cases, minutes=1.5, facts=facts)


class Table(Backlog):
    """One table in one form. Only leases have a loop by hand, which uses the broker's statements."""

    def __init__(self, database: mysql.MySql, pid: int, name: str, form: Form) -> None:
        self.database, self.pid, self.name, self._form = database, pid, name, form
        if name == OWN:
            self.source = QueueTable(OWN, id="id", payload="payload", leased_until="leased_until")

    def broker(self) -> MySqlBroker:
        return MySqlBroker(self.database.url, form=self._form, ssl_mode="disabled")

    async def fill(self, rows: int) -> None:
        fill = f"{_FILL[self.name]} from ({_BODIES.format(rows=rows)}) bodies order by g"
        self.database.sql(f"truncate {self.name}", fill, f"analyze table {self.name}")

    async def left(self) -> int:
        return int(self.database.sql(f"select count(*) from {self.name}")[0][0])

    async def by_the_peer(self, rows: int) -> Sample:
        await self.fill(ruststream.WARM + rows)
        return ruststream.drain(f"{self.database.url}?ssl-mode=disabled", "lease", 1, rows, server=self.pid)

    async def loop(self, tally: Tally) -> None:
        login = {name: getattr(self.database, name) for name in ("host", "port", "user", "password", "database")}
        with closing(await asyncmy.connect(**login)) as connection:
            cursor = connection.cursor()

            async def fetch(sql: str) -> Any:
                await cursor.execute(sql)
                while not cursor.description and await cursor.nextset():
                    pass
                return await cursor.fetchall()

            await fetch("set session transaction isolation level read committed")
            if "MariaDB" in mysql_version(self.database):
                await fetch("set in_predicate_conversion_threshold = 0")
            table = f"{self.name} force index (primary)"
            with tally.window:
                while tally.count < tally.rows:
                    ((now,),) = await fetch(f"start transaction; select {NOW_MICROSECONDS}")
                    choice, columns, ready, lease, fence = self._statements(now)
                    ids = ",".join([str(row[0]) for row in await fetch(f"{choice} limit {CLAIM}")])
                    claimed = await fetch(
                        f"select {columns} from {table} where id in ({ids}) and {ready} for update skip locked"
                    )
                    ours = f"id in ({','.join([str(row[-1]) for row in claimed])})"
                    await fetch(f"update {table} set {lease} where {ours}; commit")
                    await tally.handle([row[0] for row in claimed])
                    await fetch(f"delete {self.name} from {table} where {ours} and {fence}; commit")

    def _statements(self, now: int) -> tuple[str, str, str, str, str]:
        """Return the choice of ids, the columns, the condition of ready rows, the lease, and its fence."""
        if self.name == OWN:
            time = datetime(1970, 1, 1) + timedelta(microseconds=now)
            ready = f"(leased_until is null or leased_until <= '{time}')"
            fence = f"leased_until = '{time + timedelta(seconds=LEASE)}'"
            columns = f"case when length(payload) <= {MAX_BODY} then payload end, id"
            return f"select id from {OWN} where {ready} order by id", columns, ready, fence, fence
        due = MySqlDialect().is_null_range("due")
        ready = f"consumer = 1 and {due} and (leased_until is null or leased_until <= {now})"
        fence = f"token = {new_token()}"
        lease = (
            f"{MySqlDialect.unpadding}recovered = {_NEXT_RECOVERED}, leased_until = {now + int(LEASE * 1e6)}, {fence}"
        )
        lease += ", attempts = attempts + 1"
        choice = f"select id from {STANDARD} force index ({STANDARD}_next) where {ready} order by due, priority, id"
        return choice, StandardRows._select_list.replace("?", str(MAX_BODY)), ready, lease, fence
