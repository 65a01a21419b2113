"""A shared group under faults."""

from .shared import KILLED, SUSPENDED, judge, shared_run


async def test_each_fault_once(own_durable_postgres, tmp_path):
    counts = await shared_run(own_durable_postgres, tmp_path, seed=1, messages=6000, faults=6, members=2)
    assert (counts["handled"], len(counts["faults"])) == (6000, 5)


def test_the_oracle_objects():
    entries = [(1, 4, 4, 1, "a"), (2, 0, 0, 1, "a"), (3, 0, 0, 2, "b")]
    assert len(judge(entries, 5, [], set()).faults) == 3
    assert not judge(entries[1:], 1, [(KILLED, "a", 2.5, 2.6)], set()).faults
    suspended = [(SUSPENDED, "b", 0.5, 3.0)]
    assert not judge([(2.5, 0, 0, 2, "a"), (3, 0, 0, 1, "b")], 1, suspended, set()).faults
    assert judge([(2.5, 0, 0, 1, "a"), (3, 0, 0, 2, "b")], 1, suspended, set()).faults
