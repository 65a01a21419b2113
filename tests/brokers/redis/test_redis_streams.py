"""Leases, trimming, order and foreign clients on a stream."""

import asyncio
import json
import sys

import pytest

from streamfw import App, DeadLetter, Retry
from streamfw.broker import Settlement, Subscription
from streamfw.errors import BrokerUnavailable, LeaseLost, NotPutBack, SettleBlocked
from streamfw.message import ERROR_TYPE, Headers
from streamfw.outcome import ACK, RELEASE
from streamfw.testing.conformance._kit import bodies, ids, numbered
from streamfw_redis.client import RedisClient
from streamfw_redis.consume import scripts, standby
from streamfw_redis.errors import Cut
from streamfw_redis.layout import script_keys
from tests.helpers import eventually

from .kit import broker_of, calls, expire, member

QUIET = 0.3


async def test_only_what_every_group_has_finished_is_trimmed(own_redis, client):
    async with member(own_redis, "quick") as quick, member(own_redis, "slow") as slow:
        client.xgroup_create("orders", "foreign", "0")
        await quick.send("orders", *numbered(100))
        await quick.acknowledge(await quick.take(100))
        taken = await slow.take(100)
        await slow.acknowledge(taken[:40] + taken[41:])
        await quick.expect_nothing(QUIET)
        assert client.xlen("orders") == 100, "the foreign group has read nothing"
        client.xreadgroup("foreign", "one", {"orders": ">"}, noack=True)
        await eventually(lambda: client.xlen("orders") == 60)
        assert await slow.settle(taken[40:41], Retry(3600)) == []
        assert client.xlen("orders") == 0, "a waiting retry holds nothing back"
        assert [one.delayed for one in await slow.connection.queues()] == [0, 0, 1]


async def test_trimming_compares_ids_as_numbers(own_redis, client):
    entries = [b"9-8", b"9-9", b"9-10", b"9-99", b"9-100", b"10-0", b"99-5", b"100-0"]
    trim = {"trim": True}
    async with member(own_redis, "one", settings=trim) as one, member(own_redis, "two", settings=trim) as two:
        for entry in entries:
            client.xadd("orders", {"body": "0"}, id=entry)
        groups = [(one, await one.take(len(entries))), (two, await two.take(len(entries)))]
        for place in range(len(entries)):
            for finished, (group, taken) in enumerate(groups):
                await group.acknowledge([taken[place]])
                assert [entry for entry, _ in client.xrange("orders")] == entries[place + finished :]
            groups.reverse()


async def test_trimming_can_be_switched_off(own_redis, client):
    async with member(own_redis, settings={"trim": False}) as one:
        await one.send("orders", *numbered(3))
        await one.acknowledge(await one.take(3))
        await one.close()
        await one.connection.withdraw("orders", "default")
    assert client.xlen("orders") == 3


async def test_a_retry_is_seen_by_its_group_alone_and_survives_the_server(own_redis):
    async with member(own_redis, "fails") as fails, member(own_redis, "works") as works:
        await fails.send("orders", b"x", key="k", headers=Headers({"a": "b"}))
        await works.acknowledge(await works.take(1))
        (first,) = await fails.take(1)
        first.body = b"as middleware has decrypted it"
        await fails.settle([first], Retry(0.1))
        own_redis.kill()
        own_redis.start()
        (second,) = await fails.take(1)
        await fails.settle([second], Retry(0, counted=False))
        (third,) = await fails.take(1)
        assert (second.attempt, third.attempt, third.body) == (2, 2, b"x")
        for field in ("message_id", "key", "headers", "timestamp"):
            assert getattr(third, field) == getattr(first, field)
        await works.expect_nothing(QUIET)


