"""Commits against a model of one partition and its successive owners, without a server."""

import random
import time
from types import SimpleNamespace

import pytest
from aiokafka import TopicPartition
from aiokafka.errors import OffsetMetadataTooLargeError, PolicyViolationError, RequestTimedOutError, UnknownError

from streamfw.broker import Subscription
from streamfw.contracts.logs import ONLY_FOR, only_for
from streamfw.errors import BrokerUnavailable, Unavailable
from streamfw_kafka.consume import commit_limits
from streamfw_kafka.consume.membership import MemberPhase, Membership
from streamfw_kafka.consume.partition import OwnedPartition, delivery_factory
from streamfw_kafka.consume.retry_topic import ATTEMPT, LongDelayRewriter, WaitingRetries
from streamfw_kafka.protocol.attempts import AttemptState
from streamfw_kafka.protocol.records import NOT_BEFORE
from streamfw_kafka.settings import parse_settings
from tests.helpers import PATIENCE

TP = TopicPartition("orders", 0)
SETTINGS = parse_settings("kafka://127.0.0.1:1")
SUBSCRIPTION = Subscription("orders", "shop")


def record(offset, **headers):
    pairs = [(name, value.encode()) for name, value in headers.items()]
    return SimpleNamespace(offset=offset, value=b"x", key=None, timestamp=0, headers=pairs)


class Server:
    """The records of a partition, and the commit of a group. It stands in for the consumer."""

    generation = 1

    def __init__(self, records):
        self.records, self.offset, self.text, self.reading = records, 0, "", 0
        self._client = SimpleNamespace(send=None)

    def next_offset(self, tp):
        return self.reading

    async def commit_once(self, offsets, seconds, facts):
        self.offset, self.text = offsets[TP], facts[TP]


class Owner(Membership):
    """A process that takes over at the committed offset, and reads as `RecordReader` does."""

    def __init__(self, server, name, manual=False):
        super().__init__(server, SUBSCRIPTION, SETTINGS, start_offsets=None, is_manual=manual)
        self.part = self.partitions[TP] = OwnedPartition(TP, server.offset, server.offset, 1, server.text, name)
        self.phase, self.generation = MemberPhase.READING, server.generation
        self.open = {}

    def read(self, count):
        part = self.part
        if records := [one for one in self.consumer.records if one.offset >= part.watermark.end][:count]:
            deliveries = delivery_factory(None, False)(part, records)
            part.mark_open(deliveries)
            deliveries = part.without_foreign(part.without_finished(deliveries), "shop")
            part.restore_attempts(deliveries)
            self.open |= {one.offset: one for one in deliveries}

    def acknowledge(self, offset):
        del self.open[offset]
        self.part.attempts.forget([offset])
        assert self.part.watermark.resolve(offset)


def left_for_the_next(server, name):
    """Return the offsets and attempts that would be delivered after the last commit."""
    owner = Owner(server, name)
    owner.read(len(server.records))
    return {offset: one.attempt for offset, one in owner.open.items()}


@pytest.mark.parametrize("seed", range(4))
async def test_the_next_owner_gets_exactly_the_unfinished_messages(seed):
    """The log has gaps and letters for another group. Owners read, finish and retry some messages, and leave."""
    draw = random.Random(seed)
    foreign = {ONLY_FOR: only_for("orders", "billing")}
    offsets = sorted(draw.sample(range(80), 60))
    server = Server([record(offset, **(foreign if draw.random() < 0.15 else {})) for offset in offsets])
    unfinished = {one.offset: 1 for one in server.records if not one.headers}
    owners = 0
    owner = Owner(server, "first")
    while unfinished:
        step = draw.choice(["read", "read", "finish", "finish", "finish", "retry", "commit", "commit", "leave"])
        if step == "read":
            owner.read(draw.randint(1, 8))
        elif step == "finish" and owner.open:
            owner.acknowledge(offset := draw.choice(list(owner.open)))
            del unfinished[offset]
        elif step == "retry" and owner.open:
            offset = draw.choice(list(owner.open))
            unfinished[offset] += 1
            owner.part.attempts.record_attempt(offset, unfinished[offset], AttemptState.WAITING)
        elif step == "commit":
            assert await owner.committer.commit()
            assert left_for_the_next(server, "after a crash") == unfinished
        elif step == "leave":
            await owner.committer.commit_before_leaving(1.0)
            owners += 1
            owner = Owner(server, f"owner-{owners}")
            assert not owner.part.attempts.is_careful, "that was no crash"
    owner.read(len(offsets))
    assert await owner.committer.commit()
    assert server.offset == offsets[-1] + 1, "the group has no lag"


@pytest.mark.parametrize(
    ("state", "committed"),
    [
        ("reading", 5),
        ("a message is open", 1),
        ("rebalancing", 2),
        ("removed from the group", 0),
        ("a transaction is committing", 0),
        ("a transaction may have committed more", 0),
        ("another commit is ahead", 7),
    ],
)
async def test_which_offset_may_be_committed(state, committed):
    """The client has read on to offset 5: over markers, or over records that a rebalance has discarded."""
    server = Server([record(0), record(1)])
    owner = Owner(server, "first")
    owner.read(2)
    owner.acknowledge(0)
    if state != "a message is open":
        owner.acknowledge(1)
    server.reading = 5
    match state:
        case "rebalancing":
            owner.phase = MemberPhase.REBALANCING
        case "removed from the group":
            server.generation = 2
        case "a transaction is committing":
            owner.part.is_in_transaction = True
        case "a transaction may have committed more":
            owner.part.offset_in_doubt = 6
        case "another commit is ahead":
            server.offset = owner.part.committed = 7
    await owner.committer.commit()
    assert server.offset == committed


