"""Settings of the server, of streams and of consumers that would lose, hide or leak messages."""

import pytest

from streamfw import Message, subscriber
from streamfw.broker import Subscription
from streamfw.contracts.preflight import connect_read_only
from streamfw.errors import BrokerRefused
from streamfw_nats import NatsConsumer
from streamfw_nats.wire import Wire
from tests.features.commands.cli_kit import commands_on
from tests.helpers import eventually

from .kit import app_of, bodies, broker_of, existing, has_counted, member_of, other_client

HOUR = 3600 * 10**9
JOINED = NatsConsumer("orders.*", stream="SHOP", durable="billing")


def plain(name="orders.new", dead_letter=None):
    return Subscription(name, "shop", dead_letter=dead_letter or f"{name}.dead")


def joined(source=JOINED):
    return Subscription(source.name, "shop", source=source, dead_letter="billing.dead")


def consumers(server):
    return sorted(server.api("CONSUMER.NAMES.SHOP").get("consumers") or ())


def edit(server, stream=(), **consumer):
    """Change SHOP and `billing`, as the command `nats` does."""
    config = server.api("STREAM.INFO.SHOP")["config"] | dict(stream)
    assert "error" not in server.api("STREAM.UPDATE.SHOP", config)
    config = server.api("CONSUMER.INFO.SHOP.billing")["config"] | consumer
    assert "error" not in server.api("CONSUMER.DURABLE.CREATE.SHOP.billing", {"stream_name": "SHOP", "config": config})


async def start(server, *subscriptions, **options):
    async with broker_of(server, **options).connect() as connection:
        return await connection.expect(subscriptions)


async def assert_refused(server, subscription, words, **options):
    """Assert that the check and the start refuse alike, that no group is left, and that commands still work."""

    async def check():
        async with connect_read_only(broker_of(server, **options)) as connection:
            await connection.check_server([subscription])
            await connection.check_subscription(subscription)

    before = consumers(server)
    with pytest.raises(BrokerRefused, match=words) as checked:
        await check()
    with pytest.raises(BrokerRefused) as started:
        await start(server, subscription, **options)
    assert str(started.value) == str(checked.value)
    assert consumers(server) == before
    async with broker_of(server, **options).connect() as connection:
        await connection.queues([subscription])
        assert await (await connection.dead_letters(subscription.dead_letter)).list() == []


async def test_an_old_server_is_refused_also_for_an_app_that_only_publishes(own_nats, monkeypatch):
    monkeypatch.setattr(Wire, "version", (2, 10, 24))
    await assert_refused(own_nats, plain(), r"has the version 2\.10\.24.*upgrade the server to 2\.10\.25")
    with pytest.raises(BrokerRefused, match="upgrade the server"):
        async with app_of(own_nats).running():
            pass
    assert not own_nats.api("STREAM.NAMES")["streams"]
    monkeypatch.setattr(Wire, "version", (2, 10, 25))
    assert await start(own_nats, plain()) == []


def test_an_old_server_is_refused_for_the_command_publish(own_nats, tmp_path, monkeypatch):
    monkeypatch.setattr(Wire, "version", (2, 10, 24))
    run = commands_on(own_nats.url, tmp_path, monkeypatch, columns=2000)
    code, _, errors = run("publish", "orders", "1")
    assert (code, "upgrade the server" in errors) == (1, True)
    assert not own_nats.api("STREAM.NAMES")["streams"]
    assert run("status")[0] == 0


@pytest.mark.parametrize(
    ("consumer", "words", "remedy"),
    [
        ({"max_deliver": 3}, "nats consumer edit SHOP billing --max-deliver=-1", {"max_deliver": -1}),
        ({"max_deliver": 3, "backoff": [HOUR]}, "max_deliver=3", {"max_deliver": -1}),
        ({"inactive_threshold": HOUR}, "has an inactive_threshold", {"inactive_threshold": 0}),
        ({"filter_subject": "orders.new"}, r"delivers orders\.new, and not", {"filter_subject": "orders.*"}),
    ],
)
async def test_a_refused_consumer_keeps_its_messages_through_the_remedy(own_nats, consumer, words, remedy):
    existing(own_nats, **consumer)
    async with other_client(own_nats) as client:
        await client.request("orders.new", b"waiting", timeout=60)
    await assert_refused(own_nats, joined(), words)
    edit(own_nats, **remedy)
    async with member_of(broker_of(own_nats), JOINED) as member:
        assert bodies(await member.take(1)) == [b"waiting"]


@pytest.mark.parametrize(
    ("consumer", "words"),
    [
        ({"mem_storage": True}, "has mem_storage"),
        ({"priority_groups": ["a"], "priority_policy": "overflow"}, "priority_groups"),
        ({"filter_subjects": ["orders.new", "refunds.new"]}, "and not orders"),
    ],
)
async def test_a_consumer_that_must_be_replaced(own_nats, consumer, words):
    existing(own_nats, {"subjects": ["orders.*", "refunds.*"]}, **consumer)
    await assert_refused(own_nats, joined(), words)


@pytest.mark.parametrize("subject", ["orders.*", "orders.new"])
async def test_several_filters_are_named_by_one_of_them_or_by_a_wildcard(own_nats, subject):
    existing(own_nats, filter_subjects=["orders.new", "orders.paid"])
    assert await start(own_nats, joined(NatsConsumer(subject, stream="SHOP", durable="billing"))) == []


@pytest.mark.parametrize("subscription", [plain(), joined()], ids=["plain", "joined"])
async def test_a_stream_that_deletes_stopped_groups(own_nats, subscription):
    existing(own_nats, {"consumer_limits": {"inactive_threshold": HOUR}})
    await assert_refused(own_nats, subscription, "'SHOP' gives its consumers an inactive_threshold")
    edit(own_nats, {"consumer_limits": {}}, inactive_threshold=0)
    assert await start(own_nats, subscription) == []