async def test_expired_entries_are_taken_over_and_count(own_redis, client):
    async with member(own_redis) as dead, member(own_redis) as heir:
        sent = await dead.send("orders", *numbered(3))
        old = await dead.take(3)
        await heir.expect_nothing(QUIET)
        expire(client)
        new = await heir.take(3)
        assert (ids(new), [one.attempt for one in new]) == (sent, [2, 2, 2])
        errors = await dead.source.settle([Settlement(old[0], DeadLetter("late")), Settlement(old[1], ACK)])
        assert [(type(error), error.delivery) for error in errors] == [(LeaseLost, old[0])]
        assert (client.exists("orders.dead"), client.xpending("orders", "default")["pending"]) == (0, 2)


async def test_a_renewal_resets_the_idle_time_and_counts_no_attempt(own_redis, client):
    async with member(own_redis) as slow:
        await slow.send("orders", b"x")
        (entry,) = await slow.take(1)
        expire(client)
        entry.claim.until -= 300
        assert await slow.source._renewer.renew()
        (pending,) = client.xpending_range("orders", "default", "-", "+", 1)
        assert (pending["time_since_delivered"] < 600_000, pending["times_delivered"]) == (True, 1)


async def test_a_handler_may_take_longer_than_the_lease(own_redis):
    async with member(own_redis, settings={"lease": 5}) as slow, member(own_redis) as other:
        await slow.send("orders", b"x")
        taken = await slow.take(1)
        await other.expect_nothing(12)
        await slow.acknowledge(taken)


async def test_the_lease_of_the_owner_counts_and_not_that_of_the_taker(own_redis, client):
    async with member(own_redis) as owner, member(own_redis, settings={"lease": 1}) as hasty:
        await owner.send("orders", b"x")
        (entry,) = await owner.take(1)
        (pending,) = client.xpending_range("orders", "default", "-", "+", 1)
        client.xclaim("orders", "default", pending["consumer"], 0, [entry.id], idle=10_000, justid=True)
        await hasty.expect_nothing(QUIET)


KILLER = """
import os, sys
from streamfw import App
from streamfw_redis import RedisBroker

app = App(name="shop", broker=RedisBroker(sys.argv[1], lease=600, poll=0.05))

@app.subscriber("orders", workers=4, attempts=2)
async def ship(number: int):
    if number == 5:
        os._exit(9)
    os.write(1, b"%d " % number)

app.run()
"""


@pytest.mark.long
async def test_a_message_that_kills_its_process_becomes_the_only_dead_letter(own_redis, client):
    handled = set()
    async with App(broker=broker_of(own_redis)).running() as app:
        await app.publish_many("orders", range(20))
        for _ in range(10):
            pipe = asyncio.subprocess.PIPE
            process = await asyncio.create_subprocess_exec(sys.executable, "-c", KILLER, own_redis.url, stdout=pipe)
            try:
                await eventually(lambda process=process: process.returncode or not client.xlen("orders"))
            finally:
                if process.returncode is None:
                    process.kill()
                handled |= set(map(int, (await process.communicate())[0].split()))
            if process.returncode != 9:
                break
            expire(client, "shop")
        letters = await (await app.connection().dead_letters("orders.dead")).list()
    assert [(letter.body, letter.headers[ERROR_TYPE]) for letter in letters] == [(b"5", "ProcessDied")]
    assert handled == set(range(20)) - {5}
    assert not list(client.scan_iter("streamfw:recovered:*"))


async def test_a_claim_whose_answer_is_lost_costs_no_attempt_and_is_not_overtaken(own_redis, monkeypatch):
    run, cut = RedisClient.run, []

    async def losing(self, script, *arguments):
        answer = await run(self, script, *arguments)
        if script is scripts.CLAIM and not cut:
            cut.append((script, *arguments))
            raise Cut("no answer")
        return answer

    async with member(own_redis, ordered_by="key") as one:
        sent = await one.send("orders", *numbered(4), key="k")
        monkeypatch.setattr(RedisClient, "run", losing)
        taken = await one.take(2)
        late = await run(one.connection._client, *cut[0])
        assert late[:2] == [[], []], "the same claim, arriving late, takes nothing"
        taken += await one.take(2)
        assert (ids(taken), {entry.attempt for entry in taken}) == (sent, {1})


