"""A slice of the soak suite ``postgres-wal-pair``."""

import pytest

from tests.faults.wal_pair import History, hurried, pair_run

pytestmark = pytest.mark.xdist_group("faults")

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
@pytest.mark.soak_for(
    name=[
        "an upgrade while log_host names the promoted standby",
        "a crash of the standby copies nothing again",
        "shards through an upgrade",
    ]
)
@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", [*HISTORIES, *(pytest.param(one, marks=pytest.mark.soak) for one in LONG_HISTORIES)])
async def test_each_change_arrives_or_a_gap_is_reported(name):
    with hurried():
        await pair_run((HISTORIES | LONG_HISTORIES)[name])
