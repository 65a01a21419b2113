"""The manual's steps of a move by logical replication, and the refusal of sequences that are behind."""

import asyncio
import os
import subprocess
import sys
from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace

import pytest

from streamfw import App, QueueTable, subscriber
from streamfw.administration import Administration
from streamfw.errors import BrokerRefused
from streamfw_postgres import PostgresBroker, Queue, migrate
from streamfw_postgres.schema.identifiers import quoted
from tests.features.commands.cli_kit import commands_on
from tests.helpers import PATIENCE, eventually
from tests.manual.blocks import ROOT, Page
from tests.services.postgres import NEWEST, own

pytestmark = [pytest.mark.slow, pytest.mark.postgres]


@pytest.fixture
def warnings_of(tmp_path, monkeypatch):
    async def run_migrate(url, *options):
        run = commands_on(url, tmp_path, monkeypatch, columns=80)
        code, _, error = await asyncio.to_thread(run, "postgres", "migrate", *options)
        assert code == 0, error
        return error.splitlines()

    return run_migrate


async def refusal_of(app):
    with pytest.raises(BrokerRefused) as refusal:
        async with app.running():
            pass
    return str(refusal.value)


def statement_in(warning):
    return warning.partition("and run: ")[2]


@pytest.mark.long
async def test_a_key_keeps_its_order_through_the_steps_of_the_manual(own_postgres, services_directory, warnings_of):
    blocks = Page(ROOT / "docs/brokers/postgres-operation.md").blocks
    steps = [block.code for block in blocks if "$NEW" in block.code or " move" in block.code]
    create_tables, publish, subscribe, unsubscribe, copy_sequences = steps
    handled = []

    @subscriber(Queue("orders", history=timedelta(days=1)), ordered_by="key")
    async def ship(order: int) -> None:
        handled.append(order)

    async def send(server, *orders):
        async with App(broker=server.dsn).running() as app:
            await app.publish_many("orders", orders, key="anna")

    async def handle(server, count):
        async with App(ship, name="default", broker=server.dsn).running():
            await eventually(lambda: len(handled) == count)

    def shell(command):
        variables = {"PATH": f"{own_postgres.binaries}:{os.environ['PATH']}", "OLD": old.dsn, "NEW": new.dsn}
        done = subprocess.run(["bash", "-o", "pipefail", "-c", command], env=variables, capture_output=True, text=True)
        assert (done.returncode, done.stderr) == (0, "")

    with own(NEWEST, services_directory) as target:
        old, new = own_postgres.facts, target.facts
        await migrate(PostgresBroker(old.dsn))
        await send(old, 1, 2, 3, 4)
        await handle(old, 4)
        await send(old, 5, 6, 7)

        shell(create_tables)
        await old.administer(publish)
        await new.administer(subscribe.replace("OLD", old.dsn))
        sql = await new.connect()
        await eventually(lambda: sql.fetchval("select bool_and(srsubstate = 'r') from pg_subscription_rel"), 120)
        await sql.execute(unsubscribe)
        await sql.close()
        assert ["message_id_seq" in line for line in await warnings_of(new.dsn)] == [True]
        assert "message_id_seq continues with 1, but ids up to 7" in await refusal_of(App(broker=new.dsn))
        shell(copy_sequences)
        assert await warnings_of(new.dsn) == []

        await send(new, 8, 9, 10)
        await handle(new, 10)
    assert handled == list(range(1, 11))


