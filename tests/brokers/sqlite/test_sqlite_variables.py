"""SQLite binds at most 32,766 variables in a statement, unless its build allows more, as Debian's does."""

import asyncio
import sqlite3

import pytest

from streamfw import App, subscriber
from streamfw.broker import Settlement, Subscription
from streamfw.outcome import ACK, DeadLetter, Retry
from streamfw_sqlite import QueueTable
from tests.helpers import worked_off

MANY = 33_000


@pytest.fixture(autouse=True)
def default_limit(monkeypatch):
    connect = sqlite3.connect

    def limited(*arguments, **options):
        connection = connect(*arguments, **options)
        connection.setlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER, 32_766)
        return connection

    monkeypatch.setattr(sqlite3, "connect", limited)


@pytest.mark.long
async def test_an_ordered_subscriber_with_many_workers(file):
    together = asyncio.Barrier(MANY)

    @subscriber("a", ordered_by="key", workers=MANY)
    async def handle(number: int):
        await together.wait()

    async with App(broker=file.url).running() as loading:
        await asyncio.gather(*[loading.publish("a", number, key=f"k{number % MANY}") for number in range(2 * MANY)])
    async with App(handle, name="default", broker=file.url).running():
        await worked_off(lambda: len(file.bodies()))


@pytest.mark.long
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