async def test_a_stream_that_stores_a_subject_under_another_one(own_nats):
    existing(own_nats, {"subject_transform": {"src": "orders.new", "dest": "orders.fresh"}})
    await assert_refused(own_nats, plain(), "has a subject_transform")
    assert await start(own_nats, plain("orders.fresh"), joined()) == []


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("subjects", "subscription"),
    [
        (["orders.>"], plain()),
        (["orders.>"], plain(dead_letter="orders.failed")),
        (["orders.*"], plain("orders")),
        (["orders.*", "billing.*"], joined()),
        (["orders.>"], Subscription("orders.new", "shop", dead_letter="handled", listed_at="orders.new.dead")),
    ],
)
async def test_a_wildcard_must_not_take_dead_letters_for_other_messages(own_nats, subjects, subscription):
    existing(own_nats, {"subjects": subjects}, filter_subject=subjects[0] if subscription.source else "orders.old")
    await assert_refused(own_nats, subscription, f"as ordinary messages: set dead_letter=.*'dead.{subscription.name}'")


@pytest.mark.parametrize(("pattern", "dead_letter"), [("dead.>", "dead.orders"), ("orders.*.dead", "orders.new.dead")])
async def test_a_wildcard_for_dead_letters_needs_other_readers_to_leave_it_out(own_nats, pattern, dead_letter):
    existing(own_nats, {"subjects": ["orders.*", pattern]})
    await assert_refused(own_nats, plain(dead_letter=dead_letter), "'billing' of the stream 'SHOP' would read the dead")
    for only in ("orders.*", pattern):
        edit(own_nats, filter_subject=only)
        assert await start(own_nats, plain(dead_letter=dead_letter)) == []


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("config", "words"),
    [
        ({"no_ack": True}, "no_ack"),
        ({"allow_msg_counter": True}, "allow_msg_counter"),
        ({"subject_transform": {"dest": "kept.>"}}, "subject_transform"),
        ({"retention": "interest", "consumer_limits": {"inactive_threshold": HOUR}}, "inactive_threshold"),
    ],
)
async def test_a_stream_that_cannot_keep_dead_letters(own_nats, config, words):
    existing(own_nats, {"subjects": ["orders.new.dead"], **config})
    await assert_refused(own_nats, plain(), words)


async def test_a_passive_app_needs_a_place_for_its_dead_letters(own_nats):
    await start(own_nats, plain())
    await assert_refused(own_nats, plain(), "no stream covers the dead letters", declare="passive")
    own_nats.api("STREAM.CREATE.SHOP", {"name": "SHOP", "subjects": ["orders.new.dead"], "retention": "interest"})
    await assert_refused(own_nats, plain(), "no consumer keeps the dead letters", declare="passive")
    await start(own_nats, plain())
    assert await start(own_nats, plain(), declare="passive") == []


@pytest.mark.parametrize(
    ("config", "words"),
    [
        ({"max_msgs": 10, "storage": "memory"}, ["has max_msgs", "is in memory"]),
        ({"persist_mode": "async"}, ["persist_mode"]),
        ({"max_msgs_per_subject": 1, "discard": "new"}, ["has max_msgs_per_subject"]),
        ({"max_msgs_per_subject": 1, "discard": "new", "discard_new_per_subject": True}, []),
    ],
)
async def test_a_loss_that_the_owner_of_a_stream_has_asked_for_gets_a_warning(own_nats, config, words):
    existing(own_nats, config)
    warnings = await start(own_nats, joined())
    assert all(part in warning for part, warning in zip(words, warnings, strict=True))


async def test_the_marker_of_an_expired_message_reaches_no_handler(own_nats):
    existing(own_nats, {"allow_msg_ttl": True, "subject_delete_marker_ttl": HOUR, "max_msgs_per_subject": 1})
    seen = []

    @subscriber(JOINED)
    async def bill(message: Message) -> None:
        seen.append(message.name)

    async with other_client(own_nats) as client:
        await client.request("orders.expired", b"1", headers={"Nats-TTL": "1s"}, timeout=60)
        await eventually(lambda: own_nats.api("STREAM.INFO.SHOP")["state"]["last_seq"] == 2)
        await client.request("orders.empty", b"", timeout=60)
    async with app_of(own_nats, bill).running():
        await eventually(lambda: "orders.empty" in seen)
    assert seen == ["orders.empty"]


async def test_a_consumer_that_the_server_pauses_has_no_due_messages(own_nats):
    existing(own_nats, pause_until="2999-01-01T00:00:00Z")
    async with member_of(broker_of(own_nats), JOINED) as member:
        await member.send("orders.new", b"1")
        await has_counted(own_nats, "SHOP", "billing", 1)
        assert not await member.source.due_messages()
        own_nats.api("CONSUMER.PAUSE.SHOP.billing", {})
        assert bodies(await member.take(1)) == [b"1"]


async def test_an_ordered_group_recovers_on_a_stream_with_a_high_first_sequence(own_nats):
    existing(own_nats, {"first_seq": 10**15})
    async with member_of(broker_of(own_nats), JOINED, ordered_by="key") as member:
        await member.send("orders.new", b"1")
        await has_counted(own_nats, "SHOP", "billing", 1)
        async with other_client(own_nats) as dying:
            pulled = await dying.subscribe(dying.new_inbox())
            await dying.publish("$JS.API.CONSUMER.MSG.NEXT.SHOP.billing", b"1", reply=pulled.subject)
            await pulled.next_msg(60)
        assert bodies(await member.take(1)) == [b"1"]
