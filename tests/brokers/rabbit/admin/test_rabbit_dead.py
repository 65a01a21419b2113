"""Dead letters on RabbitMQ: kept while nobody subscribes, moved by the server itself where a process dies, and what a
person does with them."""

import asyncio
import struct
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing, asynccontextmanager
from functools import partial
from typing import Any

import pytest
from aiormq.abc import AbstractChannel, ChannelFrame, DeliveredMessage

from streamfw import discarding
from streamfw.broker import Subscription
from streamfw.errors import Blocked, BrokerClosed, BrokerRefused, BrokerUnavailable, Unroutable
from streamfw.message import ERROR, ERROR_TYPE, ORIGIN, ORIGIN_ATTEMPT, ORIGIN_GROUP, Outgoing
from streamfw.observe.messages import is_dead_letter
from streamfw_rabbit import Exchange, RabbitQueue, TopologyMismatch
from streamfw_rabbit.admin.browser import QueueBrowser, TakenMessage, browse_queue
from streamfw_rabbit.admin.consuming_browsers import KeptQueueBrowser
from streamfw_rabbit.admin.requeue import adopt_dead_letters
from streamfw_rabbit.amqp.frame_parser import RawDelivery
from streamfw_rabbit.amqp.receipts import Receipts
from streamfw_rabbit.amqp.values import Properties
from streamfw_rabbit.connection import RabbitConnection
from streamfw_rabbit.errors import NotFound
from streamfw_rabbit.settings import HIGH_DELIVERY_LIMIT
from tests.brokers.rabbit.rabbit_broker_kit import (
    Raw,
    connected,
    member,
    new_name,
    outgoing,
    send,
    source_of,
    version_of,
)
from tests.brokers.rabbit.rabbit_kit import rig
from tests.helpers import eventually
from tests.services.rabbit import Rabbit


def letter(dead: str, name: str, group: str, body: bytes = b"x", **options: Any) -> Outgoing:
    headers = {ERROR: "broken", ORIGIN: name, ORIGIN_GROUP: group, ORIGIN_ATTEMPT: "1", "tenant": "acme"}
    return outgoing(dead, body, headers=headers, **options)


async def test_a_stream_has_no_dead_letters_to_take(connection: RabbitConnection, other: Raw) -> None:
    """The server ends the connection of who tries, so it is not one that others use."""
    stream = await other.declare(new_name("audit"), queue_type="stream")
    letters = await connection.dead_letters(stream)
    with pytest.raises(BrokerRefused, match=f"'{stream}' is a stream"):
        await letters.list()
    assert (connection.consuming.connection_count, connection.publishing.connection_count) == (1, 1)


@pytest.mark.sampled
@pytest.mark.parametrize("part", ["message properties", "header table"])
async def test_a_letter_that_cannot_be_read_stops_nobody(
    connection: RabbitConnection, rabbit: Rabbit, other: Raw, part: str
) -> None:
    """Its properties are no UTF-8: the library ends its connection over that, and all that goes over it."""
    name = new_name()
    dead = f"{name}.dead"
    async with connected(rabbit) as first, member(first, name, dead_letter=dead):  # its tasks end before `rig` counts
        pass
    async with rig(rabbit) as r:
        writer, receipts = await r.channel(confirms=True), Receipts(3)
        for place, message_id in enumerate(("one", "bad-id", "three")):
            properties = Properties(message_id=message_id)
            if part == "header table" and message_id == "bad-id":
                properties = Properties(raw_headers={message_id: 1})
            writer.publish("", dead, properties, b"%d" % place, receipts, place)
        frames = b"".join(r.connection._write_buffer)  # type: ignore[attr-defined]
        r.connection._write_buffer[:] = [frames.replace(b"bad-id", b"b\xff\xff-id")]  # type: ignore[attr-defined]
        assert await receipts.wait() == [None] * 3
    await other.left(dead, 3)
    letters = await connection.dead_letters(dead)
    shown = await letters.list()
    escaped = r"b\xff\xff-id"
    identity, headers = ("", {escaped: "1"}) if part == "header table" else (escaped, {})
    assert [(one.message_id, one.body) for one in shown] == [("one", b"0"), (identity, b"1"), ("three", b"2")]
    assert dict(shown[1].headers) == headers
    assert await letters.purge(["one"]) == 1
    async with member(connection, dead, "undertaker") as taker:
        taken = await taker.take(2)
        assert [delivery.body for delivery in taken] == [b"1", b"2"]
        assert (taken[0].message_id, dict(taken[0].headers)) == (identity, headers)
        await taker.acknowledge(taken)
    assert connection.consuming.connection_count == 1


