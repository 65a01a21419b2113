"""Streams that others have created, and what is deleted under a running app."""

from contextlib import suppress

import pytest

from streamfw import Headers, Retry, subscriber
from streamfw.broker import Subscription
from streamfw.errors import Blocked, BrokerRefused, Rejected, Unroutable
from streamfw.message import ORIGIN_GROUP
from streamfw_nats.client import NatsClient
from streamfw_nats.consume.delivery import parse_delivery
from streamfw_nats.consume.members import Membership
from streamfw_nats.group import ConsumerGroup
from streamfw_nats.jetstream import JetStream
from streamfw_nats.topology import Topology
from tests.helpers import eventually

from .kit import GROUP, STREAM, app_of, bodies, broker_of, has_counted, member_of, outgoing


def create_shop(server, *subjects, **config):
    answer = server.api("STREAM.CREATE.SHOP", {"name": "SHOP", "subjects": subjects, **config})
    assert "error" not in answer, answer


@pytest.mark.sampled
@pytest.mark.parametrize("retention", ["interest", "workqueue", "limits"])
async def test_a_stream_that_covers_the_dead_letters_keeps_them(own_nats, retention):
    create_shop(own_nats, "orders.*", "orders.*.dead", retention=retention)

    @subscriber("orders.new", attempts=1)
    async def ship(order: int) -> None:
        raise ValueError("out of tea")

    async with app_of(own_nats, ship).running() as app:
        await app.publish("orders.new", 1)
        await eventually(lambda: own_nats.api("CONSUMER.INFO.SHOP.orders_new==shop")["ack_floor"]["stream_seq"])
        letters = await app.connection().dead_letters("orders.new.dead")
        assert bodies(await letters.list()) == [b"1"]
        found = await app.connection().queues([Subscription("orders.new", "shop", dead_letter="orders.new.dead")])
        assert [(one.name, one.waiting) for one in found] == [("orders.new", 0), ("orders.new.dead", 1)]
    async with member_of(broker_of(own_nats), "orders.new.dead") as member:
        assert bodies(await member.take(1)) == [b"1"]
    assert sorted(own_nats.api("CONSUMER.NAMES.SHOP")["consumers"]) == ["orders_new==shop", "orders_new_dead==default"]


@pytest.mark.parametrize(("retention", "kept"), [("interest", True), ("limits", False)])
async def test_the_consumer_of_one_subject_does_not_count_for_another(own_nats, retention, kept):
    create_shop(own_nats, "orders.>", retention=retention)
    async with member_of(broker_of(own_nats), "orders.new") as member:
        answers = await member.connection.publish([outgoing(name, kept=kept) for name in ("orders.new", "orders.old")])
    assert [type(answer) for answer in answers] == [type(None), Unroutable]


async def test_a_publish_is_kept_while_the_first_group_replaces_the_placeholder(own_nats, monkeypatch):
    consumers = JetStream.consumer_names

    async def list_and_subscribe(jetstream, stream):
        found = await consumers(jetstream, stream)
        monkeypatch.setattr(JetStream, "consumer_names", consumers)
        async with member_of(broker_of(own_nats)):
            return found

    async with broker_of(own_nats).connect() as first, broker_of(own_nats).connect() as second:
        assert await first.publish([outgoing("orders")]) == [None]
        monkeypatch.setattr(JetStream, "consumer_names", list_and_subscribe)
        assert await second.publish([outgoing("orders")]) == [None]
    await has_counted(own_nats, STREAM, GROUP, 2)


FIRST_GROUPS = [Subscription("orders", "billing"), Subscription("orders", "shipping")]


async def start_first_groups(server):
    async with broker_of(server).connect() as connection:
        await connection.expect(FIRST_GROUPS)


async def publish_overtaken(server, monkeypatch, overtake):
    """Publish the first message of a name. `overtake` runs when its stream exists, and its placeholder does not."""
    create_consumer = Topology._create_consumer

    async def create_late(*arguments):
        monkeypatch.setattr(Topology, "_create_consumer", create_consumer)
        await overtake()
        return await create_consumer(*arguments)

    monkeypatch.setattr(Topology, "_create_consumer", create_late)
    async with broker_of(server).connect() as connection:
        assert await connection.publish([outgoing("orders")]) == [None]


