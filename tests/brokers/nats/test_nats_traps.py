"""The traps of JetStream, each as it was reported to another project."""

import asyncio
import shutil
from collections import Counter

import pytest

from streamfw import Headers, Message, Retry, subscriber
from streamfw.broker import Settlement
from streamfw.brokerkit import RELEASE
from streamfw.errors import Blocked, BrokerUnavailable, TooLarge, Unroutable
from streamfw_nats import NatsConsumer
from streamfw_nats.consume import pulls, source
from streamfw_nats.consume.gap_recovery import GapRecovery
from streamfw_nats.names import PLACEHOLDER
from tests.helpers import eventually
from tests.services.proxy import Proxy

from .kit import GROUP, STREAM, app_of, bodies, broker_of, existing, has_counted, member_of, other_client, outgoing

JOINED = NatsConsumer("orders.*", stream="SHOP", durable="billing")


async def test_a_success_costs_nothing_but_its_acknowledgement(own_nats):
    async with member_of(broker_of(own_nats)) as member, other_client(own_nats) as spy:
        await member.send("orders", *[b"x"] * 300)
        sent = await spy.subscribe(">")
        await spy.request("$JS.API.INFO", timeout=60)
        await member.acknowledge(await member.take(300))
        await member.flush()
        await spy.publish("end")
        subjects = Counter()
        while (message := await sent.next_msg(60)).subject != "end":
            subjects[".".join(message.subject.split(".")[:3])] += 1
    assert subjects[f"$JS.ACK.{STREAM}"] == 300
    assert subjects["$JS.API.CONSUMER"] <= 5, "pull requests"
    assert not [one for one in subjects if one.startswith(("$KV", "$JS.API.STREAM"))]


async def test_every_held_message_gets_heartbeats_until_its_nak(own_nats):
    """taskiq-nats#16, faststream#2563. The consumer's own ack_wait counts, and not the option."""
    existing(own_nats, ack_wait=15 * 10**9)
    async with other_client(own_nats) as spy, member_of(broker_of(own_nats), JOINED) as member:
        answers = []

        async def note(message):
            answers.append((int(message.subject.split(".")[5]), message.data[:4]))

        await spy.subscribe("$JS.ACK.>", cb=note)
        await spy.request("$JS.API.INFO", timeout=60)
        await member.send("orders.new", b"retried", b"waiting")
        retried, _ = await member.take(2)
        await eventually(lambda: {(1, b"+WPI"), (2, b"+WPI")} <= set(answers))
        await member.settle([retried], Retry(600))
        await eventually(lambda: (1, b"-NAK") in answers)
        after = answers.index((1, b"-NAK"))
        await eventually(lambda: answers[after:].count((2, b"+WPI")) >= 2)
        assert (1, b"+WPI") not in answers[after:], "a heartbeat would end the pause"


async def test_waiting_retries_do_not_fill_the_consumer(own_nats):
    """nats-server#6093"""
    async with member_of(broker_of(own_nats)) as member:
        await member.send("orders", *[b"failing"] * 1001)
        assert await member.settle(await member.take(1001), Retry(600)) == []
        await member.send("orders", b"new")
        assert bodies(await member.take(1)) == [b"new"]
        (status,) = await member.connection.queues()
    assert (status.waiting, status.delayed, status.in_work) == (0, 1001, 1)


async def test_a_full_consumer_of_another_team_is_limited(own_nats):
    existing(own_nats, max_ack_pending=2, max_expires=10**8, max_batch=1)
    async with member_of(broker_of(own_nats), JOINED) as member:
        await member.send("orders.new", b"1", b"2", b"3")
        await member.settle(await member.take(2), Retry(600))
        await member.expect_nothing(0)
        await eventually(lambda: member.source.health().state == "limited")
        assert not member.source.health().ok
        assert "max_ack_pending=2" in member.source.health().detail