async def test_an_ordered_source_loses_all_entries_with_one(own_redis):
    async with member(own_redis, ordered_by="key") as one:
        sent = await one.send("orders", *numbered(3), key="k")
        first, second = await one.take(1) + await one.take(1)
        first.claim.until = 0.0
        one.source._check_leases()
        again = await one.take(3)
        assert first.lost and second.lost
        assert (ids(again), [entry.attempt for entry in again]) == (sent, [2, 2, 1])


async def test_attempts_in_the_process_are_stored(own_redis, client):
    async with member(own_redis, ordered_by="key") as first, member(own_redis, ordered_by="key") as second:
        await first.send("orders", b"x", key="k")
        (entry,) = await first.take(1)
        await second.expect_nothing(0)
        await eventually(lambda: "standing by" in second.source.health().detail)
        entry.attempt = 4
        first.source.note_attempt(entry)
        await first.close()
        assert (await second.take(1))[0].attempt == 4


async def test_a_backlog_passes_no_script_but_returned_entries_come_first(own_redis, client, monkeypatch):
    monkeypatch.setattr("streamfw_redis.consume.source._PLAIN_READ_SECONDS", 600)
    async with member(own_redis) as one:
        sent = await one.send("orders", *numbered(1000))
        await one.acknowledge(await one.take(100))
        client.config_resetstat()
        for _ in range(5):
            await one.acknowledge(await one.take(100))
        assert {"xreadgroup": 5, "xack": 5}.items() <= calls(client).items()
        assert not calls(client).keys() & {"eval", "evalsha"}
        await one.settle(await one.take(1), RELEASE)
        assert ids(await one.take(400)) == sent[600:]


async def test_large_bodies_behind_small_ones_stay_within_the_budget(own_redis):
    async with member(own_redis) as one:
        await one.send("orders", *numbered(20), *[bytes(100_000)] * 20)
        count = 0
        while count < 40:
            taken = await one.poll(60, limit=10, max_bytes=700_000)
            assert 0 < sum(map(len, bodies(taken))) <= 700_000
            count += len(taken)


async def test_a_new_message_needs_no_poll(own_redis, client):
    async with member(own_redis, settings={"poll": 600}) as one:
        for body in numbered(3):
            await one.expect_nothing(0.05)
            client.xadd("orders", {"body": body})
            assert bodies(await one.take(1)) == [body]


async def test_returned_entries_need_no_poll(own_redis):
    async with member(own_redis) as busy, member(own_redis, settings={"poll": 600}) as free:
        sent = await busy.send("orders", *numbered(2))
        taken = await busy.take(2)
        await free.expect_nothing(0.05)
        await busy.settle(taken[:1], RELEASE)
        assert ids(await free.take(1)) == sent[:1]
        await free.expect_nothing(0.05)
        await busy.close()
        assert ids(await free.take(1)) == sent[1:]


async def test_many_subscribers_share_a_few_connections(own_redis, client):
    app, names = (
        App(name="default", broker=broker_of(own_redis, poll=600)),
        [f"orders{number}" for number in range(158)],
    )
    handled, go_on = asyncio.Queue(), asyncio.Event()

    async def ship(number: int) -> None:
        handled.put_nowait(number)
        if number < 0:
            await go_on.wait()

    for name in names:
        app.subscriber(name, workers=1)(ship)
    before = client.info("stats")["total_connections_received"]
    async with app.running():
        await app.publish_many(names[0], [-1] * 500)
        assert await handled.get() == -1
        await asyncio.gather(*[app.publish_many(name, range(3)) for name in names[1:]])
        await eventually(lambda: handled.qsize() == 3 * 157)
        await app.publish(names[1], 0)
        await eventually(lambda: handled.qsize() == 3 * 157 + 1)
        go_on.set()
        await eventually(lambda: handled.qsize() == 3 * 157 + 500)
    assert client.info("stats")["total_connections_received"] - before <= 5


