"""Libraries before 3.32 bind at most 999 variables in a statement."""

import asyncio
import sqlite3
from contextlib import closing

import pytest

from streamfw import App, subscriber
from streamfw.broker import Settlement, Subscription
from streamfw.outcome import ACK, DeadLetter, Retry
from streamfw_sqlite import QueueTable
from streamfw_sqlite.variables import fit_variable_limit
from tests.helpers import worked_off

MANY = 1100


@pytest.fixture(autouse=True)
def old_limit(monkeypatch):
    connect = sqlite3.connect

    def limited(*arguments, **options):
        connection = connect(*arguments, **options)
        connection.setlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER, 999)
        return connection

    monkeypatch.setattr(sqlite3, "connect", limited)


def test_literals_mean_what_their_values_do():
    values = [None, -1, 2**63 - 1, 0.1, b"", b"\0'", "", "'?--", "é\0😀", "1", "~0\0~1'~\0" * 600]
    sql = f"select '?' /* ? */ as `?`, -- ?\n 1-?, {', '.join('?' * len(values))}"
    with closing(sqlite3.connect(":memory:")) as connection:
        wanted = connection.execute(sql, [-1, *values]).fetchall()
        for limit in range(len(values) + 1):
            connection.setlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER, limit)
            assert connection.execute(*fit_variable_limit(connection, sql, [-1, *values])).fetchall() == wanted


@pytest.mark.slow
async def test_an_ordered_subscriber_with_many_workers(file):
    together = asyncio.Barrier(MANY)

    @subscriber("a", ordered_by="key", workers=MANY)
    async def handle(number: int):
        await together.wait()

    async with App(broker=file.url).running() as loading:
        await asyncio.gather(*[loading.publish("a", number, key=f"k{number % MANY}") for number in range(2 * MANY)])
    async with App(handle, name="default", broker=file.url).running():
        await worked_off(lambda: len(file.bodies()))


@pytest.mark.slow
@pytest.mark.cases("slow", own=True)
@pytest.mark.parametrize("own", [False, True], ids=["standard", "own"])
async def test_large_claims_settlements_and_commands(file, own):
    ids = ("a", "b", "c", "d", "e", "f")
    table = QueueTable("t", id=ids, leased_until="until", due="due", attempts="tries", dead="dead")
    file.script(f"""
        create table t ({" text not null, ".join(ids)} blob not null, until int, due int, tries int, dead int,
          primary key ({", ".join(ids)}));
        with recursive n (i) as (select 1 union all select i + 1 from n where i < {MANY})
        insert into t ({", ".join(ids)}) select i, '''', '?', '', 'é', x'00' from n""")
    subscription = Subscription("t", source=table if own else None, workers=MANY, dead_letter="t.dead")
    broker = file.broker(routes={"t": table} if own else None)
    async with App(broker=broker).running() as app:
        if not own:
            await app.publish_many("t", range(MANY))
        source = await app.connection().open(subscription)
        for outcome in (Retry(0.001), DeadLetter("no"), ACK):
            rows = []
            while len(rows) < MANY:
                rows += await source.fetch(MANY, 10**8)
            assert len(await source._table.renew(rows)) == MANY
            assert not await source.settle([Settlement(row, outcome) for row in rows])
            if isinstance(outcome, DeadLetter):
                assert await (await app.connection().dead_letters("t.dead")).requeue() == MANY
        marks, names = app.connection().marks(), list(map(str, range(MANY)))
        assert len(await marks.add("g", names)) == len(await marks.known("g", names)) == MANY
    assert not (file.rows("select * from t") if own else file.bodies())