async def test_an_overtaken_process_removes_the_placeholder_that_it_has_created_again(own_nats, monkeypatch):
    await publish_overtaken(own_nats, monkeypatch, lambda: start_first_groups(own_nats))
    assert sorted(own_nats.api(f"CONSUMER.NAMES.{STREAM}")["consumers"]) == ["orders==billing", "orders==shipping"]


async def test_an_overtaken_process_leaves_the_placeholder_to_first_groups_that_are_incomplete(own_nats, monkeypatch):
    create_consumer = Topology._create_consumer

    async def create_one_group(topology, stream, durable, config):
        if await topology.group_names(stream, "orders"):
            raise ProcessLookupError
        return await create_consumer(topology, stream, durable, config)

    async def start_and_die():
        with monkeypatch.context() as patch:
            patch.setattr(Topology, "_create_consumer", create_one_group)
            with pytest.raises(ProcessLookupError):
                await start_first_groups(own_nats)

    await publish_overtaken(own_nats, monkeypatch, start_and_die)
    await start_first_groups(own_nats)
    consumers = own_nats.api(f"CONSUMER.LIST.{STREAM}")["consumers"]
    assert [consumer["config"]["deliver_policy"] for consumer in consumers] == ["all", "all"]
    await has_counted(own_nats, STREAM, "orders==billing", 1)
    await has_counted(own_nats, STREAM, "orders==shipping", 1)


@pytest.mark.parametrize("moment", ["while it creates", "after it has died"])
async def test_all_first_groups_get_the_stored_messages_of_a_foreign_stream(own_nats, monkeypatch, moment):
    create_shop(own_nats, "orders")
    create_consumer = Topology._create_consumer

    async def create_overtaken(topology, stream, durable, config):
        if await topology.group_names(stream, "orders"):
            monkeypatch.setattr(Topology, "_create_consumer", create_consumer)
            if moment == "after it has died":
                raise ProcessLookupError
            await start_first_groups(own_nats)
        return await create_consumer(topology, stream, durable, config)

    async with broker_of(own_nats).connect() as connection:
        assert await connection.publish([outgoing("orders")]) == [None]
    monkeypatch.setattr(Topology, "_create_consumer", create_overtaken)
    with suppress(ProcessLookupError):
        await start_first_groups(own_nats)
    await start_first_groups(own_nats)
    consumers = own_nats.api("CONSUMER.LIST.SHOP")["consumers"]
    assert {one["name"]: one["num_pending"] for one in consumers} == {"orders==billing": 1, "orders==shipping": 1}


async def test_a_stream_that_loses_dead_letters_gets_a_warning(own_nats):
    create_shop(own_nats, "orders.dead", max_age=3600 * 10**9)
    async with broker_of(own_nats).connect() as connection:
        (warning,) = await connection.expect([Subscription("orders", "default", dead_letter="orders.dead")])
    assert "'SHOP' has max_age" in warning


async def test_a_stream_for_all_subjects_is_refused(own_nats):
    create_shop(own_nats, ">", no_ack=True)
    async with broker_of(own_nats).connect() as connection:
        with pytest.raises(BrokerRefused, match="'SHOP' covers the keys of the bucket"):
            await connection.open(Subscription("orders", "default"))
        (answer,) = await connection.publish([outgoing("orders")])
    assert isinstance(answer, Rejected)
    assert "no_ack" in str(answer)


@pytest.mark.parametrize(
    "fields",
    [
        {"key": "a\r\nNats-Msg-Id: 1"},
        {"headers": Headers({"X-Nats-Msg-Id": "1", "a\r\nb": "\r\n\r\nPUB orders 0\r\n"})},
    ],
)
async def test_no_text_is_taken_for_a_header_of_the_server(own_nats, fields):
    sent = [outgoing("orders", **fields), outgoing("orders", **fields)]
    async with member_of(broker_of(own_nats)) as member:
        assert await member.connection.publish(sent) == [None, None]
        assert own_nats.api(f"STREAM.INFO.{STREAM}")["state"]["messages"] == 2
        taken = await member.take(2)
    assert [(one.key, dict(one.headers)) for one in taken] == [(one.key, dict(one.headers)) for one in sent]


