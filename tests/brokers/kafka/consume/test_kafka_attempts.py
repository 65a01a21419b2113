"""Attempts in the text beside a committed offset, and messages that kill their process."""

import asyncio
import os
import random
import sys
import time
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import pytest
from aiokafka import AIOKafkaConsumer, TopicPartition

from streamfw import Backoff, Message, Retry, subscriber
from streamfw.message import ERROR_TYPE, ORIGIN_ATTEMPT
from streamfw_kafka import Topic
from streamfw_kafka.consume import crash_recovery
from streamfw_kafka.consume.partition import OwnedPartition
from streamfw_kafka.protocol import attempts as stored
from streamfw_kafka.protocol.attempts import AttemptNotes, AttemptState
from streamfw_kafka.protocol.finished_offsets import finished_in
from tests.brokers.kafka.kafka_apps import (
    all_committed,
    app_of,
    broker_of,
    fill,
    filled,
    numbers,
    source_of,
    subscription,
    topic,
)
from tests.brokers.kafka.kafka_kit import desk, read
from tests.helpers import eventually, pumps_of
from tests.releases.conftest import release as release
from tests.releases.conftest import unpack as unpack
from tests.releases.history import OLD_PYTHON

repetition = pytest.mark.repetition


async def life(kafka, name, *arguments, until=None, python=sys.executable, **variables):
    """Run the program until it dies or all is committed. Return whether it died, and its deliveries."""
    pipe, program = asyncio.subprocess.PIPE, Path(__file__).with_name("dying.py")
    process = await asyncio.create_subprocess_exec(
        python, program, kafka.url, name, *arguments, stdin=pipe, stdout=pipe, env=os.environ | variables
    )
    output, done = map(asyncio.create_task, (process.stdout.read(), until or all_committed(kafka, name, name)))
    await asyncio.wait([output, done], return_when=asyncio.FIRST_COMPLETED)
    process.stdin.close()
    done.cancel()
    await asyncio.wait([output, done])
    assert await process.wait() in (0, 9)
    if not done.cancelled():
        done.result()
    return process.returncode == 9, [int(line) for line in output.result().split()]


async def text_of(kafka, name):
    async with desk(kafka.url) as it:
        return (await it.cluster.committed_with_text(name))[TopicPartition(name, 0)][1]


@pytest.mark.long
@pytest.mark.parametrize(
    ("form", "count", "deadly", "deliveries"),
    [
        pytest.param("workers", 1000, [500], 3, marks=repetition),
        ("transactional", 20, [11], 3),
        pytest.param("single", 1000, [0], 3, marks=repetition),
        pytest.param("ordered", 1000, [999], 3, marks=repetition),
        pytest.param("batch", 1000, [500], 4, marks=repetition),
        pytest.param("neighbour", 1000, [500], 3, marks=repetition),
        pytest.param("never alone", 20, [11], 8, marks=repetition),
        pytest.param("workers", 1000, [500, 502, 701], 6, marks=repetition),
    ],
)
async def test_a_deadly_record_gives_one_dead_letter(kafka, form, count, deadly, deliveries):
    name, seen, died = await filled(kafka, count), Counter(), True
    while died:
        died, some = await life(kafka, name, form, *map(str, deadly))
        seen.update(some)
        assert all(seen[number] <= deliveries for number in deadly)
    letters = await read(kafka, f"{name}.dead")
    assert sorted(int(letter.value) for letter in letters) == deadly and set(seen) == set(range(count))
    headers = dict(letters[0].headers)
    assert headers[ERROR_TYPE] == b"ProcessDied"
    if len(deadly) == 1:
        assert int(headers[ORIGIN_ATTEMPT]) == seen[deadly[0]] == deliveries
    if form == "transactional":
        copies = [int(record.value) for record in await read(kafka, f"{name}.out")]
        assert sorted(copies + deadly) == list(range(count))