@pytest.fixture
def written(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The methods that are written on the library's channels, in order; what goes out at once counts once."""
    names = {(20, 10): "open", (20, 40): "close", (50, 10): "declare", (60, 70): "get", (60, 120): "nack"}
    names[60, 20] = "consume"
    found: list[str] = []

    def look(channel_number: int, frames: Any, *others: Any, **options: Any) -> ChannelFrame:
        frame = real(channel_number, frames, *others, **options)
        if channel_number:  # 0 is the connection itself
            method = struct.unpack_from(">HH", frame.payload, 7)
            found.append(names.get(method, str(method)))
        return frame

    real = ChannelFrame.marshall
    monkeypatch.setattr(ChannelFrame, "marshall", look)
    return found


# ---------------------------------------------------------------------- kept, and adopted


@asynccontextmanager
async def kept(connection: RabbitConnection, other: Raw, count: int, **options: Any) -> AsyncIterator[str]:
    """A name whose dead letters nobody has subscribed to, with so many of them, numbered."""
    name = new_name()
    dead = f"{name}.dead"
    async with member(connection, name, dead_letter=dead):
        messages = [outgoing(dead, b"%d" % n, **options) for n in range(count)]
        assert await send(connection, *messages) == [None] * count
        await other.left(dead, count)
        yield dead


async def test_dead_letters_are_kept_until_a_group_subscribes(connection: RabbitConnection, other: Raw) -> None:
    async with kept(connection, other, 250, key="k", headers={"tenant": "a"}) as dead:
        async with member(connection, dead, "first") as first:
            taken = await first.take(250)
            assert [delivery.body for delivery in taken] == [b"%d" % n for n in range(250)]
            assert {(delivery.key, delivery.headers.pairs) for delivery in taken} == {("k", (("tenant", b"a"),))}
            await first.acknowledge(taken)
            assert await send(connection, outgoing(dead, b"later")) == [None]
            later = await first.take(1)
            await first.acknowledge(later)
        await other.left(dead, 0)
        await other.left(f"{dead}.first", 0)
        async with member(connection, dead, "second") as second:
            await second.expect_nothing(0.3)


async def test_taking_over_does_not_take_a_round_trip_a_letter(
    connection: RabbitConnection, other: Raw, written: list[str]
) -> None:
    async with kept(connection, other, 100) as dead:
        async with member(connection, dead, "first") as first:
            await first.acknowledge(await first.take(100))
            await other.left(dead, 0)
            adopting = source_of(first)._setup._adopt_task
            assert adopting is not None
            await adopting
        assert written.count("get") == 6, "three pages of 32, one of 4, and twice that there are no more"


async def test_who_leaves_while_it_takes_over_leaves_each_letter_once_and_in_order(
    connection: RabbitConnection, other: Raw, written: list[str]
) -> None:
    async with kept(connection, other, 250) as dead:
        async with member(connection, dead, "first"):
            await eventually(lambda: "get" in written)
        async with member(connection, dead, "first") as first:
            taken = await first.take(250)
            assert [int(delivery.body) for delivery in taken] == list(range(250))
            await first.acknowledge(taken)
            await first.expect_nothing(0.3)
        await other.left(dead, 0)


async def test_a_name_whose_last_group_is_withdrawn(connection: RabbitConnection, other: Raw) -> None:
    name = new_name()
    async with member(connection, name, dead_letter=f"{name}.dead"):
        async with member(connection, f"{name}.dead", "g"):
            pass
        await connection.withdraw(f"{name}.dead", "g")
        assert await send(connection, outgoing(f"{name}.dead")) == [None], "dead letters are kept again"
        await other.left(f"{name}.dead", 1)
    await connection.withdraw(name, "shop")
    assert await send(connection, outgoing(name)) == [Unroutable]


async def test_what_cannot_be_taken_over_stays(connection: RabbitConnection, other: Raw) -> None:
    name = new_name()
    async with member(connection, name, dead_letter=f"{name}.dead"):
        assert await send(connection, *(outgoing(f"{name}.dead") for _ in range(3))) == [None] * 3
        with pytest.raises(Exception, match="is gone"):
            await adopt_dead_letters(connection.consuming, connection.publisher, f"{name}.dead", "no.such.queue")
        await other.left(f"{name}.dead", 3)


async def test_taking_over_is_tried_again(connection: RabbitConnection, rabbit: Rabbit, other: Raw) -> None:
    name = new_name()
    async with member(connection, name, dead_letter=f"{name}.dead"):
        assert await send(connection, *(outgoing(f"{name}.dead") for _ in range(3))) == [None] * 3
        rabbit.permit(write="^orders")  # not to the default exchange, by which they are moved
        async with member(connection, f"{name}.dead", "g") as taker:
            confirm_channel = connection.publisher._confirm_channel
            await eventually(
                lambda: confirm_channel.channel is None, message="the server ends the channel of who may not"
            )
            assert await other.depth(f"{name}.dead.g") == 0
            rabbit.permit()
            taken = await taker.take(3)
            await taker.acknowledge(taken)
        await other.left(f"{name}.dead", 0)


async def test_somebody_elses_exchange_keeps_no_dead_letters(connection: RabbitConnection, other: Raw) -> None:
    """As a name it will do; as a dead letter it is refused, because it would lose what no group takes."""
    name = new_name()
    channel = await other.channel()
    await channel.exchange_declare(name, exchange_type="fanout", durable=True)
    async with member(connection, name) as taker:
        assert await send(connection, outgoing(name)) == [None]
        await taker.acknowledge(await taker.take(1))
    with pytest.raises(TopologyMismatch, match="alternate-exchange is none"):
        async with member(connection, new_name(), dead_letter=name):
            pytest.fail("it was opened")


async def test_somebody_elses_queue_of_the_name_is_not_taken_over(connection: RabbitConnection, other: Raw) -> None:
    """Only what is kept by us of a dead letter is: a queue that happens to have the name has other consumers."""
    name = await other.declare(new_name("legacy"))
    await other.publish("", name, b"theirs")
    async with member(connection, name) as taker:
        assert await send(connection, outgoing(name, b"ours")) == [None]
        (delivery,) = await taker.take(1)
        assert delivery.body == b"ours"
        await taker.acknowledge([delivery])
        assert await adopt_dead_letters(connection.consuming, connection.publisher, name, f"{name}.shop") == 0
    await other.left(name, 1)


# ---------------------------------------------------------------------- the net


async def test_what_the_server_put_aside_tells_why_and_goes_back(connection: RabbitConnection, other: Raw) -> None:
    queue = new_name("held")
    dead = f"{queue}.dead"
    source = RabbitQueue(queue, message_ttl=0.05)
    async with member(connection, queue, source=source, dead_letter=dead):
        pass
    assert await send(connection, outgoing(queue, b"old", key="k")) == [None]
    await other.left(dead, 1)
    letters = await connection.dead_letters(dead)
    (shown,) = await letters.list()
    assert (shown.headers[ORIGIN], shown.headers[ERROR_TYPE]) == (queue, "Expired")
    async with member(connection, queue, source=source, dead_letter=dead) as taker:
        assert await letters.requeue() == 1
        (delivery,) = await taker.take(1)
        assert (delivery.body, delivery.key, delivery.attempt) == (b"old", "k", 1)
        await taker.acknowledge([delivery])


async def test_who_kills_its_process_each_time_ends_as_a_dead_letter(
    rabbit: Rabbit, connection: RabbitConnection, other: Raw
) -> None:
    """By the server, on a queue that exists with a limit of 20."""
    name = new_name()
    dead = f"{name}.dead"
    async with connected(rabbit, delivery_limit=20) as first, member(first, name, dead_letter=dead):
        pass
    assert await send(connection, outgoing(name, b"poison", key="k", headers={"tenant": "a"})) == [None]
    for _ in range(21):
        channel = await other.channel()
        assert await eventually(partial(other_get, channel, f"{name}.shop"))
        await channel.close()  # as the death of its process does
    await other.left(dead, 1)
    letters = await connection.dead_letters(dead)
    (shown,) = await letters.list()
    assert (shown.body, shown.key) == (b"poison", "k")
    assert shown.headers["tenant"] == "a"
    assert shown.headers[ERROR_TYPE] == "DeliveryLimit"
    assert f"'{name}.shop'" in shown.headers[ERROR]
    assert await letters.requeue() == 1
    async with member(connection, name, dead_letter=dead) as taker:
        (delivery,) = await taker.take(1)
        assert (delivery.body, delivery.attempt, delivery.key) == (b"poison", 1, "k")
        assert delivery.headers.pairs == (("tenant", b"a"),)
        await taker.acknowledge([delivery])


async def other_get(channel: AbstractChannel, queue: str) -> DeliveredMessage | None:
    message = await channel.basic_get(queue)
    return message if message.delivery_tag else None


# ---------------------------------------------------------------------- what a person does


@pytest.mark.long
async def test_listing_takes_nothing_away_and_keeps_the_order(connection: RabbitConnection, other: Raw) -> None:
    name = new_name()
    dead = f"{name}.dead"
    async with member(connection, name, dead_letter=dead):
        await send(connection, *(letter(dead, name, "shop", b"%d" % n) for n in range(20)))
        letters = await connection.dead_letters(dead)
        for _ in range(30):  # more often than any delivery limit
            assert [message.body for message in await letters.list(5)] == [b"%d" % n for n in range(5)]
        await other.left(dead, 20)


@pytest.mark.sampled
@pytest.mark.parametrize(("limit", "pages"), [(250, 4), (1, 1), (1000, 4)])
async def test_letters_of_another_clients_queue_are_listed_in_pages(
    connection: RabbitConnection, other: Raw, written: list[str], limit: int, pages: int
) -> None:
    """Not in a round trip a letter, and without a consumer, whose end would delete this queue."""
    dead = new_name()
    await (await other.channel()).queue_declare(dead, durable=True, auto_delete=True)
    await send(connection, *(letter(dead, "orders", "shop", b"%d" % n) for n in range(300)))
    await other.left(dead, 300)
    letters = await connection.dead_letters(dead)
    for _ in range(2):
        written.clear()
        found = await letters.list(limit)
        assert [message.body for message in found] == [b"%d" % n for n in range(min(limit, 300))]
        assert (written.count("get"), written.count("consume"), written.count("nack")) == (pages, 0, 0)
    assert await letters.purge([found[-1].message_id]) == 1
    kept_bodies = [b"%d" % n for n in range(300) if n != len(found) - 1]
    assert [message.body for message in await letters.list(300)] == kept_bodies


async def test_a_quorum_queue_of_another_client_is_read_in_order_at_one_delivery_a_look(
    connection: RabbitConnection, other: Raw, written: list[str]
) -> None:
    dead = await other.declare(new_name(), delivery_limit=HIGH_DELIVERY_LIMIT)
    await send(connection, *(outgoing(dead, b"%d" % n) for n in range(700)))
    await other.left(dead, 700)
    letters = await connection.dead_letters(dead)
    for limit in (600, 700):
        written.clear()
        assert [int(message.body) for message in await letters.list(limit)] == list(range(limit))
        assert (written.count("get"), written.count("consume")) == (1, 1)
    await other.left(dead, 700)
    channel = await other.channel()
    counts = [(await channel.basic_get(dead, no_ack=True)).header.properties.headers or {} for _ in range(700)]
    assert max(int(str(headers.get("x-delivery-count", 0))) for headers in counts) <= 2


@pytest.mark.sampled
@pytest.mark.parametrize(
    "arguments",
    [
        {},
        {"dead_letter_exchange": "nowhere", "dead_letter_routing_key": "it's", "max_length": 9, "expires": 2**33},
        {"single_active_consumer": True, "message_ttl": 3_600_000},
    ],
    ids=["alone", "with a dead letter exchange", "with a single active consumer"],
)
async def test_no_look_uses_up_the_delivery_limit_of_another_clients_queue(
    connection: RabbitConnection, other: Raw, arguments: dict[str, Any]
) -> None:
    queue = await other.declare(new_name(), delivery_limit=1, **arguments)
    await other.publish("", queue)
    await other.left(queue, 1)
    subscription = Subscription(queue, "shop", source=RabbitQueue(queue, declare="passive"))
    letters = await connection.dead_letters(queue)
    looks = [partial(connection.peek, subscription), partial(discarding.discard, connection, subscription, "unknown")]
    if "single_active_consumer" not in arguments:
        looks += [letters.list, letters.requeue, partial(letters.purge, ["unknown"])]
    for look in looks * 2:
        if version_of(connection) >= (4, 3):
            await look()
        else:
            with pytest.raises(BrokerRefused, match=f"{queue}.*delivery limit of 1"):
                await look()
        await other.left(queue, 1)
    assert await letters.purge() == 1  # that takes no message


@pytest.mark.sampled
@pytest.mark.parametrize(("padding", "arguments"), [(50, {"dead_letter_exchange": "x" * 70}), (140, {}), (220, {})])
async def test_no_look_uses_up_a_limit_that_long_names_hide(
    connection: RabbitConnection, other: Raw, padding: int, arguments: dict[str, Any]
) -> None:
    """The server cuts the text of its refusals."""
    queue = await other.declare(new_name() + "n" * padding, delivery_limit=1, **arguments)
    await other.publish("", queue)
    await other.left(queue, 1)
    letters = await connection.dead_letters(queue)
    async with kept(connection, other, 0) as dead:  # of another subscriber
        passive = Subscription(queue, "shop", source=RabbitQueue(queue, declare="passive"), dead_letter=dead)
    for look in [letters.list, partial(connection.peek, passive)] * 2:
        if version_of(connection) >= (4, 3):
            await look()
        else:
            with pytest.raises(BrokerRefused, match="could delete its messages"):
                await look()
        await other.left(queue, 1)


async def test_a_group_with_long_names_can_be_looked_into(connection: RabbitConnection) -> None:
    name = new_name() + "n" * 60
    async with member(connection, name, dead_letter=f"{name}.dead"):
        pass
    assert await send(connection, outgoing(name)) == [None]
    assert len(await connection.peek(Subscription(name, "shop", dead_letter=f"{name}.dead"))) == 1


async def test_a_queue_with_a_low_limit_is_read_if_we_store_its_dead_letters(
    connection: RabbitConnection, other: Raw
) -> None:
    async with kept(connection, other, 0) as dead:
        queue = await other.declare(new_name(), delivery_limit=20, dead_letter_exchange=dead)
        await other.publish("", queue)
        await other.left(queue, 1)
        assert len(await (await connection.dead_letters(queue)).list()) == 1


async def test_a_subscriber_that_names_the_dead_letter_exchange_may_look_into_its_queue(
    connection: RabbitConnection, other: Raw
) -> None:
    queue = await other.declare(new_name(), delivery_limit=20, dead_letter_exchange="failed")
    await other.publish("", queue, message_id="stuck")
    await other.left(queue, 1)
    subscription = Subscription(queue, "shop", source=RabbitQueue(queue, declare="passive"), dead_letter="failed")
    assert len(await connection.peek(subscription)) == 1
    assert (await discarding.discard(connection, subscription, "stuck")).count == 1


async def test_a_requeue_waits_for_the_letters_that_a_look_holds(
    connection: RabbitConnection, other: Raw, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue = await other.declare(new_name())
    async with kept(connection, other, 0) as dead:
        await send(connection, *(letter(dead, queue, "shop") for _ in range(3)))
        await other.left(dead, 3)
        letters = await connection.dead_letters(dead)
        async with aclosing(letters._pages()) as look:
            assert len(await anext(look)) == 3
            with monkeypatch.context() as patch:
                patch.setattr("streamfw_rabbit.admin.look_guards._READER_WAIT_SECONDS", 0)
                with pytest.raises(BrokerUnavailable, match="another command or a dashboard"):
                    await letters.requeue()
            requeue = asyncio.create_task(letters.requeue())
        assert await requeue == 3


async def test_a_group_with_the_name_of_the_readers_lock_stops_no_look(
    connection: RabbitConnection, other: Raw
) -> None:
    async with kept(connection, other, 0) as dead, member(connection, dead, "kept"):
        assert await (await connection.dead_letters(dead)).list() == []


async def test_no_letter_passes_a_refused_one_of_its_key(
    connection: RabbitConnection, other: Raw, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The queue is full for the second letter, and has room again for the third."""
    queue = new_name()
    await (await other.channel()).queue_declare(queue, durable=True)
    real_send = connection.publisher.send

    async def refuse_second(exchange: str, key: str, message: Outgoing, properties: Properties) -> Any:
        if message.body == b"1":
            return Blocked("the queue is full", name=message.name, message_id=message.message_id)
        return await real_send(exchange, key, message, properties)

    async with kept(connection, other, 0) as dead:
        await send(connection, *(letter(dead, queue, "shop", b"%d" % n, key="a") for n in range(4)))
        await other.left(dead, 4)
        letters = await connection.dead_letters(dead)
        monkeypatch.setattr(type(connection.publisher), "send", staticmethod(refuse_second))
        with pytest.raises(BrokerUnavailable, match="the queue is full"):
            await letters.requeue()
        assert [message.body for message in await letters.list()] == [b"1", b"2", b"3"]


async def test_a_message_that_was_delayed_is_no_dead_letter(connection: RabbitConnection, other: Raw) -> None:
    """Otherwise ``dlq purge`` would delete it from the queue of its group."""
    name = new_name()
    async with member(connection, name, dead_letter=f"{name}.dead"):
        pass
    assert await send(connection, outgoing(name, delay=1)) == [None]
    await other.left(f"{name}.shop", 1)
    [message] = await (await connection.dead_letters(f"{name}.shop")).list()
    assert not is_dead_letter(message)


async def test_a_message_that_has_returned_to_the_queue_that_rejected_it_is_no_dead_letter(
    connection: RabbitConnection, other: Raw
) -> None:
    """That is how other clients retry."""
    work = new_name()
    wait = new_name()
    channel = await other.channel()
    for queue, target, more in ((work, wait, {}), (wait, work, {"x-message-ttl": 0})):
        arguments: dict[str, Any] = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": target, **more}
        await channel.queue_declare(queue, durable=True, arguments=arguments)
    await other.publish("", work)
    await channel.basic_reject((await channel.basic_get(work)).delivery_tag or 0, requeue=False)
    await other.left(work, 1)
    [message] = await (await connection.dead_letters(work)).list()
    assert not is_dead_letter(message)


async def test_a_consumer_reads_only_the_letters_that_are_asked_for(
    connection: RabbitConnection, other: Raw, written: list[str]
) -> None:
    async with kept(connection, other, 300) as dead:
        written.clear()
        found = await (await connection.dead_letters(dead)).list(250)
        assert [int(message.body) for message in found] == list(range(250))
        assert (written.count("consume"), written.count("get")) == (1, 0)
        channel = await other.channel()
        were_delivered = [(await channel.basic_get(dead, no_ack=True)).redelivered for _ in range(300)]
        assert were_delivered == [True] * 250 + [False] * 50


async def test_looks_of_any_length_keep_the_order(
    connection: RabbitConnection, other: Raw, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A quorum queue puts returned messages behind those that were returned before."""
    monkeypatch.setattr("streamfw_rabbit.admin.consuming_browsers.MAX_PREFETCH", 50)  # so many consumers take part
    async with kept(connection, other, 1200) as dead:
        letters = await connection.dead_letters(dead)
        for limit in (1200, 5, 5, 100):
            assert [int(message.body) for message in await letters.list(limit)] == list(range(limit))
        assert len(await letters._oldest(3, lambda _: True)) == 3  # ends after its first page
        assert [int(message.body) for message in await letters.list(2000)] == list(range(1200))


async def test_looks_keep_the_order_while_no_app_runs(connection: RabbitConnection, rabbit: Rabbit, other: Raw) -> None:
    """Then the queue has no consumer, and its first letter is taken with Basic.Get."""
    async with connected(rabbit) as first, kept(first, other, 100) as dead:
        pass
    letters = await connection.dead_letters(dead)
    for limit in (100, 1, 2, 70, 1, 100):
        assert [int(message.body) for message in await letters.list(limit)] == list(range(limit))


async def test_a_short_look_reads_few_of_the_large_letters_behind_a_small_one(
    connection: RabbitConnection, other: Raw, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("streamfw_rabbit.admin.consuming_browsers._MAX_REORDERED_BYTES", 20_000)
    async with kept(connection, other, 1) as dead:
        await send(connection, *(outgoing(dead, bytes(1000)) for _ in range(100)))
        await other.left(dead, 101)
        letters = await connection.dead_letters(dead)
        for _ in range(2):
            assert [message.body for message in await letters.list(1)] == [b"0"]
        channel = await other.channel()
        were_delivered = [(await channel.basic_get(dead, no_ack=True)).redelivered for _ in range(101)]
        assert sum(were_delivered) <= 21


@pytest.mark.parametrize("left_by", ["a refused start", "an older release", "an older release, beside an exchange"])
async def test_a_refused_declaration_does_not_make_another_clients_queue_ours(
    connection: RabbitConnection, other: Raw, left_by: str
) -> None:
    """Ours are read by a consumer, whose end would delete this queue."""
    name = new_name()
    dead = f"{name}.dead"
    channel = await other.channel()
    await channel.queue_declare(dead, durable=True, auto_delete=True)
    await other.publish("", dead)
    if left_by == "a refused start":
        await channel.exchange_declare(dead, exchange_type="fanout", durable=True)
        with pytest.raises(TopologyMismatch):
            async with member(connection, name, dead_letter=dead):
                pass
    else:
        await channel.exchange_declare(f"{dead}.kept", exchange_type="fanout", durable=True)
    if left_by.endswith("beside an exchange"):
        await channel.exchange_declare(dead, exchange_type="fanout", durable=True)
    assert len(await (await connection.dead_letters(dead)).list()) == 1
    await other.left(dead, 1)


async def test_a_queue_whose_name_is_too_long_for_an_exchange_is_listed(
    connection: RabbitConnection, other: Raw
) -> None:
    dead = await other.declare(new_name().ljust(123, "x"), delivery_limit=HIGH_DELIVERY_LIMIT)
    await other.publish("", dead)
    assert len(await (await connection.dead_letters(dead)).list()) == 1


async def test_a_requeue_keeps_the_order_of_each_origin_and_of_those_that_stay(
    connection: RabbitConnection, other: Raw
) -> None:
    """The letters of `queue` find it at their first or at their second try."""
    queue = await other.declare(f"{new_name()}.shop", delivery_limit=HIGH_DELIVERY_LIMIT)
    async with kept(connection, other, 0) as dead:
        origins = [(queue, "any"), (queue.removesuffix(".shop"), "shop"), ("nowhere", "shop")]
        await send(connection, *(letter(dead, *origins[n % 3], b"%d" % n) for n in range(900)))
        await other.left(dead, 900)
        letters = await connection.dead_letters(dead)
        assert await letters.requeue() == 600
        assert [int(message.body) for message in await letters.list(900)] == list(range(2, 900, 3))
    requeued = await (await connection.dead_letters(queue)).list(900)
    assert [int(message.body) for message in requeued] == [n for n in range(900) if n % 3 != 2]


@pytest.mark.sampled
@pytest.mark.parametrize(("by", "most_repeated"), [("a cancellation", 0), ("a lost connection", 100)])
async def test_an_interrupted_requeue_loses_nothing_and_repeats_little(
    connection: RabbitConnection, other: Raw, monkeypatch: pytest.MonkeyPatch, by: str, most_repeated: int
) -> None:
    queue = await other.declare(new_name(), delivery_limit=HIGH_DELIVERY_LIMIT)
    real_ack = QueueBrowser.ack
    batches: list[int] = []

    async def ack(browser: QueueBrowser, messages: Sequence[TakenMessage]) -> None:
        was_early = sum(batches) < 300
        batches.append(len(messages))
        if was_early and sum(batches) >= 300:
            if by == "a cancellation":
                requeue.cancel()
            else:
                await browser._channel.connection.close()
        await real_ack(browser, messages)

    monkeypatch.setattr(QueueBrowser, "ack", ack)
    async with kept(connection, other, 0) as dead:
        await send(connection, *(letter(dead, queue, "any", b"%d" % n) for n in range(700)))
        await other.left(dead, 700)
        letters = await connection.dead_letters(dead)
        requeue = asyncio.create_task(letters.requeue())
        with pytest.raises((asyncio.CancelledError, BrokerUnavailable)):
            await requeue

        async def is_complete() -> bool:
            await letters.requeue()
            requeued = await (await connection.dead_letters(queue)).list(2000)
            return len({message.body for message in requeued}) == 700

        await eventually(is_complete)
    assert await other.depth(queue) <= 700 + most_repeated
    assert max(batches) > 1, "letters are published together"


async def test_a_look_that_is_cancelled_gives_all_back(
    connection: RabbitConnection, other: Raw, monkeypatch: pytest.MonkeyPatch
) -> None:
    def cancel_at_the_first_letters(browser: KeptQueueBrowser, deliveries: list[RawDelivery]) -> None:
        monkeypatch.undo()
        browser._on_deliveries(deliveries)
        if not look.done() and not look.cancelling():
            look.cancel()

    name = new_name()
    dead = f"{name}.dead"
    async with member(connection, name, dead_letter=dead):
        await send(connection, *(letter(dead, name, "shop", b"%d" % n) for n in range(300)))
        await other.left(dead, 300)
        letters = await connection.dead_letters(dead)
        monkeypatch.setattr(KeptQueueBrowser, "_on_deliveries", cancel_at_the_first_letters)
        look = asyncio.create_task(letters.list(300))
        with pytest.raises(asyncio.CancelledError):
            await look
        await other.left(dead, 300)
        assert [message.body for message in await letters.list(300)] == [b"%d" % n for n in range(300)]


async def test_a_queue_that_goes_while_it_is_looked_at(connection: RabbitConnection, other: Raw) -> None:
    queue = await other.declare(new_name())

    async def look() -> None:
        async with browse_queue(connection.consuming, queue) as table:
            assert table is not None
            await other.delete(queue)
            await table.take(5)

    with pytest.raises(NotFound, match=queue):
        await look()


async def test_letters_of_a_queue_and_of_a_group_go_back_where_they_came_from(connection: RabbitConnection) -> None:
    source = RabbitQueue(new_name("queue"), exchange=Exchange(new_name("events")), bind="#")
    name, dead = new_name(), new_name("dead")
    async with (
        member(connection, source.name, "any", source=source, dead_letter=dead) as of_queue,
        member(connection, name, "eu.shop", dead_letter=dead) as of_group,
        member(connection, name, "other", dead_letter=dead) as bystander,
    ):
        await send(
            connection,
            letter(dead, source.name, "any", b"1"),
            letter(dead, name, "eu.shop", b"2"),
            letter(dead, name, "no such group", b"3"),
            outgoing(dead, b"4"),
        )
        letters = await connection.dead_letters(dead)
        assert await letters.requeue() == 2
        assert [message.body for message in await letters.list()] == [b"3", b"4"], "who has no way back stays"
        for taker, body in ((of_queue, b"1"), (of_group, b"2")):
            (delivery,) = await taker.take(1)
            assert (delivery.body, delivery.headers.pairs) == (body, (("tenant", b"acme"),))
            await taker.acknowledge([delivery])
        await bystander.expect_nothing(0.3)
        assert await letters.purge() == 2


async def test_a_queue_that_there_is_not_has_no_letters(rabbit: Rabbit) -> None:
    async with connected(rabbit) as connection:
        letters = await connection.dead_letters("nowhere")
        assert (list(await letters.list()), await letters.requeue(), await letters.purge()) == ([], 0, 0)
        assert await letters.purge(["an id"]) == 0
    for call in (letters.list, letters.requeue, letters.purge):
        with pytest.raises(BrokerClosed):
            await call()