async def test_a_repeated_dead_letter_is_stored_once_for_each_group_even_after_a_refusal(own_nats):
    create_shop(own_nats, "orders.dead", max_msgs=2, discard="new")
    async with member_of(broker_of(own_nats)) as member:
        await member.send("orders", b"x")
        (delivery,) = await member.take(1)
        letters = await member.connection.dead_letters("orders.dead")

        async def bury(group):
            letter = outgoing("orders.dead", headers=Headers({ORIGIN_GROUP: group}), stored=True, original=delivery)
            return type(*await member.connection.publish([letter]))

        assert [await bury(group) for group in "aabc"] == [*[type(None)] * 3, Blocked]
        assert [dict(one.headers) for one in await letters.list()] == [{ORIGIN_GROUP: "a"}, {ORIGIN_GROUP: "b"}]
        await letters.purge()
        await bury("c")
        assert [dict(one.headers) for one in await letters.list()] == [{ORIGIN_GROUP: "c"}]


async def test_the_dead_letters_of_two_streams_stay_apart_on_a_server_with_a_coarse_clock(own_nats):
    async with broker_of(own_nats).connect() as connection:
        for name in ("orders", "refunds"):
            receipt = f"$JS.ACK.streamfw-{name}.{name}==shop.1.1.1.1000000.0".encode()
            original = parse_delivery(f"streamfw-{name}", name.encode(), receipt, b"x", None)
            letter = outgoing("dead", headers=Headers({ORIGIN_GROUP: "shop"}), stored=True, original=original)
            assert await connection.publish([letter]) == [None]
        assert len(await (await connection.dead_letters("dead")).list()) == 2


@pytest.mark.sampled
@pytest.mark.parametrize("order", [None, "key"])
async def test_a_deleted_bucket_is_created_again(own_nats, order):
    seen = []

    @subscriber("orders", ordered_by=order)
    async def ship(order: int) -> None:
        seen.append(order)

    async with app_of(own_nats, ship, lease=5).running() as app:
        own_nats.api("STREAM.DELETE.KV_streamfw")
        await eventually(lambda: own_nats.api("STREAM.INFO.KV_streamfw").get("state", {}).get("messages"))
        async with broker_of(own_nats).connect() as patient:  # under load, a short lease replaces the app's connection
            assert await patient.publish([outgoing("orders", b"1", key="k")]) == [None]
        await eventually(lambda: seen and app.health().ok)


async def test_a_standby_waits_for_the_owner_of_a_deleted_lock(own_nats):
    jetstream = JetStream(NatsClient(broker_of(own_nats)._settings))
    try:
        await Topology(jetstream).require_bucket()
        owner, standby = (
            Membership(ConsumerGroup(jetstream, "stream", "durable"), 600, ordered=True) for _ in range(2)
        )
        assert [await one.take_lock(60) for one in (owner, standby)] == [True, False]
        own_nats.api("STREAM.PURGE.KV_streamfw")
        assert not await standby.take_lock(60)
        assert not await owner.renew()
        standby.me.term = 0
        assert await standby.take_lock(60)
    finally:
        await jetstream.client.close()


async def test_the_notes_of_a_deleted_stream_do_not_count(own_nats):
    async with member_of(broker_of(own_nats)) as member:
        await member.send("orders", b"old")
        await member.settle(await member.take(1), Retry(600))
    own_nats.api(f"STREAM.DELETE.{STREAM}")
    async with member_of(broker_of(own_nats)) as member:
        await member.send("orders", b"new")
        await member.take(1)
        (status,) = await member.connection.queues()
    assert (status.delayed, status.in_work) == (0, 1)
