"""Servers with a past, or with lower limits: lost records, cleaned markers, old formats, and offsets that expire."""

import asyncio
import random
import struct
from collections import defaultdict
from contextlib import AsyncExitStack

import pytest
from aiokafka import AIOKafkaProducer, TopicPartition
from aiokafka.protocol.api import Request, RequestStruct
from aiokafka.protocol.commit import OffsetCommitResponse_v3
from aiokafka.protocol.fetch import FetchRequest
from aiokafka.protocol.types import Array, Int32, Int64, Schema, String
from aiokafka.record.legacy_records import LegacyRecordBatchBuilder
from aiokafka.record.memory_records import MemoryRecords

from streamfw import App, Message, Retry, Shared, subscriber
from streamfw.contracts.logs import Progress
from streamfw_kafka import Topic
from streamfw_kafka.admin.mirrors import read_mirrors
from streamfw_kafka.protocol import leader_epochs
from streamfw_kafka.protocol.attempts import AttemptNotes
from streamfw_kafka.protocol.finished_offsets import finished_in
from streamfw_kafka.protocol.link import Link
from streamfw_kafka.protocol.log_reader import reading
from streamfw_kafka.shared.topic_log import TopicLog
from streamfw_postgres import PostgresBroker
from tests.brokers.kafka.kafka_apps import all_committed, app_of, broker_of, committed, fill, filled, numbers, topic
from tests.brokers.kafka.kafka_kit import desk, new_name
from tests.helpers import eventually
from tests.services import kafka as servers

LONG = 600.0


@pytest.fixture
def store(database, migrated):
    return lambda: PostgresBroker(database.dsn, auto_migrate=True, poll=0.2)


def segment(server, name):
    return server.home / "node1" / "data" / f"{name}-0" / f"{0:020}.log"


def batches_in(data):
    """Return where each batch begins."""
    places, at = [], 0
    while at + 12 <= len(data):
        places.append(at)
        at += 12 + struct.unpack_from(">i", data, at + 8)[0]
    return places


async def append(kafka, name, values):
    """Write each record in a batch of its own."""
    async with AIOKafkaProducer(bootstrap_servers=kafka.bootstrap) as producer:
        for value in numbers(values):
            await producer.send_and_wait(name, value, partition=0)


async def commit_of(kafka, name, group):
    async with desk(kafka.url) as asked:
        return (await asked.cluster.committed_with_text(group)).get(TopicPartition(name, 0), (-1, ""))


class CommitWithEpoch(RequestStruct):
    API_KEY, API_VERSION, RESPONSE_TYPE = 8, 6, OffsetCommitResponse_v3
    TEXT = String("utf-8")
    ROWS = Array(("partition", Int32), ("offset", Int64), ("leader_epoch", Int32), ("metadata", TEXT))
    SCHEMA = Schema(
        ("group", TEXT), ("generation", Int32), ("member", TEXT), ("topics", Array(("topic", TEXT), ("rows", ROWS)))
    )


class CommitOfJava(Request[CommitWithEpoch]):
    """Java's client has the epoch in a field of the commit, and no text."""

    API_KEY = 8

    def __init__(self, group, name, offset, epoch):
        self.fields = group, -1, "", [(name, [(0, offset, epoch, "")])]

    def build(self, request_struct_class):
        return request_struct_class(*self.fields)


