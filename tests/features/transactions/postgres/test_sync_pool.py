"""The pool of a handler that runs in a thread."""

import pytest

from streamfw import App, subscriber
from streamfw_postgres import PostgresBroker, SyncPool


async def test_its_methods_work_only_in_the_thread(database, migrated):
    pools = []

    @subscriber("count")
    def count(last: int, pool: SyncPool) -> list[str | int]:
        pools.append(pool)
        status = pool.execute("create table numbers (n int)")
        pool.executemany("insert into numbers values ($1)", ([n] for n in range(1, last + 1)))
        numbers = [row["n"] for row in pool.fetch("select n from numbers where n > $1 order by n", 1)]
        return [status, *numbers, pool.fetchrow("select sum(n) from numbers")["sum"]]

    async with App(count, name="default", broker=PostgresBroker(database.dsn)).running() as app:
        assert await app.request("count", 3, list[str | int], timeout=600) == ["CREATE TABLE", 2, 3, 6]
        with pytest.raises(RuntimeError, match="would block the event loop"):
            pools[0].execute("select")
