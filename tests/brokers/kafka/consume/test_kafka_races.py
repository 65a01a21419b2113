"""A source meets a rebalance, a commit or a close at an exact moment. It has no server, and runs in virtual time."""

import asyncio
from types import SimpleNamespace

import pytest
from aiokafka import TopicPartition

from streamfw.broker import Settlement, Subscription
from streamfw.contracts.subscription import NoPump
from streamfw.contracts.supervisor import Supervisor
from streamfw.errors import BrokerClosed
from streamfw.outcome import ACK
from streamfw_kafka.consume.group_joiner import GroupJoiner
from streamfw_kafka.consume.membership import Membership
from streamfw_kafka.consume.source import KafkaSource
from streamfw_kafka.protocol.attempts import AttemptNotes
from streamfw_kafka.settings import parse_settings
from tests.brokers.kafka.kafka_apps import offsets
from tests.virtual_time import in_virtual_time, moment, now, started

FIRST = TopicPartition("orders", 0)
SECOND = TopicPartition("orders", 1)
END = 3  # of each partition
AMPLE = 10**9  # bytes
SETTINGS = parse_settings("kafka://127.0.0.1:1", commit_every=0.1, session_timeout=6.0, heartbeat=1.0)


class Consumer:
    """Stands in for `GroupConsumer`. `commits` has the group's offset and text of each partition.

    `before_read` and `before_commit` are awaited once, within the next such call.
    """

    has_large_headers = False

    is_coordinating = is_fetching = is_heartbeating = True
    throttled = heartbeat_count = 0

    def __init__(self, commits):
        self.commits = commits
        self.generation = 1
        self.positions = {}
        self.before_read = None
        self.before_commit = None
        self.has_left = False
        self.assignment_requested_at = now()
        self._client = SimpleNamespace(send=None)

    async def getmany(self, *partitions, timeout_ms, max_records):
        if step := self.before_read:
            self.before_read = None
            await step()
        for tp, position in self.positions.items():
            if position < END and (tp in partitions or not partitions):
                self.positions[tp] = min(END, position + max_records)
                return {tp: self.convert_records(tp, map(record, range(position, self.positions[tp])))}
        await asyncio.sleep(timeout_ms / 1000)
        return {}

    async def commit_once(self, offsets, seconds, texts):
        if step := self.before_commit:
            self.before_commit = None
            await step()
        self.commits.update({tp: (offset, texts[tp]) for tp, offset in offsets.items()})

    async def committed_offsets(self, partitions, stable):
        return dict(self.commits)

    async def leave_and_close(self, seconds):
        self.has_left = True

    def seek(self, tp, offset):
        self.positions[tp] = offset

    def next_offset(self, tp):
        return self.positions.get(tp)

    def last_fetch(self, tp):
        return now(), END

    def _do_nothing(self, *arguments): ...

    adjust_fetch_wait = count_behind_transaction = interrupt = mark_polled = _do_nothing
    raise_errors = set_assignor_generation = _do_nothing


def record(offset):
    return SimpleNamespace(offset=offset, value=b"x", key=None, timestamp=0, headers=())


class Pump(NoPump):
    is_paused = False

    def hold(self):
        self.is_paused = True

    def release(self, drop=None):
        self.is_paused = False
        return ()


class Group(GroupJoiner):
    """Gives each new member the partition `FIRST`. `holder` is the member's name in commits."""

    def __init__(self, holder=""):
        self.pump = Pump()
        subscription = Subscription("orders", "shop", ordered_by="key", workers=8, pump=self.pump)
        super().__init__(subscription, SETTINGS, SimpleNamespace(tasks=Supervisor()), publish=None)
        self.holder = holder
        self.commits = {FIRST: (0, ""), SECOND: (0, "")}

    async def join(self, owner):
        self.consumer = Consumer(self.commits)
        self.member = Membership(self.consumer, self.subscription, SETTINGS, start_offsets=None, holder=self.holder)
        await asyncio.sleep(0.01)
        await self.member.take_over([FIRST])
        return self.member

    async def open(self):
        source = KafkaSource(self)
        await source.reopen()
        await moment()  # for the first commit
        return source

    async def revoke(self):
        await self.member.on_partitions_revoked(set(self.member.partitions))

    async def assign(self, *partitions):
        self.consumer.generation += 1
        self.consumer.positions = {}
        await self.member.on_partitions_assigned(set(partitions))

    def seen_by_next_owner(self, tp):
        """Return the notes that another process would find if this one died now."""
        offset, text = self.commits[tp]
        return AttemptNotes(text, offset, "next")


