"""The steps of `Pair` do to the data and the slots what they say."""

import pytest

from tests.services.postgres_pair import BEFORE_UPGRADE, UpgradeRefused, pair

pytestmark = pytest.mark.slow

ROWS = "select array_agg(id order by id) from t"


@pytest.mark.long
@pytest.mark.postgres
async def test_each_step():
    async with pair(BEFORE_UPGRADE) as servers:
        await servers.configure(sync_slots=True, hold_back=True)
        await servers.primary.execute("create table t (id int); insert into t values (1)")
        for silently in (False, True):
            await servers.replayed()
            await servers.cut_off(silently=silently)
            await servers.primary.execute("insert into t values (2)")
            await servers.promote()
            assert await servers.primary.fetchval(ROWS) == [1]
            await servers.rebuild()
        await servers.cut_off()
        await servers.standby.restart()
        await servers.reconnect()
        await servers.primary.execute("select pg_create_logical_replication_slot('kept', 'pgoutput')")
        await servers.primary.execute("insert into t values (3)")
        with pytest.raises(UpgradeRefused, match='"kept" has not consumed'):
            await servers.upgrade()
        await servers.primary.execute("select pg_replication_slot_advance('kept', pg_current_wal_lsn())")
        await servers.upgrade()
        await servers.rebuild()
        for with_slots, slots in ((True, ["kept"]), (False, [])):
            backup = await servers.back_up(with_slots=with_slots)
            await servers.primary.execute("insert into t values (4)")
            await servers.restore(backup)
            await servers.rebuild()
            assert await servers.standby.fetchval(ROWS) == [1, 3]
            assert await servers.primary.slots() == slots