@pytest.mark.parametrize("order", [None, "key"])
async def test_pull_requests_are_repeated_after_a_restart(own_nats, order):
    """nats.py#504, faststream#2632"""
    async with member_of(broker_of(own_nats), ordered_by=order) as member:
        await member.send("orders", b"held", key="k")
        held = await member.take(1)
        await member.expect_nothing(0.05)
        own_nats.stop()
        own_nats.start()
        await eventually(lambda: _is_up(member))
        await member.send("orders", b"new", key="k")
        assert bodies(await member.take(1)) == [b"new"]
        await member.acknowledge(held)


async def _is_up(member):
    return (await member.connection.check()).ok


async def test_a_pull_request_that_dies_in_silence_has_a_deadline(own_nats, monkeypatch):
    monkeypatch.setattr(pulls, "_SILENCE_SECONDS", 0.2)
    existing(own_nats, max_expires=10**8)
    async with member_of(broker_of(own_nats), JOINED) as member:
        await member.source.reopen()  # it has looked at the consumer
        own_nats.freeze()
        try:
            with pytest.raises(BrokerUnavailable, match="has not answered a pull request"):
                await member.source.fetch(1, 1000)
        finally:
            own_nats.thaw()


async def test_a_status_is_no_message_and_a_message_no_status(own_nats):
    """nats.py#241"""
    existing(own_nats, max_expires=10**7)
    async with other_client(own_nats) as client, member_of(broker_of(own_nats), JOINED) as member:
        await member.expect_nothing(0.1)  # several requests expire with 408
        await client.jetstream(timeout=60).publish("orders.new", b"", headers={"Status": "404"})
        (delivery,) = await member.take(1)
    assert (delivery.headers["Status"], delivery.message_id, delivery.attempt) == ("404", "SHOP-1", 1)


async def test_a_deleted_consumer_fails_health_until_it_is_back(own_nats):
    existing(own_nats, max_expires=10**8)
    seen = []

    @subscriber(JOINED)
    async def bill(order: int) -> None:
        seen.append(order)

    async with app_of(own_nats, bill).running() as app:
        own_nats.api("CONSUMER.DELETE.SHOP.billing")
        await eventually(lambda: not app.health().ok and "'billing' of the stream 'SHOP'" in str(app.health()))
        existing(own_nats)
        await app.publish("orders.new", 1)
        await eventually(lambda: seen == [1] and app.health().ok)


async def test_a_deleted_stream_is_created_again_and_old_receipts_end_nothing(own_nats, caplog, monkeypatch):
    async with member_of(broker_of(own_nats)) as member:
        await member.send("orders", b"retried", b"held")
        retried, held = await member.take(2)
        await member.settle([retried], Retry(600))
        own_nats.api(f"STREAM.DELETE.{STREAM}")
        await member.send("orders", b"1", b"2")
        with monkeypatch.context() as patch:  # a request to the deleted consumer may get no answer
            patch.setattr(source, "_MAX_PULL_SECONDS", 0.2)
            patch.setattr(pulls, "_SILENCE_SECONDS", 0.5)
            new = await member.take(2)
        assert [error.delivery for error in await member.settle([held])] == [held]
        await member.settle(new, RELEASE)
        assert [(one.body, one.attempt) for one in await member.take(2)] == [(b"1", 1), (b"2", 1)]
    assert "was deleted, and is created again" in caplog.text


async def test_names_and_groups_that_differ_only_in_special_characters_stay_apart(own_nats):
    """nats.py#641, watermill-nats#33"""
    places = [("a.b", "c.d"), ("a.b", "c_d"), ("a_b", "c.d"), ("a=5Fb", "c d/ä")]
    for name, group in places:
        async with member_of(broker_of(own_nats), name, group) as member:
            await member.send(name, b"x")
    async with broker_of(own_nats).connect() as connection:
        found = {(one.name, one.group): one.waiting for one in await connection.queues()}
    assert found == dict(zip(places, [2, 1, 1, 1], strict=True))


