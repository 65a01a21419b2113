"""Emptying an SQLite table."""

import asyncio
import sqlite3
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from benchmarks.common.drains import HAND, OURS, QUEUE_TABLE, WORKERS, Backlog, drain, pair
from benchmarks.common.queue import MAX_BODY
from benchmarks.common.source_loop import CLAIM
from benchmarks.common.tally import Tally
from benchmarks.harness import Case, Headline, Sample, Scenario
from benchmarks.peers import ruststream
from streamfw import App
from streamfw.broker import Subscription
from streamfw.brokerkit.leases.rows import new_token
from streamfw.brokerkit.sql.database import qmarks
from streamfw.brokerkit.sql.standard_rows import _NEXT_RECOVERED, StandardRows
from streamfw_sqlite import QueueTable, SqliteBroker
from streamfw_sqlite.session import SqliteDialect

__all__ = ["HEADLINES", "scenario"]

LEASE, STANDARD = 30, "streamfw_message"
ROWS = 50_000
HEADLINES = [
    Headline("SQLite: backlog", f"{QUEUE_TABLE}: {OURS}", f"{QUEUE_TABLE}: {HAND}"),
    Headline("SQLite: backlog in an own table", *(f"own table: {who}" for who in (OURS, HAND, ruststream.NAME))),
]
_BODIES: Final = """
with recursive numbers(g) as (select 1 union all select g + 1 from numbers where g < ?),
bodies(g, body) as (select g, cast(json_object(
  'id', g, 'customer', 'customer-' || (g % 1000), 'quantity', g % 10, 'note', printf('%.46c', 'x')) as blob)
  from numbers)
"""
_FILL: Final = {
    STANDARD: f"insert into {STANDARD} (consumer, created, message_id, body) select 2, 0, hex(randomblob(18)), body",
    ruststream.TABLE: f"insert into {ruststream.TABLE} (id, payload) select g, body",
}
OWN: Final = QueueTable(ruststream.TABLE, id="id", payload="payload", leased_until="leased_until")
_DAYS: Final = (
    "case typeof(leased_until) when 'text' then julianday(leased_until) else leased_until / 86400.0 + 2440587.5 end"
)


class HandLoop:
    """The blocking half of the loop. It settles one claim and makes the next in one visit to its thread."""

    def __init__(self, path: Path, table: str) -> None:
        self.db = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
        self.db.execute("pragma synchronous = full")
        self._table, self._fence = table, ("", object())

    def turn(self, finished: Sequence[Any]) -> list[Any]:
        """Return the next rows. Each begins with its body, and ends with its id."""
        if finished:
            self.db.execute("begin immediate")
            sql = f"delete from {self._table} where id in ({qmarks(finished)}) and {self._fence[0]} = ?"
            self.db.execute(sql, [*(row[-1] for row in finished), self._fence[1]])
            self.db.execute("commit")
        self.db.execute("begin immediate")
        rows, changes, values = self._own() if self._table == OWN.table else self._standard()
        sql = f"update {self._table} set {changes} where id in ({qmarks(rows)})"
        self.db.execute(sql, [*values, *(row[-1] for row in rows)])
        self.db.execute("commit")
        return rows

    def _standard(self) -> tuple[list[Any], str, list[object]]:
        now, self._fence = time.time_ns() // 1000, ("token", new_token())
        sql = f"select {StandardRows._select_list} from streamfw_message where consumer = 2 and due is null "
        sql += "and (leased_until is null or leased_until <= ?) order by priority, id limit ?"
        changes = f"{SqliteDialect.unpadding}recovered = {_NEXT_RECOVERED}, leased_until = ?, token = ?"
        changes += ", attempts = attempts + 1"
        rows = self.db.execute(sql, [MAX_BODY, now, CLAIM]).fetchall()
        return rows, changes, [now + LEASE * 10**6, self._fence[1]]

    def _own(self) -> tuple[list[Any], str, list[object]]:
        now = datetime.now(UTC).replace(tzinfo=None)
        self._fence = "leased_until", str(now + timedelta(seconds=LEASE))
        sql = f"select case when length(payload) <= ? then payload end, leased_until, id from {OWN.table} "
        sql += f"where leased_until is null or coalesce({_DAYS}, 0) <= julianday(?) order by id limit ?"
        return self.db.execute(sql, [MAX_BODY, str(now), CLAIM]).fetchall(), "leased_until = ?", [self._fence[1]]


def scenario(loop: str) -> Scenario:
    """The scenario on one loop."""
    facts = {"SQLite": sqlite3.sqlite_version, **ruststream.FACTS}

    @contextmanager
    def cases() -> Iterator[Sequence[Case]]:
        with TemporaryDirectory(prefix="streamfw-sqlite-") as directory:
            own = Table(Path(directory), OWN.table)
            yield [
                *pair(QUEUE_TABLE, Table(Path(directory), STANDARD), WORKERS, loop, ROWS),
                *pair("own table", own, 1, loop, ROWS),
                drain(f"own table: {ruststream.NAME}", own.by_the_peer, loop, ruststream.ROWS),
            ]

    about = (
        f"This is the same work as on Postgres, with {ROWS:,} messages, in WAL mode with `synchronous=full`. The loop "
        "by hand commits each claim and each settlement separately, while streamfw may put several of them into one "
        "commit. The cases with an own table have one worker."
    )
    return Scenario(name="sqlite", title="SQLite", about=about, cases=cases, minutes=1, facts=facts)


class Table(Backlog):
    """One table, in a new file for each backlog."""

    def __init__(self, directory: Path, name: str) -> None:
        self._path, self._name = directory / "run.db", name
        if name == OWN.table:
            self.source = OWN

    def broker(self) -> SqliteBroker:
        return SqliteBroker(f"sqlite:///{self._path}?synchronous=full")

    async def fill(self, rows: int) -> None:
        for file in self._path.parent.iterdir():
            file.unlink()
        async with App(broker=self.broker(), watchdog=None).running() as app:
            await (await app.connection().open(Subscription("jobs", dead_letter="jobs.dead"))).close()
        with closing(sqlite3.connect(self._path)) as db, db:
            db.execute(ruststream.CREATE["sqlite"])
            db.execute(f"{_BODIES} {_FILL[self._name]} from bodies", [rows])

    async def left(self) -> int:
        with closing(sqlite3.connect(self._path)) as db:
            return int(db.execute(f"select count(*) from {self._name}").fetchone()[0])

    async def loop(self, tally: Tally) -> None:
        with closing((loop := HandLoop(self._path, self._name)).db), tally.window:
            claimed: list[Any] = []
            while claimed := await asyncio.to_thread(loop.turn, claimed):
                await tally.handle([row[0] for row in claimed])

    async def by_the_peer(self, rows: int) -> Sample:
        await self.fill(ruststream.WARM + rows)
        return ruststream.drain(f"sqlite:{self._path}", "lease", 1, rows, session="pragma synchronous = full")
