"""A slice of the soak suite ``postgres-wal-pair``."""

import asyncio

import pytest

from streamfw_postgres.wal.shards import _LOCK_CLASS, ShardShare
from tests.faults.wal_pair import History, Operator, hurried, pair_run
from tests.services.postgres import NEWEST
from tests.services.postgres_pair import pair

pytestmark = [pytest.mark.slow, pytest.mark.postgres, pytest.mark.xdist_group("faults")]

SHARDS_PER_PROCESS = f"select count(*) from pg_locks where classid = {_LOCK_CLASS + 1} group by pid order by 1"
ACCEPT = ("accept", "", "running")
HISTORIES = {
    "a failover loses delivered rows": History(
        "two processes", "synced", [("promote", "cut off", "running"), ("restart", "app", "running"), ACCEPT]
    ),
    "the outbox through a failover and an upgrade": History(
        "outbox", "recipe", [("promote", "crash", "stopped"), ("upgrade", "", "stopped")]
    ),
    "capture on a standby": History(
        "capture", "log_host", [("cut_off", "openly", "running"), ("drop_slot", "all", "stopped"), ACCEPT]
    ),
    "an upgrade while log_host names the promoted standby": History(
        "outbox", "log_host", [("promote", "crash", "running"), ("upgrade", "", "stopped")]
    ),
    "a crash of the standby copies nothing again": History(
        "two processes", "log_host", [("crash", "standby", "running")], snapshot=True
    ),
    "shards through an upgrade": History(
        "shards", "plain", [("reshard", 2, "behind"), ("upgrade", "", "stopped")], snapshot=True
    ),
}
LONG_HISTORIES = {
    "two failovers and a restore": History(
        "outbox",
        "recipe",
        [("promote", "crash", "stopped"), ("promote", "planned", "stopped"), ("restore", "disk", "stopped")],
    ),
    "a restore under the standby": History(
        "capture",
        "log_host",
        [("crash", "primary, and a restart", "stopped"), ("restore", "disk, under the standby", "stopped")],
    ),
}


# another form of the same
@pytest.mark.long
@pytest.mark.cases(
    "repetition",
    name=[
        "an upgrade while log_host names the promoted standby",
        "a crash of the standby copies nothing again",
        "shards through an upgrade",
    ],
)
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "name", [*HISTORIES, *(pytest.param(one, marks=pytest.mark.repetition) for one in LONG_HISTORIES)]
)
async def test_each_change_arrives_or_a_gap_is_reported(name):
    with hurried():
        await pair_run((HISTORIES | LONG_HISTORIES)[name])


@pytest.mark.long
@pytest.mark.timeout(300)
async def test_a_crash_of_the_standby_before_shards_are_handed_over_is_no_gap(monkeypatch):
    """Only the last reader of a slot knows that nothing is missed, and that reader has more than its share."""
    may_hand_over, exceeded = asyncio.Event(), ShardShare.wait_until_exceeded

    async def exceeded_later(share, shard):
        await may_hand_over.wait()
        await exceeded(share, shard)

    monkeypatch.setattr(ShardShare, "wait_until_exceeded", exceeded_later)
    with hurried():
        async with pair(NEWEST) as servers:
            operator = Operator(servers, History("shards", "log_host", [], snapshot=True))
            service, oracle = operator.service, operator.oracle

            async def has_shards(*counts):
                return [row[0] for row in await servers.primary.fetch(SHARDS_PER_PROCESS)] == list(counts)

            async def slots_have_passed_their_records():
                await service.write()
                await servers.primary.execute("select pg_log_standby_snapshot()")
                noted = await servers.primary.fetchval("select max(noted_at) from streamfw.slot_record")
                return await servers.standby.fetchval("select min(restart_lsn) from pg_replication_slots") >= noted

            async with service.running():
                await operator.begin()
                await service.members[1].stop()
                await oracle.expect(lambda: has_shards(3), "one process does not take all shards")
                service.start()
                await oracle.judge()
                await oracle.expect(slots_have_passed_their_records, "the slots do not move")
                await servers.feedback_stored()
                await servers.replayed()
                await servers.standby.crash()
                may_hand_over.set()
                await servers.standby.start()
                await oracle.judge()
                await oracle.expect(lambda: has_shards(1, 2), "the shards are not handed over")
                await oracle.judge()
