"""streamfw beside the services and clients of core NATS, which nats-py plays."""

import asyncio
import json

import pytest

from streamfw import App, Broadcast, subscriber
from streamfw.errors import BrokerRefused, Rejected, ReplyTimeout, Unroutable
from streamfw.outbox import Outbox
from streamfw_nats import NatsConsumer
from streamfw_nats.topology import Topology
from tests.helpers import eventually
from tests.services import nats

from .kit import app_of, broker_of, existing, other_client, outgoing


@subscriber("price")
async def double(number: int) -> int:
    return 2 * number


def streams(server):
    return set(server.api("STREAM.NAMES")["streams"] or ()) - {"KV_streamfw"}


async def listen(client, subject, cb=None):
    subscription = await client.subscribe(subject, cb=cb)
    await client.request("$JS.API.INFO", timeout=60)  # `flush` can overtake the subscription
    return subscription


async def serve(client, subject="price"):
    """Start a core service that repeats no header. Return the list of its requests."""
    asked = []

    async def triple(request):
        asked.append(int(request.data))
        await client.publish(request.reply, b"%d" % (3 * int(request.data)))

    await listen(client, subject, triple)
    return asked


@pytest.mark.parametrize("options", [{}, {"declare": "passive"}, {"core_subjects": ">"}])
async def test_a_request_reaches_a_core_service_and_creates_no_stream(own_nats, options):
    async with other_client(own_nats) as other, app_of(own_nats, **options).running() as app:
        asked = await serve(other)
        answers = await asyncio.gather(*[app.request("price", number, int, timeout=60) for number in range(20)])
        assert answers == [3 * number for number in range(20)]
        assert sorted(asked) == list(range(20))
        assert (await other.request("price", b"5", timeout=60)).data == b"15"
    assert not streams(own_nats)


async def test_a_stream_may_record_the_requests_to_a_core_service(own_nats):
    existing(own_nats, {"no_ack": True})
    async with other_client(own_nats) as other, app_of(own_nats).running() as app:
        await serve(other, "orders.price")
        assert await app.request("orders.price", 2, int, timeout=60) == 6


async def test_a_request_without_a_responder_leaves_nothing_behind(own_nats):
    async with app_of(own_nats).running() as app:
        with pytest.raises(ReplyTimeout):
            await app.request("price", 1, int, timeout=0.3)
        assert not streams(own_nats)
        await eventually(lambda: not any("responder" in task.get_name() for task in asyncio.all_tasks()))
    async with app_of(own_nats, declare="passive").running() as app:
        with pytest.raises(Unroutable, match="nothing answers at price"):
            await app.request("price", 1, int, timeout=60)


@pytest.mark.parametrize("is_ours", [True, False])
async def test_a_responder_may_start_late(own_nats, is_ours):
    async with other_client(own_nats) as other, app_of(own_nats).running() as app:
        asking = asyncio.create_task(app.request("price", 2, int, timeout=60))
        await eventually(lambda: any("responder" in task.get_name() for task in asyncio.all_tasks()))
        if is_ours:
            async with app_of(own_nats, double).running():
                assert await asking == 4
        else:
            await serve(other)
            assert await asking == 6


async def test_a_silent_listener_does_not_keep_a_request_from_a_late_handler(own_nats):
    async with other_client(own_nats) as other, app_of(own_nats).running() as app:
        tap = await listen(other, "*")
        asking = asyncio.create_task(app.request("price", 2, int, timeout=60))
        await tap.next_msg(60)
        async with app_of(own_nats, double).running():
            assert await asking == 4
            await eventually(lambda: not any("responder" in task.get_name() for task in asyncio.all_tasks()))
    assert own_nats.api("STREAM.INFO.streamfw-price")["state"]["last_seq"] == 1


async def test_a_slow_core_service_gets_a_request_once_and_its_error_is_logged(own_nats, caplog):
    async with other_client(own_nats) as other, app_of(own_nats).running() as app:
        service = await listen(other, "price")
        asking = asyncio.create_task(app.request("price", 2, bytes, timeout=60))
        request = await service.next_msg(60)
        await asyncio.sleep(0.6)  # two looks for a stream
        await other.publish(request.reply, headers={"Nats-Service-Error": "no stock"})
        assert await asking == b""
        assert service.delivered == 1
    assert "no stock" in caplog.text


async def test_requests_without_a_responder_share_their_looks_for_a_stream(own_nats):
    async with app_of(own_nats).running() as app:
        asking = [app.request("price", number, int, timeout=1) for number in range(50)]
        assert set(map(type, await asyncio.gather(*asking, return_exceptions=True))) == {ReplyTimeout}
    assert own_nats.api("INFO")["api"]["total"] < 2 * 50


