"""Transactions, the inbox and sessions through PgBouncer in transaction mode."""

from contextlib import AsyncExitStack

import pytest

from streamfw import SharedCommit, subscriber
from streamfw.inbox import Inbox
from streamfw_postgres import Pool, Transaction
from tests.services.pgbouncer import pgbouncer

from .test_sessions import Sale, handler_of

# PgBouncer itself sets the first two for each client. The third keeps its source, but not its value.
LEFT = """
select name, statement from pg_prepared_statements where name <> 'look'
union all select name, setting from pg_settings where source = 'session'
  and name not in ('application_name', 'client_encoding')
  and (name, setting) <> ('transaction_isolation', 'read committed')"""


@pytest.mark.sampled
@pytest.mark.pgbouncer
@pytest.mark.parametrize("commit", [None, SharedCommit(4)])
@pytest.mark.parametrize("kind", ["plain", "async", "def"])
async def test_each_effect_happens_once_and_nothing_stays_on_the_server(shop, kind, commit):
    options = {"transactional": True, "workers": 2, "attempts": 1, "commit": commit, "publishes": "sold"}

    @subscriber("orders", **options)
    async def plain(n: int, db: Transaction, pool: Pool):
        await db.execute("insert into sale (n) values ($1)", n)
        return await pool.fetchval("select $1::int", n)

    sell = plain if kind == "plain" else handler_of(kind, lambda session, n: session.add(Sale(n=n)) or n, **options)
    await shop.load([*range(16), 3, 16, 5])
    with pgbouncer(shop.database, "transaction", server_round_robin=1) as pooler:
        await shop.drain(shop.app(sell, url=pooler.dsn, middleware=[Inbox()]))
        async with AsyncExitStack() as stack:
            for _ in range(
                await shop.sql.fetchval("select count(*) from pg_stat_activity where datname = current_catalog")
            ):
                other = await pooler.connect()
                stack.callback(other.terminate)
                await other.execute("begin")  # so the next client gets another server process
                assert await (await other.prepare(LEFT, name="look")).fetch() == []
    assert sorted(await shop.sales()) == await shop.waiting("sold") == list(range(17))
