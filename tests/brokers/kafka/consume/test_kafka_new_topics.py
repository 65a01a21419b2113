"""Topics that are created during a deploy, or created again."""

import pytest
from aiokafka import TopicPartition

from streamfw_kafka import Topic
from streamfw_kafka.admin.groups import seek_group, withdraw
from streamfw_kafka.consume.recreated_topics import restart_recreated
from tests.brokers.kafka.kafka_apps import broker_of, fill, filled, member, numbers, subscription
from tests.brokers.kafka.kafka_kit import desk, new_name
from tests.faults.test_kafka_faults import publishes
from tests.helpers import eventually


class Tenants:
    def __init__(self, kafka):
        self.kafka = kafka
        self.name = new_name()

    async def add(self, tenant, **options):
        name = await self.kafka.create_topic(f"{self.name}.{tenant}", 2, retention_ms=-1)
        await fill(self.kafka, name, [b"1"], partition=0, **options)

    def source(self, pattern):
        return Topic(self.name, pattern=rf"{self.name}\.({pattern})", start="latest")

    async def deploy(self, pattern):
        """Return the tenants whose first order arrives."""
        async with member(self.kafka, self.source(pattern), self.name) as one:
            parts = one.source.membership.partitions
            count = sum(part.start == 0 for tp, part in parts.items() if tp.partition == 0)
            orders = await one.take(count) if count else []
            await one.acknowledge(orders)
        return sorted(order.name.rpartition(".")[2] for order in orders)


@pytest.fixture
async def tenants(kafka):
    tenants = Tenants(kafka)
    await tenants.add("a")
    return tenants


@pytest.mark.parametrize("pattern", [".+", "a|b|" + "x" * 5000], ids=["short", "long"])
async def test_the_first_order_of_a_new_tenant_arrives(tenants, pattern):
    assert await tenants.deploy(pattern) == []
    await tenants.add("b")
    assert await tenants.deploy(pattern) == ["b"]


async def test_creating_the_group_gives_and_uses_the_proof(kafka, tenants):
    for tenant in "bc":
        async with broker_of(kafka).connect() as connection:
            await connection.create_group(subscription(tenants.source(".+"), tenants.name), ())
        await tenants.add(tenant)
    assert await tenants.deploy(".+") == ["b", "c"]


async def test_a_widened_pattern_replays_no_history(tenants, caplog):
    await tenants.deploy("a|b")
    await tenants.add("b")
    await tenants.add("c")
    caplog.clear()
    assert await tenants.deploy(".+") == ["b"]
    (warning,) = [line for line in caplog.messages if "skips" in line]
    assert f"'{tenants.name}.c'" in warning and "the pattern has changed" in warning


@pytest.mark.sampled
@pytest.mark.parametrize("cause", ["dated before", "forgotten", "no earlier pattern"])
async def test_in_doubt_the_topic_and_the_cause_are_named(kafka, tenants, caplog, cause):
    await tenants.deploy(".+")
    await tenants.add("b", timestamp_ms=1000 if cause == "dated before" else None)
    async with desk(kafka.url) as asked:
        if cause == "forgotten":
            await tenants.deploy(".+")
            await withdraw(asked.cluster, f"{tenants.name}.b", tenants.name)
        elif cause == "no earlier pattern":
            await seek_group(asked.cluster, tenants.name, f"{tenants.name}.a", "latest")
    caplog.clear()
    assert await tenants.deploy(".+") == []
    (warning,) = [line for line in caplog.messages if "skips" in line]
    assert f"'{tenants.name}.b'" in warning and cause in warning and "expired" not in warning


async def recreate(kafka, name):
    """The new topic is longer than the old one, and begins with ``probe``."""
    await kafka.delete_topic(name)
    await kafka.create_topic(name, 1)
    await eventually(lambda: publishes(kafka, name))
    await fill(kafka, name, numbers(range(10, 15)))


async def first_of_new_topic(one):
    while (delivery := (await one.take(1))[0]).body != b"probe":
        pass
    return delivery


@pytest.mark.parametrize("count", [0, 3])
async def test_a_recreated_topic_is_read_again_only_if_records_were_skipped(kafka, count):
    name = await filled(kafka, count, 1)
    tp = TopicPartition(name, 0)
    async with member(kafka, Topic(name, partitions=[0]), name) as one, desk(kafka.url) as asked:
        group = one.source.membership
        part = group.partitions[tp]
        await eventually(lambda: part.topic_id)
        await one.take(count)
        await group.background_tasks.close()
        await recreate(kafka, name)
        if not count:
            await one.take(6)
        await restart_recreated(group, asked.cluster, from_beginning=True)
        assert part.is_live == (count == 0)


@pytest.mark.parametrize("how", ["runs on", "joins again"])
async def test_a_recreated_topic_that_has_passed_the_position_is_read_whole(kafka, how):
    name = await filled(kafka, 3, 1)
    tp = TopicPartition(name, 0)
    async with member(kafka, Topic(name, partitions=[0], start="latest"), name) as one:
        group = one.source.membership
        group.consumer.pause(tp)  # as behind busy handlers
        await eventually(lambda: group.partitions[tp].topic_id)
        await one.flush()
        if how == "joins again":
            await one.source._leave()
        await recreate(kafka, name)
        if how == "joins again":
            await one.reopen()
        else:
            group.consumer.resume(tp)
        assert (await first_of_new_topic(one)).offset == 0


@pytest.mark.parametrize("other", ["topic", "cluster"])
async def test_the_next_owner_notices_a_commit_for_a_former_topic_but_not_for_a_mirrored_one(kafka, other):
    name = await filled(kafka, 3, 1)
    tp = TopicPartition(name, 0)
    async with member(kafka, name, name) as one:
        part = one.source.membership.partitions[tp]
        await eventually(lambda: part.topic_id)
        await one.acknowledge(await one.take(3))
    former = f"{part.topic_id}0" if other == "topic" else f"0{part.topic_id}0"
    async with desk(kafka.url) as asked:
        _, text = (await asked.cluster.committed_with_text(name))[tp]
        await asked.cluster.commit(name, {tp: (3, text.replace(part.topic_id, former))})
    async with member(kafka, name, name) as one:
        await eventually(lambda: one.source.membership.partitions[tp].topic_id == part.topic_id)
        await fill(kafka, name, [b"3"])
        assert (await one.take(1))[0].offset == (0 if other == "topic" else 3)
