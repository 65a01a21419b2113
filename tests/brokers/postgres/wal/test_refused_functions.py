"""A server that refuses the functions and views which only checks need, as managed ones do."""

import json

import pytest

from streamfw import App, Message, subscriber
from streamfw.outbox import Outbox
from streamfw_postgres import Change, PostgresBroker, SlotWatch, Wal, optional_facts
from streamfw_postgres.capture import capture, create_missing
from tests.helpers import eventually
from tests.services.postgres import NEWEST, own

from .mirrors import Follower, drop_slots, newest

pytestmark = pytest.mark.slow

NAMES = list(optional_facts._FACTS)
SIGNATURE = "select pg_get_function_arguments(oid), pg_get_function_result(oid) from pg_proc where proname = $1"


async def refuse(server, names, how):
    """Both last as long as the test's database. A function that `raises` does so with Aurora's code, 0A000."""
    admin = await server.as_superuser().connect()
    try:
        for name in names:
            function = await admin.fetchval("select oid::regprocedure::text from pg_proc where proname = $1", name)
            if function is None:
                await admin.execute(f"revoke select on {name} from public, pg_read_all_stats")
            elif how == "revoked":
                await admin.execute(f"revoke execute on function {function} from public")
            else:
                arguments, result = await admin.fetchrow(SIGNATURE, name)
                arguments = arguments.removeprefix("slot_name ")  # plpgsql refuses the name of a result there
                await admin.execute(
                    f"alter function {function} rename to former_{name}; create function pg_catalog.{name}"
                    f"({arguments}) returns {result} language plpgsql as 'begin raise feature_not_supported; end'"
                )
    finally:
        await admin.close()


CASES = [(NAMES, "raises"), pytest.param(NAMES, "revoked", marks=pytest.mark.repetition)]
CASES += [pytest.param([name], "revoked", marks=pytest.mark.repetition) for name in NAMES]


@pytest.mark.long
@newest
@pytest.mark.parametrize(("names", "how"), CASES, ids=lambda value: value[-1] if len(value) == 1 else None)
async def test_changes_capture_and_the_outbox_go_on(server, migrated, sql, caplog, names, how):
    await refuse(server, names, how)
    seen = []

    @subscriber(Wal("orders", snapshot=True, failover=True))
    async def follow(change: Change[dict]) -> None:
        seen.append(("followed", change.after["id"]))

    @subscriber("captured")
    async def captured(message: Message) -> None:
        seen.append(("captured", json.loads(message.body)["after"]["id"]))

    @subscriber("placed", broker="out")
    async def placed(order: int) -> None:
        seen.append(("placed", order))

    for order in (1, 2):  # the second start compares the slots with their records
        broker = PostgresBroker(server.dsn, auto_migrate=True)
        app = App(
            follow,
            captured,
            placed,
            name=server.database,
            brokers={"default": broker, "out": "memory://"},
            outbox=Outbox(emit=True, group=f"{server.database}_relay"),
            components=[SlotWatch()],
        )
        capturing = capture(server.dsn, server.dsn, ["orders"], name="captured", group=f"{server.database}_capture")
        await create_missing(capturing)
        async with app.running(), capturing.running(), broker.connect() as connection:
            async with sql.transaction():
                await sql.execute("insert into orders values ($1, 'tea')", order)
                await app.publish("placed", order, broker="out", using=sql)
            wanted = {(way, order) for way in ("followed", "captured", "placed")}
            await eventually(lambda wanted=wanted: wanted <= set(seen), 60)
            await eventually(lambda app=app: app.health().ok)
            assert (await connection.standard_table.status()).table.version
            listing = await connection.slot_commands.slot_listing()
            assert sum(slot.database == server.database for slot in listing.slots) == 3
            assert not listing.gaps
    named = [record.args[1] for record in caplog.records if record.msg.startswith("database %s refuses")]
    assert len(named) == len(set(named))
    unasked = {"pg_is_wal_replay_paused", "pg_stat_wal_receiver"}  # those are of standbys
    if "pg_control_system" in names:  # nothing would be compared with these
        unasked |= {"pg_control_checkpoint", "pg_stat_archiver", "pg_stat_get_bgwriter_stat_reset_time"}
    assert set(names) - unasked <= set(named)
    assert set(named) <= {*names, "pg_walfile_name", "pg_stat_replication_slots"}  # they use one of the names


@newest
async def test_a_new_slot_is_a_gap_as_long_as_one_fact_shows_it(server, migrated, sql):
    await refuse(server, [name for name in NAMES if name != "pg_stat_get_replication_slot"], "raises")
    follower = Follower(server)
    await follower.run(sql, "insert into orders values (1, 'tea')")
    slot = await sql.fetchval("select slot from streamfw.slot_record")
    await drop_slots(sql)
    await sql.execute("insert into orders values (2, 'tea')")
    await sql.execute("select pg_create_logical_replication_slot($1, 'pgoutput')", slot)
    await follower.run(sql, "insert into orders values (3, 'tea')")
    assert follower.ids == [1, 3]
    assert "seems to be new" in await sql.fetchval("select gaps::text from streamfw.slot_record")


@pytest.mark.long
async def test_a_crash_is_no_gap_if_the_server_does_not_tell_its_recovery(services_directory):
    with own(NEWEST, services_directory) as node:
        server = node.facts
        await refuse(server, ["pg_last_wal_replay_lsn", "pg_last_wal_receive_lsn"], "raises")
        await server.administer("create table orders (id int primary key)")
        await server.administer(f"alter table orders owner to {server.user}")
        follower = Follower(server, snapshot=True)
        for order in (1, 2):
            sql = await server.connect()
            await follower.run(sql, f"insert into orders values ({order})")
            assert await sql.fetchval("select gaps::text from streamfw.slot_record") == "{}"
            await sql.close()
            node.crash()
            node.start()
        assert set(follower.ids) == {1, 2}