async def test_nothing_that_exists_is_changed(own_nats):
    """taskiq-nats#21"""
    existing(own_nats, {"max_age": 3600 * 10**9})
    async with member_of(broker_of(own_nats, lease=300), "orders.new"):
        pass

    def configs():
        subjects = "STREAM.INFO.SHOP", "STREAM.INFO.KV_streamfw", "CONSUMER.INFO.SHOP.orders_new==default"
        return [own_nats.api(subject)["config"] for subject in subjects]

    before = configs()
    async with member_of(broker_of(own_nats, replicas=3), "orders.new") as member:
        warnings = await member.connection.expect([member.subscription])
    assert configs() == before
    assert sorted(own_nats.api("STREAM.NAMES")["streams"]) == ["KV_streamfw", "SHOP"]
    assert "'SHOP' has max_age" in warnings[0]
    assert "ack_wait of 400 s, which shortens lease=600" in warnings[-1]


async def test_a_foreign_message_id_makes_no_dead_letter_or_requeue_vanish(own_nats):
    """nats-server#2921"""
    seen = []

    @subscriber("orders", attempts=1)
    async def ship(message: Message) -> None:
        seen.append((message.message_id, dict(message.headers)))
        raise ValueError("out of tea")

    async with app_of(own_nats, ship).running() as app, other_client(own_nats) as client:
        await client.jetstream(timeout=60).publish("orders", b"1", headers={"Nats-Msg-Id": "A-1"}, stream=STREAM)
        letters = await app.connection().dead_letters("orders.dead")
        for _ in range(2):
            await eventually(letters.list)
            assert await letters.requeue() == 1
        await eventually(letters.list)
    assert seen == [("A-1", {"Nats-Msg-Id": "A-1", "Nats-Expected-Stream": STREAM})] * 3


async def test_headers_count_towards_the_size_and_close_no_connection(own_nats):
    """nats.py#888"""
    own_nats.settings["max_payload"] = 100_000
    own_nats.reload()
    large = Headers({"large": "x" * 20_000})
    async with member_of(broker_of(own_nats)) as member:
        messages = [outgoing("orders", bytes(90_000), headers=large), outgoing("orders", bytes(100_001), stored=True)]
        *errors, accepted = await member.connection.publish([*messages, outgoing("orders", bytes(90_000))])
    assert ([type(error) for error in errors], accepted) == ([TooLarge] * 2, None)
    assert [error.headers_over > 10_000 for error in errors] == [True, False]
    assert "Maximum Payload" not in own_nats.log


async def test_the_first_publishes_of_many_processes_are_all_kept(own_nats):
    async def publish(number):
        async with broker_of(own_nats).connect() as connection:
            assert not any(await connection.publish([outgoing("orders", b"%d" % number)]))

    await asyncio.gather(*map(publish, range(8)))
    async with member_of(broker_of(own_nats)) as member:
        await member.acknowledge(await member.take(8))
    assert own_nats.api(f"CONSUMER.NAMES.{STREAM}")["consumers"] == [GROUP]
    group = own_nats.api(f"CONSUMER.INFO.{STREAM}.{GROUP}")  # the stream may keep them; see nats.md
    assert (group["ack_floor"]["stream_seq"], group["num_ack_pending"]) == (8, 0)


async def test_a_stream_whose_creator_died_is_finished(own_nats):
    own_nats.api(f"STREAM.CREATE.{STREAM}", {"name": STREAM, "retention": "interest"})
    async with broker_of(own_nats).connect() as connection:
        assert not any(await connection.publish([outgoing("orders")]))
        await has_counted(own_nats, STREAM, PLACEHOLDER, 1)
        assert [(one.name, one.group, one.waiting) for one in await connection.queues()] == [("orders", "", 1)]