async def test_a_message_for_an_idle_source_costs_one_blocking_read(own_redis, client):
    async with member(own_redis, settings={"poll": 600}) as one:
        other = await one.connection.open(Subscription("other"))
        fetching = asyncio.create_task(other.fetch(1, 1000))
        watcher = one.connection._watcher

        def is_idle():
            watched = len(watcher._read_positions) == 7 and not watcher._woken and len(watcher._tasks.tasks) == 1
            return watched and client.info("clients")["blocked_clients"]

        await one.expect_nothing(0)
        await eventually(is_idle)
        client.config_resetstat()
        for body in numbered(10):
            client.xadd("orders", {"body": body})
            await one.acknowledge(await one.take(1))
            await one.expect_nothing(0)
            await eventually(is_idle)
        assert (calls(client)["xread"], calls(client)["xadd"]) in ((10, 10), (11, 10))  # one may be counted at its end
        await other.stop()
        await fetching


def lose_to_a_rival(client):
    """Add an entry that another consumer claims in the same step."""
    step = client.pipeline().xadd("orders", {"body": "0"}).xreadgroup("default", "rival", {"orders": ">"}, noack=True)
    step.execute()


async def let_it_stand_by(one, client):
    await one.expect_nothing(0)
    for lost in range(standby.LOSSES_UNTIL_STANDBY):
        await eventually(lambda: one.connection._watcher._positions and one.source.reader._lost_races == lost)  # noqa: B023
        lose_to_a_rival(client)
    await eventually(lambda: one.connection._standby._positions)


async def test_a_source_that_keeps_losing_is_not_woken_by_entries(own_redis, client, monkeypatch):
    monkeypatch.setattr(standby, "CHECK_INTERVAL", 600)
    async with member(own_redis, settings={"poll": 600}) as one:
        await let_it_stand_by(one, client)
        client.config_resetstat()
        for _ in range(20):
            lose_to_a_rival(client)
            await one.expect_nothing(0.005)
        assert "evalsha" not in calls(client) and calls(client).get("xread", 0) <= 1

        one.source.wake()  # as its poll does
        await eventually(lambda: one.source.reader._lost_races == standby.LOSSES_UNTIL_STANDBY + 1)
        one.source.wake()
        await eventually(lambda: not one.connection._standby._positions)  # because the stream has become quiet
        client.xadd("orders", {"body": "1"})
        assert bodies(await one.take(1)) == [b"1"]


async def test_a_source_that_stands_by_races_again_after_some_polls(own_redis, client, monkeypatch):
    monkeypatch.setattr(standby, "CHECK_INTERVAL", 600)
    async with member(own_redis, settings={"poll": 600}) as one:
        await let_it_stand_by(one, client)
        for polls in range(standby.MAX_STANDBY_POLLS):
            await eventually(lambda: one.source.reader._lost_races == standby.LOSSES_UNTIL_STANDBY + polls)  # noqa: B023
            lose_to_a_rival(client)
            one.source.wake()
        await eventually(lambda: not one.connection._standby._positions)


@pytest.mark.parametrize("alone", [False, True])
async def test_a_winner_that_keeps_failing_stands_by_unless_it_is_alone(own_redis, client, alone):
    async with member(own_redis) as other:
        if alone:
            await other.close()
        async with member(own_redis, settings={"poll": 600}) as one:
            one.source.pump.results = (0, 3)
            await one.expect_nothing(0)
            await eventually(lambda: one.connection._standby._positions or one.connection._watcher._positions)
            assert bool(one.connection._standby._positions) != alone
            client.xadd("orders", {"body": "1"})
            assert bodies(await one.take(1)) == [b"1"]


@pytest.mark.parametrize("left", ["a new entry", "a returned entry", "an entry after a cut"])
async def test_a_source_that_stands_by_takes_what_the_others_leave(own_redis, client, left):
    async with member(own_redis) as other:
        if left == "a returned entry":
            await other.send("orders", b"1")
            taken = await other.take(1)
        await other.source.stop()
        async with member(own_redis, settings={"poll": 600}) as one:
            await let_it_stand_by(one, client)
            if left == "an entry after a cut":
                client.client_kill_filter(_type="normal", skipme=True)
            if left == "a returned entry":
                await other.settle(taken, RELEASE)
            else:
                client.xadd("orders", {"body": "1"})
            assert bodies(await one.take(1)) == [b"1"]


