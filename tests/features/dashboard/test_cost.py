"""The load on the database does not depend on the viewers, and ends with them."""

import asyncio
import json

import asyncpg
import pytest
from msgspec.structs import replace

from streamfw.administration import Administration
from streamfw.util import pace
from streamfw.util.pace import MeasurementPace
from streamfw_postgres import PostgresBroker
from streamfw_postgres.admin.queues import ESTIMATED_STATUS_SQL
from streamfw_postgres.schema.identifiers import with_schema
from tests.helpers import eventually

from .kit import visiting

pytestmark = pytest.mark.postgres

LIVE = ("/", "/?all=1", "/dead", "/subscribers", "/service", "/brokers", "/queue?name=q1&group=shop")


@pytest.fixture
async def broker(database, migrated, monkeypatch):
    """A broker with 200 queues, which notes its connections in `made`."""
    sql = await asyncpg.connect(database.dsn)
    await sql.execute(
        "insert into streamfw.consumer (queue, grp) select 'q' || g, 'shop' from generate_series(1, 200) g;"
        "insert into streamfw.message (consumer, message_id, body) select id, 'm', '' from streamfw.consumer"
    )
    await sql.close()
    broker = PostgresBroker(database.dsn)
    new, broker.made = broker.new_connection, []
    monkeypatch.setattr(broker, "new_connection", lambda: broker.made.append(new()) or broker.made[-1])
    return broker


async def test_viewers_send_no_statement(broker):
    async with visiting(broker, interval=3600) as visitor:
        assert broker.made == []
        await visitor.sees("/brokers", "Replication slots")
        (connection,) = broker.made
        sent = connection.sent
        assert sent <= 10  # two are for the gaps of the slots, and two for the processes
        pages = await asyncio.gather(*(visitor.get(path) for path in LIVE * 3))
        assert {page.status_code for page in pages} == {200}
        assert "These are 50 of 200 queues" in pages[0].text
        assert pages[1].text.count("/queue?") == 400  # Each queue has a row, and a finding because it has no worker.
        assert (broker.made, connection.sent) == ([connection], sent)


@pytest.mark.long
async def test_it_disconnects_without_viewers_and_starts_again(broker, monkeypatch):
    async with visiting(broker) as visitor:
        await visitor.sees("/", "200 queues")
        for _ in range(3):
            await visitor.sees("/waiting?name=q1&group=shop", "empty body")
        assert len(broker.made) == 2
        with monkeypatch.context() as patch:
            patch.setattr(pace, "WANTED_FOR_SECONDS", 0)
            await eventually(lambda: all(one._task.done() for one in visitor.dashboard._site.watchers))
        assert all(one.closed for one in broker.made)
        await visitor.get("/")
        await eventually(lambda: not broker.made[-1].closed)


async def test_during_a_rest_it_only_checks_the_connection(broker, monkeypatch):
    monkeypatch.setattr(MeasurementPace, "cooldown_after", lambda self, seconds: 3600.0)
    async with visiting(broker, interval=0.01) as visitor:
        await visitor.sees("/", "every 1 h")
        (connection,), (watcher,) = broker.made, visitor.dashboard._site.brokers
        sent = connection.sent
        await eventually(lambda: connection.sent >= sent + 5)
        assert {len(queue.points) for queue in watcher.queues.values()} == {2}  # few rows: no rest after the first


async def test_estimates_agree_with_the_count_and_read_few_rows(broker, database):
    sql = await asyncpg.connect(database.dsn)
    await sql.execute("""
        insert into streamfw.message (consumer, message_id, body, priority, created_at, lease_until, run_at)
        select c.id, 'm', '', case when g = 1 then 9 else 0 end, now() - (40000 - g) * interval '1 minute',
          case when g between 2 and 300 or g = 305 or c.queue = 'q2' then now() + '1 day' else '-infinity' end,
          case when g between 400 and 409 and c.queue = 'q1' then now() + '1 day' end
        from streamfw.consumer c, generate_series(1, 30000) g
        where c.queue = 'q1' or c.queue = 'q2' and g < 5 order by g;
        delete from streamfw.message where created_at > now() - interval '1 day'
          and consumer in (select id from streamfw.consumer where queue in ('q1', 'q2', 'q3'));
        analyze streamfw.message""")
    (plan,) = json.loads(
        await sql.fetchval(f"explain (analyze, format json) {with_schema(ESTIMATED_STATUS_SQL, 'streamfw')}")
    )
    await sql.close()
    assert rows_scanned(plan["Plan"]) < 2.1 * 30_200  # not once per queue, although the statistics know only one
    async with broker.connect() as connection:
        exact = await Administration.of(connection).queues()
        Administration.of(connection).allow_estimates()
        estimated = await Administration.of(connection).queues()
    assert (exact[0].waiting, exact[0].delayed, exact[0].in_work) == (29_690, 10, 300)
    assert [replace(one, oldest=0) for one in estimated] == [replace(one, oldest=0) for one in exact]
    assert estimated[0].oldest // 60 - exact[0].oldest // 60 in range(10)
    assert [one.name for one in estimated if not one.oldest] == ["q2", "q3"]


def rows_scanned(node):
    own = (node["Actual Rows"] + node.get("Rows Removed by Filter", 0)) * node["Actual Loops"]
    return (own if node.get("Relation Name") == "message" else 0) + sum(map(rows_scanned, node.get("Plans", ())))