@pytest.mark.long
@pytest.mark.repetition
async def test_it_ends_in_a_large_backlog(kafka):
    count = 40_000
    name, crashes = await filled(kafka, count, 4), 0
    while (await life(kafka, name, "single", str(count // 2)))[0]:
        crashes += 1
        assert crashes < 10
    (letter,) = await read(kafka, f"{name}.dead")
    assert (int(letter.value), dict(letter.headers)[ERROR_TYPE]) == (count // 2, b"ProcessDied")


@pytest.fixture
def clock(monkeypatch):
    """The wall clock of the notes, which is `ahead` seconds fast."""
    fake = SimpleNamespace(ahead=0.0, time=lambda: time.time() + fake.ahead)
    monkeypatch.setattr(stored, "time", fake)
    return fake


@pytest.mark.sampled
@pytest.mark.parametrize("form", ["plain", "transactional", "retry topic"])
async def test_attempts_and_pauses_continue_after_a_restart_which_is_no_crash(kafka, clock, form):
    name, attempts = await filled(kafka, 1, 1), []

    @subscriber(Topic(name, retry_topic=form == "retry topic"), attempts=3, transactional=form == "transactional")
    async def fail(message: Message) -> None:
        attempts.append(message.attempt)
        raise Retry(200)

    for clock.ahead, count in ((0, 1), (100, 1), (201, 2), (402, 3)):
        async with app_of(kafka, fail, name=name).running() as app:
            await eventually(
                lambda count=count: len(attempts) == count and pumps_of(app)[0].control.held[0] == (count < 3)
            )
            assert "held=" in await text_of(kafka, name)
        assert not {"held", "care"} & {word.partition("=")[0] for word in (await text_of(kafka, name)).split()}
    assert attempts == [1, 2, 3] and len(await read(kafka, f"{name}.dead")) == 1


@pytest.mark.parametrize("retry_topic", [False, True])
async def test_waiting_retries_are_listed_with_their_errors(kafka, retry_topic):
    name = await filled(kafka, 3, 1)
    source = Topic(name, retry_topic=retry_topic)

    @subscriber(source, backoff=Backoff(first=600, max=600, jitter=False))
    async def handle(number: int) -> None:
        if number != 1:
            raise ValueError(f"no {number}")

    async with app_of(kafka, handle, name=name).running(), broker_of(kafka).connect() as connection:

        async def both():
            found = await connection.retries(subscription(source, name))
            return found if len(found) == 2 else None

        found = sorted(await eventually(both), key=lambda one: one.body)
        assert len(await connection.retries(subscription(name, name), 1)) == 1
        assert not await connection.retries(subscription(name, "nobody"))
    assert [(one.name, one.body, one.attempt, len(one.headers)) for one in found] == [
        (name, b"0", 2, 0),
        (name, b"2", 2, 0),
    ]
    assert "no 0" in found[0].error and "no 2" in found[1].error and found[0].due > time.time() + 400


async def test_a_pause_outlasts_a_crash_and_holds_only_its_key(kafka):
    name, seen = await topic(kafka, 1), []
    await fill(kafka, name, numbers(range(10_500)), key=b"waits")
    await fill(kafka, name, numbers([-1]), key=b"free")
    notes = AttemptNotes("", 0, "another")
    notes.record_attempt(0, 2, AttemptState.WAITING, 600)
    async with AIOKafkaConsumer(bootstrap_servers=kafka.bootstrap, group_id=name, enable_auto_commit=False) as dead:
        dead.assign([tp := TopicPartition(name, 0)])
        await dead.commit({tp: (0, notes.words(0))})

    @subscriber(name, ordered_by="key", attempts=3, held=20_000)
    async def handle(number: int) -> None:
        seen.append(number)

    async with app_of(kafka, handle, name=name).running():
        await eventually(lambda: seen)
    assert seen == [-1]
    notes = AttemptNotes(await text_of(kafka, name), 0, "next")
    assert notes.by_offset[0][:2] == (1, 0) and notes.delay_left(0) > 400


@pytest.mark.sampled
@pytest.mark.parametrize("window", [None, 300])
async def test_a_waiting_key_is_passed_or_named(kafka, window):
    name, seen = await topic(kafka, 1), []
    await fill(kafka, name, numbers(range(12_000)), key=b"waits")
    await fill(kafka, name, numbers([-1]), key=b"free")

    @subscriber(name, ordered_by="key", held=20_000)
    async def handle(number: int) -> None:
        seen.append(number)
        if number == 0:
            raise Retry(600)

    async with app_of(kafka, handle, name=name, open_limit=window, window_limit=window).running() as app:
        if window is None:
            await eventually(lambda: seen == [0, -1])
        else:
            await eventually(lambda: "key 'waits'" in pumps_of(app)[0].health().detail)
            assert not pumps_of(app)[0].health().ok and "open_limit" in pumps_of(app)[0].health().detail


@pytest.mark.sampled
@pytest.mark.parametrize("ordered_by", [None, "key"])
async def test_care_is_limited_and_passes_messages_that_wait(kafka, monkeypatch, ordered_by):
    monkeypatch.setattr(crash_recovery, "MAX_CAREFUL_COMMITS", 20)
    monkeypatch.setattr(crash_recovery, "CAREFUL_COMMITS_PER_PARTITION", 20)
    name, seen = await filled(kafka, 3, 1), []
    await fill(kafka, name, numbers(range(3, 2000)), key=b"k")
    async with AIOKafkaConsumer(bootstrap_servers=kafka.bootstrap, group_id=name, enable_auto_commit=False) as dead:
        dead.assign([tp := TopicPartition(name, 0)])
        await dead.commit({tp: (0, "open=0 read=0 v=2 at=0 held=another")})

    @subscriber(name, ordered_by=ordered_by, attempts=3)
    async def handle(number: int) -> None:
        seen.append(number)
        if number < 3:
            raise Retry(200)

    app = app_of(kafka, handle, name=name, commit_every=30)
    async with app.running():
        await eventually(lambda: len(seen) == 2000)
        assert 3 < source_of(app).membership.committer.accepted_count < 50
    assert seen == list(range(2000))


@pytest.mark.long
async def test_a_release_takes_over_and_hands_back(kafka, release):
    name, seen = await filled(kafka, 10, 1), []

    @subscriber(name, attempts=3)
    async def handle(number: int) -> None:
        seen.append(number)
        if number == 3:
            raise Retry(200)

    async def ask():
        async with (app := app_of(kafka)).running():
            assert await app.request(name, 10, int, timeout=60) == 10

    async with app_of(kafka, handle, name=name).running():
        await eventually(lambda: len(seen) == 10)
    assert "tried=" in (text := await text_of(kafka, name)) and "pause=" in text
    _, old = await life(kafka, name, "single", until=ask(), python=OLD_PYTHON, PYTHONPATH=str(release.packages))
    assert old == [10]
    assert "v=2" in await text_of(kafka, name)
    await fill(kafka, name, [b"11"])
    async with app_of(kafka, handle, name=name, static_member="one").running():
        await eventually(lambda: seen[10:])
    assert "pause=" in await text_of(kafka, name)
    assert seen[10:] == [11]


@pytest.mark.parametrize(
    "text",
    ["", "open=3 read=9 since=1", "v=3 at=5 held=x", "v=2 at=4 held=x", "v=2 at=5 tried=é", "v=2 at=5 tried=AAAA"],
)
def test_other_texts_tell_of_no_crash(text):
    notes = AttemptNotes(text, 5, "me")
    assert not notes.is_careful and not notes.by_offset


@pytest.mark.sampled
@pytest.mark.parametrize(("count", "jitter", "late"), [(1, 0, 0.2), (10_000, 0, 0.2), (1000, 300, 76)])
def test_many_pauses_fit_and_none_ends_early(count, jitter, late):
    rng, notes = random.Random(1), AttemptNotes("", 0, "")
    for offset in range(count):
        notes.record_attempt(offset, 2, AttemptState.WAITING, 600 - jitter * rng.random())
    later = notes
    for _ in range(3):
        later = AttemptNotes(later.words(0), 0, "")
    assert len(later.by_offset) == count
    assert all(0 <= later.by_offset[at].due - note.due <= late * 10 for at, note in notes.by_offset.items())


@pytest.mark.parametrize(
    ("gap", "attempts", "shortest", "fewest", "most"),
    [(1, 2, 150, 900, 1400), (200, 10, 1, 170, 280)],
    ids=["adjacent", "far apart"],
)
def test_a_commit_has_room_for_as_many_retries_as_the_manual_says(gap, attempts, shortest, fewest, most):
    rng, notes, offset = random.Random(1), AttemptNotes("", 0, ""), 0
    for _ in range(2000):
        offset += rng.randint(1, gap)
        notes.record_attempt(offset, rng.randint(2, attempts), AttemptState.WAITING, rng.uniform(shortest, 300))
    assert fewest < len(AttemptNotes(notes.words(0), 0, "").by_offset) < most


def test_a_clock_that_is_behind_waits_no_longer_than_the_pause(clock):
    notes = AttemptNotes("", 0, "")
    notes.record_attempt(0, 2, AttemptState.WAITING, 600)
    clock.ahead = -86_400
    assert 500 < AttemptNotes(notes.words(0), 0, "").delay_left(0) < 601


@pytest.mark.parametrize("word", ["", "pause=", "pause=1:AAAA", "pause=x:eJyLNjMwMIwFAAVFAYA=", f"pause={'9' * 5000}:"])
def test_counts_are_read_without_a_valid_pause(word):
    notes = AttemptNotes(f"v=2 at=0 tried=eJyLjjbQMdQx0DGIjQUAEDgCtg== {word}", 0, "me")
    assert notes.by_offset[0].used == 1 and not notes.delay_left(0)


def test_the_text_fits_and_keeps_the_running_message():
    rng, start = random.Random(1), 10**15
    part = OwnedPartition(TopicPartition("t", 0), start, start, 1, holder="12345678")
    part.watermark.hold(start, 50_000)
    for offset in range(start + 1, start + 49_999):
        if rng.random() < 0.5:
            part.watermark.resolve(offset)
        else:
            part.attempts.record_attempt(offset, rng.randint(2, 9), AttemptState.WAITING, error=rng.randbytes(20).hex())
    part.attempts.record_attempt(start + 49_999, 1, AttemptState.RUNNING)
    text = part.commit_text()
    assert len(text) <= 4096 and len(finished_in(text, start)) >= 15_000
    notes = AttemptNotes(text, start, "next")
    assert notes.suspects == {start + 49_999} and len(notes.by_offset) > 400
    assert not AttemptNotes(text, start, "12345678").suspects, "a source that joins again has not crashed"
