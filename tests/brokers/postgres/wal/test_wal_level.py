"""Which `wal_level` each version needs. No server of version 19 can be installed yet, so its facts are given."""

import pytest

from streamfw.errors import BrokerRefused
from streamfw_postgres.wal.failover import _faults_of_standby
from streamfw_postgres.wal.server_checks import ServerFacts, _check_wal_level


def facts(version, is_standby, **settings):
    return ServerFacts(version, is_standby, may_replicate=True, free_slots=1, started="", settings=settings)


@pytest.mark.parametrize(
    ("server", "is_read_on_standby", "to_restart"),
    [
        (facts(18, False, wal_level="replica"), False, "the server"),
        (facts(18, True, wal_level="replica"), True, "the standby"),
        (facts(19, False, wal_level="replica", effective_wal_level="replica"), False, None),
        (facts(19, False, wal_level="minimal", effective_wal_level="minimal"), False, "the server"),
        (facts(19, False, wal_level="replica", effective_wal_level="replica"), True, "the primary"),
        (facts(19, True, wal_level="replica", effective_wal_level="logical"), True, None),
        (facts(19, True, wal_level="logical", effective_wal_level="replica"), True, "the primary"),
    ],
)
def test_replica_is_enough_on_a_primary_from_19_on(server, is_read_on_standby, to_restart):
    restarted = None
    try:
        _check_wal_level(server, is_read_on_standby)
    except BrokerRefused as error:
        restarted = str(error).partition("restart ")[2]
    assert restarted == to_restart


@pytest.mark.parametrize(("version", "faults"), [(18, 1), (19, 0)])
def test_the_level_of_a_standby_for_failovers_matters_only_before_19(version, faults):
    settings = {"primary_slot_name": "a", "hot_standby_feedback": "on", "sync_replication_slots": "on"}
    standby = facts(version, True, wal_level="replica", synchronized_standby_slots="", **settings)
    assert len(list(_faults_of_standby(standby, ()))) == faults