@pytest.mark.parametrize("alone", [False, True])
async def test_a_busy_process_fetches_ahead_only_if_it_is_alone(own_redis, client, alone):
    app, begun, released = App(name="default", broker=broker_of(own_redis, poll=600)), [], asyncio.Event()

    @app.subscriber("orders", prefetch=4)
    async def sell(number: int):
        begun.append(number)
        await released.wait()

    def is_all_claimed():
        (group,) = client.xinfo_groups("orders")
        return group["last-delivered-id"] == client.xinfo_stream("orders")["last-generated-id"]

    async with member(own_redis) as other:  # it claims nothing, because nobody fetches
        if alone:
            await other.close()
        async with app.running():
            await eventually(lambda: app.connection()._watcher._positions)
            await app.publish("orders", 1)
            await eventually(lambda: begun)
            await app.publish("orders", 2)
            try:
                await (eventually(is_all_claimed) if alone else asyncio.sleep(QUIET))
                assert is_all_claimed() == alone
            finally:
                released.set()
            await eventually(lambda: begun == [1, 2])


async def test_entries_of_other_clients(own_redis, client):
    client.xadd("orders", {"id": 7, "item": b"t\xffa"}, id="5-1")
    client.xadd("orders", {"tenant": "acme", "body": "1", "streamfw-attempts": "-x", "streamfw-headers": b"\xc1"})
    client.xadd("orders", {"body": "2", "id": b"\xff", "key": b"\xfe"}, id=f"{2**63}-{2**63}")
    async with member(own_redis, dead_letter="orders.dead") as one:
        taken = flat, odd, binary = await one.take(3)
        assert (json.loads(flat.body), flat.message_id) == ({"id": "7", "item": "t\udcffa"}, "orders-5-1")
        assert (odd.attempt, odd.headers.pairs) == (1, (("streamfw-headers", b"\xc1"), ("tenant", b"acme")))
        assert (binary.message_id, binary.key) == ("\udcff", "\udcfe")
        await one.settle(taken, DeadLetter("no"))
        client.xadd("orders.dead", {"straight": "in"})
        with pytest.raises(NotPutBack, match="1 dead letters stay") as refusal:
            await (await one.connection.dead_letters("orders.dead")).requeue()
        assert refusal.value.done == 3
        back = await one.take(3)
        assert (ids(back), bodies(back)) == (ids(taken), bodies(taken))


async def test_entries_that_another_client_has_deleted_are_passed_over(own_redis, client):
    async with member(own_redis) as one:
        await one.send("orders", *numbered(3))
        taken = await one.take(3)
        await one.settle(taken, RELEASE)
        client.xdel("orders", taken[0].id)
        await one.acknowledge(await one.take(2))
        assert client.xpending("orders", "default")["pending"] == 0


async def test_groups_come_back_after_the_server_has_lost_its_data(own_redis, client):
    async with member(own_redis, "one") as one, member(own_redis, "two") as two:
        await one.send("orders", b"gone")
        taken = await one.take(1)
        client.flushall()
        client.script_flush()
        assert [type(error) for error in await one.settle(taken, Retry(0))] == [LeaseLost]
        with pytest.raises(BrokerUnavailable, match="has lost a stream or its group"):
            await one.source.fetch(1, 1000)
        await one.send("orders", b"new")
        assert bodies(await one.take(1) + await two.take(1)) == [b"new", b"new"]


async def test_a_dead_letter_waits_while_its_key_holds_something_else(own_redis, client):
    client.set("orders.dead", "a cache")
    async with member(own_redis, dead_letter="orders.dead") as one:
        await one.send("orders", b"x")
        taken = await one.take(1)
        assert [type(error) for error in await one.settle(taken, DeadLetter("no"))] == [SettleBlocked]
        assert "WRONGTYPE" in one.source.health().detail
        client.delete("orders.dead")
        assert await one.settle(taken, DeadLetter("no")) == []
        assert client.xlen("orders.dead") == 1