class Case:
    """A group that reads five records, of which the server then loses two. `new` take their offsets."""

    def __init__(self, kafka, store, form, runs, new):
        self.kafka, self.store, self.form, self.runs, self.new = kafka, store, form, runs, new
        self.name = self.log = self.group = new_name(form)
        self.seen, self.attempts = [], defaultdict(list)
        self.running = AsyncExitStack()

    async def start(self):
        source = {
            "partitions": Topic(self.name, partitions=[0]),
            "latest": Topic(self.name, start="latest"),
            "retry": Topic(self.name, retry_topic=True),
            "shared": Shared(Topic(self.name), store="db"),
        }.get(self.form, self.name)

        @subscriber(source, group=self.group, transactional="default" if "transactional" in self.form else False)
        async def handle(number: int, message: Message) -> None:
            self.attempts[number].append(message.attempt)
            if self.form == "unfinished" and number in (1, 3):
                raise Retry(LONG)
            self.seen.append(number)

        brokers = {"default": broker_of(self.kafka, partitions=1, session_timeout=120.0)}
        if self.form == "shared":
            brokers["db"] = self.store()
        await self.running.enter_async_context(App(handle, brokers=brokers, drain_timeout=20).running())

    async def read_five(self):
        await self.kafka.create_topic(self.name, 1)
        if self.form == "retry":
            self.log = await self.kafka.create_topic(f"{self.name}.{self.group}.retry", 1)
        await append(self.kafka, self.log, range(5))
        await self.start()
        await eventually(self.has_stored_all)
        if not self.runs:
            await self.running.aclose()
        if self.form.startswith("java"):
            await eventually(self.commit_like_java)
        self.seen.clear()

    async def commit_like_java(self):
        _, text = await commit_of(self.kafka, self.log, self.group)
        if text:
            request = CommitOfJava(self.group, self.log, 5, leader_epochs.LastBatch(text, 5).epoch)
            async with desk(self.kafka.url) as asked:
                coordinator = await asked.cluster.find_coordinator(self.group, "committing")
                await asked.cluster.nodes.send_request(request, "committing", node=coordinator)
        return not text

    async def has_stored_all(self):
        if self.form == "shared":
            return len(self.seen) == 5
        offset, text = await commit_of(self.kafka, self.log, self.group)
        if self.form == "unfinished":
            return finished_in(text, offset) == "1010" and len(AttemptNotes(text, offset, "").by_offset) == 2
        return offset == 5 and " epoch=5:" in text

    async def read_new(self):
        if not self.runs:
            await self.start()
        await eventually(lambda: set(self.new) <= set(self.seen))
        assert sorted(self.seen) == self.new, (self.form, self.runs)
        assert [self.attempts[number] for number in self.new] == [[1]] * len(self.new)
        if self.form == "unfinished":

            async def keeps_the_rest():
                offset, text = await commit_of(self.kafka, self.log, self.group)
                notes = AttemptNotes(text, offset, "").by_offset
                return (offset, finished_in(text, offset), list(notes)) == (1, "10" + "0" * len(self.new), [1])

            await eventually(keeps_the_rest)
            assert self.attempts[1] == [1], "its pause goes on"
        elif self.form != "shared":
            await all_committed(self.kafka, self.log, self.group)


FEW = [("group", False, 2), ("unfinished", False, 3), ("group", True, 3), ("shared", False, 2)]
FEW += [("java", False, 3), ("java-transactional", False, 2)]
FORMS = ("group", "unfinished", "partitions", "latest", "retry", "transactional", "shared")


@pytest.mark.long
@pytest.mark.postgres
@pytest.mark.parametrize(
    "kinds",
    [
        FEW,
        *(
            pytest.param([(f, runs, n) for f in FORMS for n in (1, 2, 3)], marks=pytest.mark.repetition)
            for runs in (0, 1)
        ),
    ],
    ids=["few", "returning", "running"],
)
async def test_records_in_the_place_of_lost_ones_are_handled(own_kafka, store, monkeypatch, caplog, kinds):
    """The log ends before the group's position, at it, or behind it. All cases share one restart of the server."""
    kafka, reachable, send = own_kafka.facts, asyncio.Event(), Link.send
    cases = [Case(kafka, store, form, runs, [*range(10, 10 + count)]) for form, runs, count in kinds]
    unharmed = Case(kafka, store, "group", True, [5])

    async def send_later(link, *arguments, **options):
        await reachable.wait()
        return await send(link, *arguments, **options)

    monkeypatch.setattr(Link, "send", send_later)
    monkeypatch.setattr(leader_epochs, "IDLE_CHECK_SECONDS", 0.5)
    reachable.set()
    try:
        for case in (*cases, unharmed):
            await case.read_five()
        reachable.clear()
        await asyncio.to_thread(own_kafka.kill)
        for case in cases:
            data = (file := segment(own_kafka, case.log)).read_bytes()
            file.write_bytes(data[: batches_in(data)[3]])
        await asyncio.to_thread(own_kafka.start)
        for case in (*cases, unharmed):
            await kafka.leader(case.log)
            await append(kafka, case.log, case.new)
        reachable.set()
        for case in (*cases, unharmed):
            await case.read_new()
    finally:
        reachable.set()
        for case in (unharmed, *reversed(cases)):
            await case.running.aclose()
    told = [line for line in caplog.messages if "has lost" in line]
    assert [case.form for case in cases if not any(case.log in line for line in told)] == []
    assert not any(unharmed.log in line for line in told)


async def read_by_all(kafka, store, name, count):
    """Return the first values that a group, a shared reader, and the reader of commands and replies get."""
    found = {"group": [], "shared": [], "commands": []}

    @subscriber(name, group=new_name("group"), workers=1)
    async def of_group(number: int, message: Message) -> None:
        assert message.timestamp >= 0
        found["group"].append(number)

    @subscriber(Shared(Topic(name), store="db"), group=new_name("group"), workers=1)
    async def of_shared(number: int) -> None:
        found["shared"].append(number)

    async with App(of_group, of_shared, brokers={"default": broker_of(kafka), "db": store()}).running():
        await eventually(lambda: min(len(found["group"]), len(found["shared"])) >= count)
    async with desk(kafka.url) as asked:
        spans = {tp: (0, end) for tp, end in (await asked.cluster.topic_ends(name)).items()}
        async with reading(asked.cluster.nodes, spans) as reader:
            while records := await reader.next_records():
                found["commands"] += [int(one.value) for one in records if one.timestamp >= 0]
    return {reader: sorted(values)[:count] for reader, values in found.items()}