@pytest.mark.parametrize("failure", ["one copy", "all copies"])
async def test_a_long_pause_leaves_its_offset_only_with_an_equal_copy(failure):
    due = str(int(time.time() + 3600) * 1000)
    owner = Owner(Server([record(offset, **{ATTEMPT: "3", NOT_BEFORE: due}) for offset in range(4)]), "first")
    owner.read(4)
    waiting, copies = WaitingRetries("orders"), []
    assert waiting.keep_early(owner.open.values(), time.time()) == []

    async def publish(messages):
        copies.extend(messages)
        if failure == "all copies":
            raise BrokerUnavailable("the server is away")
        return [Unavailable("no leader", name="orders", message_id="first"), None]

    settings = SimpleNamespace(open_limit=4, window_limit=100)
    opening = SimpleNamespace(settings=settings, subscription=SUBSCRIPTION, retry_topic_name=TP.topic, publish=publish)
    owner.rebalance_count, owner.consumer.has_buffered = 0, lambda tp: True
    LongDelayRewriter(waiting, opening).check(owner)
    assert owner.committer.is_rewriting
    await owner.committer.wait_for_rewrite(PATIENCE)
    assert not owner.committer.is_rewriting
    assert owner.tasks.problem() is None, "the rewrite has raised nothing"
    assert [(copy.headers[ATTEMPT], copy.headers[NOT_BEFORE]) for copy in copies] == [("3", due)] * 2
    stay = [0, 1, 2, 3] if failure == "all copies" else [0, 2, 3]
    assert await owner.committer.commit()
    assert list(left_for_the_next(owner.consumer, "next")) == stay
    assert sorted(one.offset for one in waiting.pop_due(int(due) / 1000)) == stay


@pytest.mark.parametrize("manual", [True, False])
async def test_a_quiet_position_is_committed_again_before_it_expires(manual):
    owner = Owner(Server([]), "first", manual)
    assert await owner.committer.commit() and await owner.committer.commit()
    owner.part.committed_at -= 30
    assert await owner.committer.commit()
    assert owner.committer.accepted_count == 2


@pytest.mark.parametrize(("in_transaction", "expected"), [(False, 2), (True, 1)])
async def test_leaving_renews_a_position_with_its_attempts(in_transaction, expected):
    owner = Owner(Server([record(0)]), "")  # without a name in its commits, it has no news on leaving
    owner.read(1)
    owner.part.attempts.record_attempt(0, 3, AttemptState.WAITING, 0.0, "")
    assert await owner.committer.commit()
    text = owner.consumer.text
    owner.part.is_in_transaction = in_transaction
    await owner.committer.commit_before_leaving(PATIENCE)
    assert (owner.committer.accepted_count, owner.consumer.offset, owner.consumer.text) == (expected, 0, text)


@pytest.mark.parametrize(("limit", "least"), [(4096, 15_000), (1024, 2000)])
async def test_the_text_adapts_to_the_limit_of_the_server(limit, least):
    class Small(Server):
        async def commit_once(self, offsets, seconds, facts):
            if len(facts[TP]) > limit:
                raise OffsetMetadataTooLargeError
            await super().commit_once(offsets, seconds, facts)

    owner, draw = Owner(Small([]), "first"), random.Random(1)
    owner.part.watermark.hold(0, 40_000)
    for offset in range(1, 39_999):
        if draw.random() < 0.5:
            owner.part.watermark.resolve(offset)
        elif offset < 3000:
            owner.part.attempts.record_attempt(offset, draw.randint(2, 9), AttemptState.WAITING)
    owner.part.attempts.record_attempt(39_999, 1, AttemptState.RUNNING)
    assert await owner.committer.commit()
    after_crash = Owner(owner.consumer, "next").part
    assert len(after_crash.finished_earlier) >= least and after_crash.attempts.suspects == {39_999}


@pytest.mark.parametrize("refusal", [PolicyViolationError, RequestTimedOutError, UnknownError])
async def test_commits_slow_down_after_a_refusal(refusal, monkeypatch):
    clock, times = SimpleNamespace(now=0.0), []

    async def sleep(seconds):
        clock.now += seconds + 0.001

    class Throttling(Server):
        async def commit_once(self, offsets, seconds, facts):
            times.append(clock.now)
            if len(times) > 4 and times[-5] > clock.now - 1 and times[-2] > clock.now - 0.25:
                raise refusal
            await super().commit_once(offsets, seconds, facts)

    monkeypatch.setattr(commit_limits, "time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(commit_limits, "asyncio", SimpleNamespace(sleep=sleep))
    owner = Owner(Throttling([record(offset) for offset in range(12)]), "first")
    for offset in range(12):
        owner.read(1)
        owner.acknowledge(offset)
        assert await owner.committer.commit()
    assert (owner.consumer.offset, owner.failure, owner.committer.trouble) == (12, None, None)
    assert times[:5] == [0.0] * 5 and len(times) == 13, "no pause before the refusal, and no second refusal"
