"""The partitions of a topic and of its retry topic are balanced apart."""

from types import SimpleNamespace

import pytest

from streamfw_kafka.protocol.group_consumer import fresh_assignor


@pytest.mark.parametrize("retry", ["jobs.shop.retry", "later"])
def test_each_member_gets_its_share_of_both_topics_and_keeps_it(retry):
    cluster = SimpleNamespace(partitions_for_topic=lambda topic: set(range(6)))
    members, before = {}, {}
    for generation, count in enumerate((1, 2, 3, 6, 6), 1):
        members |= {f"m{number}": fresh_assignor(retry) for number in range(len(members), count)}
        given = members["m0"].assign(cluster, {name: one.metadata(["jobs", retry]) for name, one in members.items()})
        assert len({tp for one in given.values() for tp in one.partitions()}) == 12
        for name, one in members.items():
            partitions = set(given[name].partitions())
            assert sorted(tp.topic for tp in partitions) == sorted(["jobs", retry] * (6 // count))
            assert partitions <= before.get(name, partitions)
            before[name] = partitions
            one.on_assignment(given[name])
            one.on_generation_assignment(generation)
