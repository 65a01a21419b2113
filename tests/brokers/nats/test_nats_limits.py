"""Servers and accounts with limits, and settings that differ from ours. See also tests/features/outages."""

import asyncio

import pytest

from streamfw import DeadLetter, subscriber
from streamfw.broker import Subscription
from streamfw.errors import Blocked, BrokerError
from tests.helpers import eventually, worked_off

from .kit import STREAM, Storage, app_of, broker_of, limit_account, member_of, outgoing


@pytest.mark.sampled
@pytest.mark.parametrize("of_account", [False, True])
async def test_the_first_worker_drains_a_backlog_that_has_filled_the_storage(own_nats, of_account):
    storage = Storage(own_nats, of_account)
    handled = []

    @subscriber("orders")
    async def ship(body: bytes) -> None:
        handled.append(body)

    async with broker_of(own_nats).connect() as connection:
        errors = await connection.publish([outgoing("orders", bytes(5000)) for _ in range(300)])
    assert isinstance(errors[-1], Blocked)
    await storage.fill()
    async with app_of(own_nats, ship).running():
        await worked_off(lambda: own_nats.api(f"STREAM.INFO.{STREAM}")["state"]["messages"])
    assert len(handled) == errors.count(None)


async def test_a_lock_that_cannot_be_renewed_ends_only_the_ordered_handler(own_nats):
    storage = Storage(own_nats, of_account=False)
    running = set()
    may_end = asyncio.Event()

    async def work(name):
        running.add(name)
        try:
            await may_end.wait()
        finally:
            running.discard(name)

    @subscriber("orders", ordered_by="key")
    async def ship(number: int) -> None:
        await work("ship")

    @subscriber("mails")
    async def mail(number: int) -> None:
        await work("mail")

    async with app_of(own_nats).running() as app:
        for name in ("orders", "mails"):
            await app.publish(name, 1, key="k")
    async with app_of(own_nats, ship, mail, lease=3).running() as app:
        await eventually(lambda: running == {"ship", "mail"})
        await storage.fill()
        await eventually(lambda: running == {"mail"} and "room for its lock" in str(app.health()))
        await eventually(lambda: [one.ok for one in app.health().subscribers.values()] == [False, True])
        await storage.free()
        await eventually(lambda: "ship" in running)
        may_end.set()


@pytest.mark.parametrize(
    ("limits", "sizes"),
    [({"max_file": 20_000_000}, [1_000_000] * 2), ({"disk_max_stream_bytes": 20_000_000}, [20_000_000, 2**24])],
)
async def test_an_account_that_requires_max_bytes(own_nats, limits, sizes, caplog):
    limit_account(own_nats, max_bytes_required=True, **limits)
    async with member_of(broker_of(own_nats)) as member:
        assert await member.connection.publish([outgoing("orders", b"1")]) == [None]
        await member.acknowledge(await member.take(1))
    configs = [own_nats.api(f"STREAM.INFO.{stream}")["config"] for stream in (STREAM, "KV_streamfw")]
    assert [(config["max_bytes"], config["discard"]) for config in configs] == [(size, "new") for size in sizes]
    assert "nats stream edit --max-bytes" in caplog.text


@pytest.mark.sampled
@pytest.mark.parametrize(("most_streams", "reserved"), [(3, 1000), (9, 9_000_000)])
async def test_messages_pass_dead_letters_whose_stream_finds_no_room(own_nats, most_streams, reserved):
    limit_account(own_nats, max_file=10_000_000, max_bytes_required=True, max_streams=most_streams)
    seen = set()

    @subscriber("orders", prefetch=2)
    async def ship(number: int) -> None:
        seen.add(number)
        raise DeadLetter("no such article")

    async with app_of(own_nats, ship).running() as app:
        own_nats.api("STREAM.CREATE.N", {"name": "N", "max_bytes": reserved})
        with pytest.raises(Blocked) as blocked:
            await app.publish("mails", 1)
        assert blocked.value.of_queue
        with pytest.raises(BrokerError, match="bucket=''"):
            await app_of(own_nats, ship, bucket="second").create_groups()
        await app.publish_many("orders", list(range(10)))
        await worked_off(lambda: 10 - len(seen))
        own_nats.api("STREAM.DELETE.N")
    assert own_nats.api("STREAM.INFO.streamfw-orders_dead")["state"]["messages"] == 10


async def test_the_bucket_and_dead_letters_follow_the_replicas_of_the_stream(own_nats_cluster):
    cluster = own_nats_cluster
    cluster.api("STREAM.CREATE.SHOP", {"name": "SHOP", "subjects": ["orders"], "num_replicas": 3})
    mails, orders = Subscription("mails", "shop"), Subscription("orders", "shop", dead_letter="dead")
    async with broker_of(cluster, replicas=1).connect() as connection:
        assert await connection.expect([mails, orders]) == []
        await connection.create_group(orders, [])
    for stream in ("KV_streamfw", "streamfw-dead"):
        assert cluster.api(f"STREAM.INFO.{stream}")["config"]["num_replicas"] == 3

    async with broker_of(cluster, replicas=1, bucket="single").connect() as connection:
        assert await connection.expect([mails]) == []
        (warning,) = await connection.expect([orders])
    assert "nats stream edit KV_single --replicas 3" in warning


async def test_a_shorter_lease_than_that_of_the_consumer_gets_a_warning(own_nats):
    found = []
    for lease in (600, 600, 30):
        async with broker_of(own_nats, lease=lease).connect() as connection:
            found += await connection.expect([Subscription("orders", "shop")])
    (warning,) = found
    assert "lengthens lease=30: run `nats consumer edit --wait 40s`" in warning


async def test_a_process_that_keeps_creating_streams_warns_once(own_nats, caplog):
    async with broker_of(own_nats).connect() as connection:
        await connection.expect([Subscription(f"name{number}", "shop") for number in range(20)])
        assert "has created" not in caplog.text
        await connection.publish([outgoing(f"user.{number}", b"1") for number in range(25)])
    assert caplog.text.count("has created") == 1
    assert "20 streams by publishing, the last for 'user.19'" in caplog.text
