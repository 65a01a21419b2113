"""The commands see all slots of a subscriber, whatever their names, and also the surplus ones."""

import pytest

from streamfw_postgres.wal import reader
from tests.helpers import eventually

from .kit import reshard
from .mirrors import newest
from .test_gaps import Shop, is_well, shows_gap
from .test_gaps import command as command

pytestmark = pytest.mark.slow

SLOTS = "select array(select slot_name from pg_replication_slots where database = current_database() order by 1)"
WITH_GAP = "select array(select slot from streamfw.slot_record where gaps <> '{}' order by 1)"


@pytest.mark.cases("repetition", ending=["-shop", "_with_such_a_long_name_that_its_slots_are_cut_off"])
@newest
@pytest.mark.parametrize("ending", ["", "-shop", "_with_such_a_long_name_that_its_slots_are_cut_off"])
async def test_accepting_includes_the_other_shards_and_no_other_slot(server, sql, command, ending):
    shop, other = Shop(server.dsn, server.database + ending, shards=3), Shop(server.dsn, f"x{server.database}")
    await command(shop.app(), "postgres", "wal")
    own = await sql.fetchval(SLOTS)
    await command(other.app(), "postgres", "wal")
    (theirs,) = set(await sql.fetchval(SLOTS)) - set(own)
    await sql.execute("update streamfw.slot_record set gaps = jsonb_build_object('a reason', now())")
    said = await command(shop.app(), "postgres", "slots", "--accept", own[1], "--yes")
    assert f"Other slots still have a gap: {theirs}." in said
    assert await sql.fetchval(WITH_GAP) == [theirs]


@newest
async def test_subscribers_whose_slots_look_alike_keep_their_gaps(server, sql, command):
    shop, other = (Shop(server.dsn, f"{server.database}{mark}shop") for mark in "-.")
    for one in (shop, other):
        await command(one.app(), "postgres", "wal")
    first, second = await sql.fetchval(SLOTS)
    await sql.execute("update streamfw.slot_record set gaps = jsonb_build_object('a reason', now())")
    await command(shop.app(), "postgres", "slots", "--accept", first, "--yes")
    assert await sql.fetchval(WITH_GAP) == [second]


@newest
async def test_a_surplus_slot_that_is_missing_is_a_gap(server, sql, command, monkeypatch):
    monkeypatch.setattr(reader, "_STATUS_INTERVAL", 0.3)
    shop = Shop(server.dsn, server.database, shards=2)
    await command(Shop(server.dsn, server.database, shards=3).app(), "postgres", "wal")
    await sql.execute("insert into orders select g, 'tea' from generate_series(1, 20) g")
    await reshard(shop.app())
    *kept, surplus = await sql.fetchval(SLOTS)
    await sql.execute("select pg_drop_replication_slot($1)", surplus)
    assert f"{surplus}' is missing" in await command(shop.app(), "status")
    await command(shop.app(), "postgres", "wal")
    assert "has a gap" in await command(shop.app(), "status")
    async with shop.app(auto_migrate=False).running() as app:
        await shop.gets(sql, 21)
        assert await sql.fetchval(WITH_GAP) == kept[:1]
        assert "its former shard" in await command(shop.app(), "status")
        await eventually(lambda: shows_gap(app))
        await command(shop.app(), "postgres", "slots", "--accept", surplus, "--yes")
        await eventually(lambda: is_well(app))
    assert await sql.fetchval(SLOTS) == kept