async def test_a_sender_cannot_direct_a_reply_into_a_broadcast(own_nats):
    @subscriber("price", workers=1)
    async def price(number: int) -> int:
        return number

    app = app_of(own_nats, price)
    async with other_client(own_nats) as other, app.running(), app.listen("prices", int) as prices:
        await other.request("price", b"1", timeout=60, headers={"reply_to": "streamfw.broadcast.prices"})
        await app.request("price", 2, int, timeout=60)
        await app.publish(Broadcast("prices"), 3)
        assert await anext(aiter(prices)) == 3


async def test_a_private_inbox_is_no_advice_for_a_forbidden_broadcast(services_directory):
    with nats.own(services_directory, users={"shop": {"subscribe": ["_INBOX_shop.>"]}}) as server:
        async with app_of(server.url_as("shop"), inbox_prefix="_INBOX_shop").running() as app:
            with pytest.raises(BrokerRefused, match=r"subscribe to streamfw\.broadcast\.prices; docs"):
                async with app.listen("prices", int):
                    pass


async def test_the_receipt_of_a_stream_that_has_just_appeared_is_no_answer(own_nats, monkeypatch):
    async def find_nothing(self, name):
        return None

    async with app_of(own_nats, double).running() as app:
        monkeypatch.setattr(Topology, "find_stream", find_nothing)
        assert await app.request("price", 2, int, timeout=60) == 4


@pytest.mark.parametrize(("address", "allowed"), [("_INBOX.a", None), ("_INBOX_b.a", None), ("to.me", ["to.*"])])
async def test_a_plain_client_gets_the_answer_at_its_header(own_nats, address, allowed):
    @subscriber("price", replies_to=allowed)
    async def price(number: int) -> int:
        return 2 * number

    async with other_client(own_nats) as other, app_of(own_nats, price).running():
        assert json.loads((await other.request("price", b"1", timeout=60)).data)["stream"] == "streamfw-price"
        inbox = await listen(other, address)
        await other.publish("price", b"2", headers={"reply_to": address})
        assert (await inbox.next_msg(60)).data == b"4"
    assert streams(own_nats) == {"streamfw-price"}


@pytest.mark.parametrize("subjects", ["user.*, metrics.>", ["user.*", "metrics.>"]])
async def test_core_subjects_get_no_stream(own_nats, subjects):
    async with other_client(own_nats) as other, app_of(own_nats, core_subjects=subjects).running() as app:
        await app.publish("metrics.without.listener", 0)
        users = await listen(other, "user.*")
        for number in range(50):
            await app.publish(f"user.{number}", number)
            got = await users.next_msg(60)
            assert (got.subject, int(got.data), got.reply) == (f"user.{number}", number, "")
        await app.publish("orders", 1)
        await other.jetstream(timeout=60).add_stream(name="USERS", subjects=["user.>"])
    assert streams(own_nats) == {"USERS", "streamfw-orders"}


async def test_the_outbox_relays_to_core_subjects(own_nats, tmp_path):
    @subscriber("signups", broker="db", transactional=True)
    async def greet(user: int) -> None:
        await app.publish(f"user.{user}", "hello", broker="default")

    brokers = {"default": broker_of(own_nats, core_subjects="user.*"), "db": f"sqlite:///{tmp_path}/shop.db"}
    app = App(greet, name="shop", brokers=brokers, store="db", outbox=Outbox())
    async with other_client(own_nats) as other, app.running():
        users = await listen(other, "user.*")
        await app.publish("signups", 7, broker="db")
        assert (await users.next_msg(60)).subject == "user.7"
    assert not streams(own_nats)


async def test_a_message_that_only_moves_is_stored_even_at_a_core_subject(own_nats):
    letter = outgoing("user.dead", b"1")
    letter.stored = True
    async with broker_of(own_nats, core_subjects="user.*").connect() as connection:
        assert await connection.publish([letter]) == [None]
    assert own_nats.api("STREAM.INFO.streamfw-user_dead")["state"]["messages"] == 1


@pytest.mark.parametrize(
    ("source", "words"),
    [("user.7", "needs a stream"), (NatsConsumer("user.7", stream="USERS", durable="a"), "covers its dead letters")],
)
def test_subscribers_and_dead_letters_are_refused_at_core_subjects(source, words):
    async def greet(user: int) -> None: ...

    with pytest.raises(ExceptionGroup) as refused:
        app_of("nats://127.0.0.1:1?core_subjects=user.>", subscriber(source)(greet)).build()
    assert words in str(refused.value.exceptions)


async def test_a_missing_right_is_reported_on_core_nats(services_directory):
    with nats.own(services_directory, users={"shop": {"publish": {"deny": ["user.*", "price"]}}}) as server:
        async with app_of(server.url_as("shop"), core_subjects="user.*").running() as app:
            with pytest.raises(Rejected, match=r"may not publish to user\.7"):
                await app.publish("user.7", 1)
            with pytest.raises(Rejected, match="may not publish to price"):
                await app.request("price", 1, int, timeout=60)
