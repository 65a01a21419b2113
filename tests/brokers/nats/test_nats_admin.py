"""What operators see and change.

tests/generated/guarantees and tests/generated/operations compare that with the other brokers.
"""

import asyncio

import pytest

from streamfw import Retry
from streamfw.broker import Subscription
from streamfw.brokerkit import RELEASE, dead_letter_headers
from streamfw.discarding import discard, purge
from streamfw_nats import jetstream
from tests.core.kept_broker import runner
from tests.helpers import eventually

from .kit import GROUP, STREAM, bodies, broker_of, has_counted, member_of, outgoing


async def counts(connection):
    return {one.group: (one.waiting, one.delayed, one.in_work) for one in await connection.queues() if one.group}


async def test_a_retry_is_listed_with_its_error_and_can_be_started_early(own_nats):
    async with member_of(broker_of(own_nats)) as member:
        connection, subscription = member.connection, member.subscription
        sent = await member.send("orders", b"retried", b"released", b"running", b"unread")
        retried, released, _ = await member.take(3)
        retried.last_error = "ValueError: out of tea"
        await member.settle([retried], Retry(600))
        await member.settle([released], RELEASE)
        assert await counts(connection) == {"default": (2, 1, 1)}
        assert bodies(await connection.peek(subscription)) == [b"released", b"unread", b"retried"]
        (retry,) = await connection.retries(subscription)
        assert (retry.message_id, retry.attempt, retry.error) == (sent[0], 2, "ValueError: out of tea")
        assert await connection.retry_now(subscription, sent) == 1
        taken = {one.body: one.attempt for one in await member.take(3)}
        assert taken == {b"retried": 2, b"released": 1, b"unread": 1}
        assert await counts(connection) == {"default": (0, 0, 4)}


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("requests", "max_listed", "expected"),
    [
        ([("PURGE", {"seq": 3})], 100, (3, 1, 1)),
        ([("PURGE", {"keep": 1})], 100, (1, 0, 0)),
        ([("MSG.DELETE", {"seq": sequence}) for sequence in (2, 4, 6)], 100, (1, 2, 1)),
        ([("MSG.DELETE", {"seq": sequence}) for sequence in (2, 4, 6)], 0, (1, 2, 1)),
    ],
)
async def test_messages_that_another_client_has_deleted_do_not_count(
    own_nats, monkeypatch, requests, max_listed, expected
):
    monkeypatch.setattr(jetstream, "_MAX_LISTED_DELETIONS", max_listed)
    async with member_of(broker_of(own_nats)) as member:
        await member.send("orders", *[b"retried"] * 3, b"released", b"running")
        *retried, released, _ = await member.take(5)
        await member.source.stop()
        await member.settle(retried, Retry(600))
        await member.settle([released], RELEASE)
        await member.send("orders", b"unread", b"unread")
        await has_counted(own_nats, STREAM, GROUP, 2)
        for action, body in requests:
            assert "error" not in own_nats.api(f"STREAM.{action}.{STREAM}", body)

        def has_noticed():
            info = own_nats.api(f"CONSUMER.INFO.{STREAM}.{GROUP}")
            return info["num_pending"] + info["num_ack_pending"] == sum(expected)

        await eventually(has_noticed)
        assert await counts(member.connection) == {"default": expected}


async def test_a_discard_and_a_purge_leave_the_other_group_its_messages(own_nats):
    broker = broker_of(own_nats)
    async with member_of(broker) as member, member_of(broker, group="other") as other:
        connection, subscription = member.connection, member.subscription
        sent = await member.send("orders", *[b"%d" % number for number in range(700)])
        assert (await discard(connection, subscription, sent[3])).count == 1
        taken = await member.take(4)
        assert [(one.body, one.attempt) for one in taken] == [(b"0", 1), (b"1", 1), (b"2", 1), (b"4", 1)]
        await member.settle(taken[:1], Retry(600))
        removed = await purge(connection, subscription)
        assert (removed.count, removed.claimed) == (696, 3)
        assert await counts(connection) == {"default": (0, 0, 3), "other": (700, 0, 0)}
        await member.close()
        await other.close()
        assert [await connection.withdraw("orders", group) for group in ("default", "other", "gone")] == [3, 700, 0]
    assert own_nats.api("STREAM.NAMES")["streams"] == ["KV_streamfw"]
    assert own_nats.api("STREAM.INFO.KV_streamfw")["state"]["messages"] == 0


async def test_the_commands_for_dead_letters(own_nats, monkeypatch):
    monkeypatch.setenv("COLUMNS", "200")  # so that no cell is wrapped

    async def command(*words):
        code, out, error = await asyncio.to_thread(runner(), *words, "--broker", own_nats.url)
        assert code == 0, error
        assert own_nats.password not in out + error
        return out

    broker = broker_of(own_nats)
    async with member_of(broker) as member, member_of(broker, group="other"):
        headers = dead_letter_headers(outgoing("").headers, "out of tea", "ValueError", "orders", "default", 3)
        first, second = await member.send("orders.dead", b"1", b"2", headers=headers)
        assert "orders.dead" in await command("status")
        assert "out of tea" in await command("dlq", "list", "orders.dead")
        assert "out of tea" in await command("dlq", "show", "orders.dead", "--id", first)
        await command("dlq", "requeue", "orders.dead", "--id", first)
        await command("dlq", "purge", "orders.dead", "--id", second, "--yes")
        assert await counts(member.connection) == {"default": (1, 0, 0), "other": (0, 0, 0)}
        assert await member.connection.peek(Subscription("orders", "other")) == []
        assert await member.connection.peek(Subscription("orders.dead", "")) == []
        assert bodies(await member.take(1)) == [b"1"]