@pytest.mark.sampled
@pytest.mark.parametrize("schema", ["streamfw", "o'[b] \"x"])
async def test_the_printed_statement_mends_each_sequence(database, warnings_of, schema, monkeypatch):
    monkeypatch.setenv("STREAMFW_BROKERS__DEFAULT__SCHEMA", schema)
    assert await warnings_of(database.dsn, "--plan") == await warnings_of(database.dsn) == []
    sql = await database.connect()
    await sql.execute(f"""set search_path = {quoted(schema)};
        select ensure_queue('q');
        insert into message (consumer, message_id, body) values (1, 'm', '');
        insert into journal (log, grp) values ('q', 'g');
        insert into log (name, intake, starts) values ('q', 1, '{{}}');
        reset search_path""")
    assert await warnings_of(database.dsn) == []
    identities = await sql.fetch("select attrelid::regclass::text from pg_attribute where attidentity <> ''")
    for (table,) in identities:
        await sql.execute(f"alter table {table} alter id restart")
    warnings = await warnings_of(database.dsn)
    refusal = await refusal_of(App(broker=PostgresBroker(database.dsn, schema=schema)))
    assert refusal.count("setval") == len(identities)
    assert [statement_in(warning) for warning in warnings] == [statement_in(refusal)]
    assert await warnings_of(database.dsn, "--plan") == warnings
    await sql.execute(statement_in(refusal))
    assert await warnings_of(database.dsn) == []
    await sql.close()


@pytest.mark.usefixtures("migrated")
async def test_a_role_that_only_publishes_is_refused_too(database, tmp_path, monkeypatch):
    role = database.database
    await database.administer(f"""create role {role} login password 'x'; grant usage on schema streamfw to {role};
        grant select on streamfw.migration, streamfw.consumer to {role};
        insert into streamfw.message (id, consumer, message_id, body) overriding system value values (9, 1, 'm', '')""")
    url = replace(database, user=role, password="x").dsn
    refusal = await refusal_of(App(broker=url))
    monkeypatch.setitem(sys.modules, "moved_shop", SimpleNamespace(app=App(broker=url)))
    run = commands_on(database.dsn, tmp_path, monkeypatch, columns=2000)
    assert (await asyncio.to_thread(run, "status"))[0] == 0
    monkeypatch.delenv("STREAMFW_BROKERS__DEFAULT__URL", raising=False)
    code, _, error = await asyncio.to_thread(run, "check", "moved_shop:app", "--connect")
    assert (code, refusal in error) == (1, True), error


@pytest.mark.usefixtures("migrated")
async def test_the_ids_in_a_unique_key_are_not_given_again(database):
    await database.administer("""select streamfw.place_unique('q', 'k', 'keep', 0, 'm', null, null, '', 0, 0, true);
        delete from streamfw.message""")
    await database.administer("alter table streamfw.message alter id restart")
    await database.administer(statement_in(await refusal_of(App(broker=database.dsn))))
    async with App(broker=database.dsn).running() as app:
        await app.publish("q", 1)
        await app.publish_unique("q", 2, unique_key="k")
        assert [queue.waiting for queue in await Administration.of(app.connection()).queues()] == [2]


@pytest.mark.sampled
@pytest.mark.usefixtures("migrated")
@pytest.mark.parametrize(
    ("column", "ordered_by", "is_refused"),
    [("bigserial", "key", True), ("int generated always as identity", None, True), ("bigserial", None, False)],
)
async def test_the_sequence_of_an_own_table(database, column, ordered_by, is_refused):
    handled = []

    @subscriber(QueueTable("Job", id="id", key="key", leased_until="until", payload="body"), ordered_by=ordered_by)
    async def work(job: int) -> None:
        handled.append(job)

    sql = await database.connect()
    await sql.execute(f"""create table "Job" (id {column} primary key, key text, until timestamptz, body text);
        create index on "Job" (key, id);
        insert into "Job" (id, key, body) overriding system value values (5, 'k', '5')""")
    await sql.close()
    if is_refused:
        await database.administer(statement_in(await refusal_of(App(work, broker=database.dsn))))
        await database.administer("""insert into "Job" (key, body) values ('k', '6')""")
    async with App(work, broker=database.dsn).running():
        await eventually(lambda: len(handled) == 1 + is_refused)
    assert handled == [5, 6][: 1 + is_refused]


@pytest.mark.usefixtures("migrated")
async def test_it_does_not_wait_for_a_locked_table(database, warnings_of):
    sql = await database.connect()
    try:
        await sql.execute("begin; lock streamfw.message")
        assert await asyncio.wait_for(warnings_of(database.dsn), PATIENCE) == []
    finally:
        await sql.close()