async def test_status_peek_and_forget(own_redis, client):
    async with member(own_redis, "other"), member(own_redis) as one:
        sent = await one.send("orders", *numbered(5))
        await one.send("orders", b"later", delay=3600)
        await one.send("ordres", b"misspelt")
        taken = await one.take(3)
        await one.settle(taken[:1], RELEASE)
        await one.settle(taken[1:2], Retry(3600))
        found = await one.connection.queues()
        assert [(q.name, q.group, q.waiting, q.delayed, q.in_work, q.consumers) for q in found] == [
            ("orders", "default", 3, 2, 1, 1),
            ("orders", "other", 5, 1, 0, 1),
            ("ordres", "", 1, 0, 0, 0),
        ]
        peeked = await one.connection.peek(one.source.subscription)
        assert ids(peeked[:3]) == [sent[0], *sent[3:]]
        assert [message.body for message in peeked[3:]] == [b"later", taken[1].body]
    async with broker_of(own_redis).connect() as connection:
        gone = [await connection.withdraw(q.name, q.group) for q in found]
    assert (gone, client.keys()) == ([6, 6, 1], [b"streamfw:sequence"])


async def test_the_entries_of_a_killed_process_wait_when_their_leases_end(own_redis, client):
    async with member(own_redis) as dead:

        async def counts():
            (queue,) = await dead.connection.queues()
            return queue.waiting, queue.in_work, len(await dead.connection.peek(Subscription("orders", "default")))

        await dead.close()
        await dead.send("orders", *numbered(2))
        client.xreadgroup("default", "killed", {"orders": ">"})
        client.hset(script_keys("orders", "default")[2], "killed", json.dumps([1, 600_000, 1]))
        assert await counts() == (0, 2, 0)
        expire(client)
        assert await counts() == (2, 0, 2)


async def test_names_and_groups_that_are_equal_when_joined(own_redis):
    async with member(own_redis, "c", name="a:b") as one, member(own_redis, "b:c", name="a") as two:
        assert not set(one.source.reader.table.keys) & set(two.source.reader.table.keys)


async def test_after_a_loss_of_data_nothing_is_trimmed_before_the_other_groups_are_back(own_redis, client):
    async with member(own_redis, "quick") as quick, member(own_redis, "slow") as slow:
        client.flushall()
        await quick.source.reopen()
        await quick.send("orders", b"new")
        await quick.settle(await quick.take(1), ACK)
        assert client.xlen("orders") == 1
        assert bodies(await slow.take(1)) == [b"new"]


@pytest.mark.parametrize("known", [True, False])
async def test_a_group_that_returns_as_a_new_process_after_a_loss_of_data_misses_nothing(own_redis, client, known):
    async with member(own_redis, "running") as running:
        async with member(own_redis, "away"):
            if known:
                await running.source.reader.table.sweep()
        client.flushall()
        sent = await running.send("orders", *numbered(5))
        await running.source.reopen()
        if known:
            client.delete("streamfw:untrimmed:orders")  # five minutes later
        await running.settle(await running.take(5), ACK)
        async with member(own_redis, "away") as returned:
            assert ids(await returned.take(5)) == sent


async def test_a_crash_costs_a_waiting_key_neither_an_attempt_nor_its_pause(own_redis, client):
    async with member(own_redis, ordered_by="key") as first, member(own_redis, ordered_by="key") as second:
        await first.send("orders", b"retry", b"behind", key="k")
        await first.send("orders", b"running", key="other")
        entry, _, _ = await first.take(3)
        entry.attempt, first.source.pump.pause_left = 2, lambda delivery: 3600
        await first.source.reader.table.store_attempts([entry])
        expire(client)
        again = []
        while len(again) < 3:
            again += await second.take(1)
            await second.acknowledge(again[-1:])
        assert [(one.attempt, one.recovered) for one in again] == [(2, 0), (1, 0), (2, 1)]
        assert [one.pause > 1800 for one in again] == [True, False, False]