def acknowledgements(deliveries):
    return [Settlement(delivery, ACK) for delivery in deliveries]


@in_virtual_time
async def test_records_of_a_read_that_ends_during_a_rebalance_come_after_it():
    group = Group()
    source = await group.open()
    group.consumer.before_read = group.revoke
    fetch = await started(source.fetch(10, AMPLE))
    await asyncio.sleep(1)
    assert not fetch.done()
    await group.assign(FIRST)
    assert offsets(await fetch) == [(0, 0), (0, 1), (0, 2)]


@in_virtual_time
async def test_records_of_a_crashed_owner_that_arrive_within_a_read_are_announced_first():
    group = Group(holder="mine")
    group.commits[SECOND] = 0, "v=2 at=0 held=dead"
    source = await group.open()

    async def rebalance():
        await group.revoke()
        await group.assign(SECOND)

    group.consumer.before_read = rebalance
    async with asyncio.timeout(3):
        assert offsets(await source.fetch(10, AMPLE)) == [(1, 0), (1, 1), (1, 2)]
    assert group.seen_by_next_owner(SECOND).suspects == {0, 1, 2}


@in_virtual_time
async def test_records_that_were_read_ahead_stay_with_a_partition_that_moves():
    group = Group()
    source = await group.open()
    assert offsets(await source.fetch(10, max_bytes=1)) == [(0, 0)]
    await group.revoke()
    await group.assign(SECOND)
    assert offsets(await source.fetch(10, AMPLE)) == [(1, 0), (1, 1), (1, 2)]


@in_virtual_time
async def test_a_crash_is_noticed_on_a_partition_that_came_back_in_a_rebalance():
    group = Group(holder="mine")
    await group.open()
    await group.revoke()
    assert not group.seen_by_next_owner(FIRST).is_careful
    await group.assign(FIRST)
    await moment()
    assert group.seen_by_next_owner(FIRST).is_careful


@in_virtual_time
async def test_settled_messages_do_not_come_again_after_a_reopening():
    source = await Group().open()
    await source.settle(acknowledgements(await source.fetch(2, AMPLE)))
    await source.reopen()
    assert offsets(await source.fetch(10, AMPLE)) == [(0, 2)]


@in_virtual_time
async def test_a_source_that_is_closed_while_it_joins_leaves_the_group():
    group = Group()
    source = KafkaSource(group)
    opening = await started(source.reopen())
    await source.close()
    with pytest.raises(BrokerClosed):
        await opening
    assert group.consumer.has_left


@in_virtual_time
async def test_an_attempt_that_fails_during_a_commit_is_in_the_next_one():
    group = Group()
    source = await group.open()
    (delivery,) = await source.fetch(1, AMPLE)

    async def fail():
        delivery.attempt += 1
        source.note_attempt(delivery)

    await fail()
    group.consumer.before_commit = fail
    await asyncio.sleep(0.5)
    assert group.seen_by_next_owner(FIRST).by_offset[0].used == 2


@in_virtual_time
async def test_an_idle_member_seldom_checks_and_commits_one_interval_after_a_settlement():
    group = Group()
    source = await group.open()
    deliveries = await source.fetch(10, AMPLE)
    await asyncio.sleep(0.5)
    checks = []
    group.consumer.mark_polled = lambda: checks.append(now())
    await asyncio.sleep(2)
    assert len(checks) == 2

    await source.settle(acknowledgements(deliveries))
    await asyncio.sleep(0.07)
    assert group.commits[FIRST][0] == 0
    await asyncio.sleep(0.06)
    assert group.commits[FIRST][0] == END


@in_virtual_time
async def test_a_removed_member_starts_no_handler_even_if_it_has_nothing_to_commit():
    group = Group()
    await group.open()
    assert not group.pump.is_paused
    group.consumer.generation = -1  # as after a heartbeat that was refused
    await asyncio.sleep(1.5)
    assert group.pump.is_paused


@in_virtual_time
async def test_only_the_first_heartbeat_after_a_silence_resumes_the_handlers():
    group = Group()
    await group.open()
    await asyncio.sleep(SETTINGS.session_timeout)
    assert group.pump.is_paused
    group.consumer.on_heartbeat(now())
    assert not group.pump.is_paused

    group.pump.hold()  # as a drain does
    group.consumer.on_heartbeat(now())
    assert group.pump.is_paused