async def test_a_stream_that_would_drop_or_refuse_a_message_says_so(own_nats):
    own_nats.api("STREAM.CREATE.A", {"name": "A", "subjects": ["unread"], "retention": "interest"})
    own_nats.api("STREAM.CREATE.B", {"name": "B", "subjects": ["full"], "max_msgs": 1, "discard": "new"})
    own_nats.api("STREAM.CREATE.C", {"name": "C", "subjects": ["small"], "max_msg_size": 10})
    async with broker_of(own_nats).connect() as connection:
        answers = await connection.publish([outgoing(name) for name in ("unread", "full", "full", "small")])
    assert [type(answer) for answer in answers] == [Unroutable, type(None), Blocked, TooLarge]
    assert answers[2].of_queue


async def test_releases_use_no_attempt_and_leave_no_note(own_nats):
    async with member_of(broker_of(own_nats)) as member:
        await member.send("orders", b"x")
        for _ in range(5):
            await member.settle(await member.take(1), RELEASE)
        (delivery,) = await member.take(1)
        await member.acknowledge([delivery])
    assert (delivery.attempt, delivery.crashes) == (1, 0)
    assert own_nats.api("STREAM.INFO.KV_streamfw")["state"]["messages"] == 1, "only when the group was left"


@pytest.mark.parametrize("order", [None, "key"])
async def test_messages_that_are_lost_on_their_way_come_first_and_use_no_attempt(own_nats, order):
    async with (
        Proxy.to_tcp("127.0.0.1", own_nats.port) as proxy,
        member_of(broker_of(own_nats.url_at(proxy.port)), ordered_by=order) as member,
    ):
        await member.send("orders", b"held", key="k")
        await member.take(1)
        await member.send("orders", b"unheard", *[b"later"] * 5, key="k")
        lost = proxy.lose_answer(answer=b"unheard")
        taken = await member.take(6)
        assert lost.is_set()
    assert [(one.body, one.attempt) for one in taken] == [(b"unheard", 1), *[(b"later", 1)] * 5]


async def test_a_retry_whose_confirm_is_lost_is_not_taken_from_its_next_process(own_nats):
    async with (
        Proxy.to_tcp("127.0.0.1", own_nats.port) as proxy,
        member_of(broker_of(own_nats.url_at(proxy.port))) as first,
        member_of(broker_of(own_nats)) as second,
    ):
        await first.send("orders", b"x")
        taken = await first.take(1)
        proxy.lose_answer(request=b"-NAK")
        with pytest.raises(BrokerUnavailable, match="broke"):
            await first.source.settle([Settlement(taken[0], Retry(0))])
        (again,) = await second.take(1)
        assert await first.settle(taken, Retry(0)) == []
        (status,) = await first.connection.queues()
    assert (again.attempt, status.waiting, status.in_work) == (2, 0, 1)


@pytest.mark.parametrize("outcome", [Retry(0), RELEASE], ids=["retry", "release"])
async def test_a_lost_confirm_takes_nothing_from_a_process_that_has_not_written_its_note_yet(own_nats, outcome):
    async with (
        Proxy.to_tcp("127.0.0.1", own_nats.port) as proxy,
        member_of(broker_of(own_nats.url_at(proxy.port))) as first,
        other_client(own_nats) as second,
    ):
        pull = f"$JS.API.CONSUMER.MSG.NEXT.{STREAM}.{GROUP}"
        await first.send("orders", b"returned")
        taken = await first.take(1)
        proxy.lose_answer(request=b"-NAK")
        with pytest.raises(BrokerUnavailable, match="broke"):
            await first.source.settle([Settlement(taken[0], outcome)])
        pulled = await second.subscribe(second.new_inbox())
        await second.publish(pull, b"2", reply=pulled.subject)
        assert (await pulled.next_msg(60)).data == b"returned"

        assert await first.settle(taken, outcome) == []
        await first.send("orders", b"next")
        assert (await pulled.next_msg(60)).data == b"next"