@pytest.mark.postgres
async def test_markers_that_the_cleaner_has_emptied_stop_no_reader(kafka, store):
    config = {"segment_ms": 100, "delete_retention_ms": 1, "min_cleanable_dirty_ratio": "0.0"}
    name = await topic(kafka, 1, cleanup_policy="compact", **config)
    await fill(kafka, name, [b"1"], key=b"first")
    options = {"bootstrap_servers": kafka.bootstrap, "transactional_id": new_name()}
    async with AIOKafkaProducer(**options) as producer:
        await producer.begin_transaction()
        await producer.send_and_wait(name, b"0", key=b"aborted")
        # The cleaner keeps the header of a marker with a new producer epoch. Java's producer begins one in each commit.
        async with AIOKafkaProducer(**options):
            pass
    await fill(kafka, name, [b"2"], key=b"second")

    async with desk(kafka.url) as asked:

        async def is_emptied():
            await fill(kafka, name, [b"3"], key=b"last")  # the cleaner leaves the newest segment alone
            response = await asked.cluster.nodes.send_request(FetchRequest(0, 0, 1, 0, [(name, [(0, 2, 1)])]), "")
            marker = MemoryRecords(response.topics[0][1][0][-1]).next_batch()
            return marker.is_control_batch and not list(marker)

        await eventually(is_emptied)
    assert list((await read_by_all(kafka, store, name, 3)).values()) == [[1, 2, 3]] * 3


@pytest.mark.long
@pytest.mark.postgres
async def test_records_of_old_formats_are_read(own_kafka, store, caplog):
    kafka, data = own_kafka.facts, b""
    name = await filled(kafka, 2, 1)
    for offset, magic in enumerate((0, 1)):
        builder = LegacyRecordBatchBuilder(magic, 0, 1 << 20)
        builder.append(offset, timestamp=1000, key=None, value=b"%d" % offset)
        data += bytes(builder.build())
    await asyncio.to_thread(own_kafka.kill)
    segment(own_kafka, name).write_bytes(data)
    await asyncio.to_thread(own_kafka.start)
    await kafka.leader(name)
    await append(kafka, name, [2])
    assert list((await read_by_all(kafka, store, name, 3)).values()) == [[0, 1, 2]] * 3
    assert "cannot be read" not in caplog.text


@pytest.mark.long
async def test_a_server_with_1024_bytes_keeps_attempts_and_finished_offsets(services_directory):
    draw = random.Random(1)
    waiting = {0, *draw.sample(range(9000), 3000)}

    with servers.own(servers.ONE, services_directory, settings={"offset.metadata.max.bytes": "1024"}) as server:
        kafka, handled = server.facts, set()
        name = await filled(kafka, 9000, 1)

        @subscriber(name, group="shop", workers=50)
        async def handle(number: int) -> None:
            handled.add(number)
            if number in waiting:
                raise Retry(LONG + draw.random() * LONG)

        async with app_of(kafka, handle).running() as app:
            await eventually(lambda: len(handled) == 9000)
            await eventually(lambda: app.health().ok)
        offset, text = await commit_of(kafka, name, "shop")
        digits = "".join("1" if number in waiting else "0" for number in range(9000))
        assert len(finished_in(text, offset)) > 2000 and digits.startswith(finished_in(text, offset))
        assert AttemptNotes(text, offset, "").by_offset[0].used == 1

        async with desk(kafka.url) as asked:
            log = TopicLog(asked.cluster.nodes.connector, Topic(name), asked.cluster.tasks)
            await log.begin()
            await log.report("shared", lambda: {0: Progress(0, digits)}, 1, 1, 1.0)
            await log.close()
            (mirror,) = (await read_mirrors(asked.cluster, "shared")).values()
        assert len(mirror.progress.digits) > 4000 and digits.startswith(mirror.progress.digits)


@pytest.mark.long
async def test_the_offsets_of_fixed_partitions_outlive_the_retention(services_directory):
    settings = {"offsets.retention.minutes": "1", "offsets.retention.check.interval.ms": "1000"}
    with servers.own(servers.ONE, services_directory, settings=settings) as server:
        kafka = server.facts
        name = await filled(kafka, 3, 1)

        @subscriber(Topic(name, partitions=[0]), group="running")
        async def handle(number: int) -> None: ...

        async with app_of(kafka, handle).running(), desk(kafka.url) as asked:
            await all_committed(kafka, name, "running")
            for _ in range(2):  # the second round is later than every commit that only tells facts
                await asked.cluster.commit("stopped", {TopicPartition(name, 0): (3, "")})
                while await asked.cluster.committed_offsets("stopped"):  # noqa: ASYNC110 - the server tells nobody
                    await asyncio.sleep(1)
            assert await committed(kafka, name, "running") == {0: 3}