async def test_a_release_that_is_lost_on_its_way_keeps_the_order_and_uses_no_attempt(own_nats):
    async with (
        Proxy.to_tcp("127.0.0.1", own_nats.port) as proxy,
        member_of(broker_of(own_nats.url_at(proxy.port)), ordered_by="key") as member,
    ):
        await member.send("orders", b"released", b"later", key="k")
        taken = await member.take(1)
        proxy.forget(at=b"-NAK")
        releasing = asyncio.create_task(member.source.settle([Settlement(taken[0], RELEASE)]))
        await eventually(lambda: proxy.has_forgotten)
        proxy.cut()
        with pytest.raises(BrokerUnavailable, match="broke"):
            await releasing
        assert await member.settle(taken, RELEASE) == []
        (again,) = await member.take(1)
    assert (again.body, again.attempt) == (b"released", 1)


async def test_a_restart_keeps_the_backlog_of_an_idle_group(own_nats):
    async with member_of(broker_of(own_nats), group="absent"):
        pass
    async with member_of(broker_of(own_nats)) as member:
        await member.send("orders", *[b"x"] * 5)
        await member.acknowledge(await member.take(5))

    for _ in range(10):  # the loss needs the idle group first in the server's random order, as in 7 of 8 starts
        own_nats.stop()
        own_nats.start()
    assert own_nats.api(f"STREAM.INFO.{STREAM}")["state"]["messages"] == 5


async def test_an_ordered_group_goes_on_although_the_server_waits_for_deleted_messages(own_nats, monkeypatch):
    """A crash can lose acknowledgements, although the stream has deleted their messages. 2.10.27 needs our help."""
    monkeypatch.setattr(pulls, "_SILENCE_SECONDS", 0.5)
    consumers = own_nats.home / "data" / "jetstream" / "$G" / "streams" / STREAM / "obs"
    async with member_of(broker_of(own_nats), ordered_by="key") as member:
        await member.send("orders", b"unfinished", b"finished", b"finished")
        _, *finished = await member.take(3)
        own_nats.stop()
        shutil.copytree(consumers, own_nats.home / "synced")
        own_nats.start()
        await member.acknowledge(finished)
    own_nats.stop()
    shutil.copytree(own_nats.home / "synced", consumers, dirs_exist_ok=True)
    own_nats.start()
    for _ in range(2):  # the second member finds only deleted messages in its sweep
        async with member_of(broker_of(own_nats), ordered_by="key") as member:
            assert bodies(await member.take(1)) == [b"unfinished"]


async def test_a_member_that_closed_during_an_outage_frees_the_lock_after_it(own_nats):
    async with Proxy.to_tcp("127.0.0.1", own_nats.port) as proxy:
        behind_proxy = broker_of(own_nats.url.replace(f":{own_nats.port}", f":{proxy.port}"))
        async with member_of(behind_proxy, ordered_by="key") as first:
            await first.send("orders", b"1")
            await first.take(1)
            await proxy.refuse()
            proxy.cut()
            await first.source.close()
            await proxy.listen()
            async with member_of(broker_of(own_nats), ordered_by="key") as second:
                assert bodies(await second.take(1)) == [b"1"]


async def test_a_sweep_takes_no_message_from_a_process_that_joins(own_nats, monkeypatch):
    sweep, is_due, may_sweep = GapRecovery._sweep, asyncio.Event(), asyncio.Event()

    async def late_sweep(*arguments):
        is_due.set()
        await may_sweep.wait()
        await sweep(*arguments)

    monkeypatch.setattr(GapRecovery, "_sweep", late_sweep)
    async with member_of(broker_of(own_nats)) as first:
        await first.send("orders", b"old")
        await first.settle(await first.take(1), RELEASE)
        await first.source._puller.finish()
        recovering = asyncio.create_task(first.source._recovery.run(await first.source._lease.checked_wire()))
        await is_due.wait()
        async with member_of(broker_of(own_nats)) as second:
            taking = asyncio.create_task(second.take(1))
            await asyncio.wait([taking], timeout=0.5)
            may_sweep.set()
            await recovering
            assert bodies(await taking) == [b"old"]
            await first.send("orders", b"new")
            assert bodies(await first.take(1)) == [b"new"]
