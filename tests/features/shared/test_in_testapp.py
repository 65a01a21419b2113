"""Shared subscribers in `TestApp`, and their mistakes at build."""

import re
from datetime import UTC, datetime

import pytest

from streamfw import App, Backoff, Batch, Message, Retry, Shared, subscriber
from streamfw.testing import TestApp
from streamfw_kafka import Topic
from streamfw_postgres import Log

BROKERS = {"default": "postgres://127.0.0.1:1/none", "kafka": "kafka://127.0.0.1:1"}


@pytest.mark.parametrize(
    ("source", "broker"),
    [(Shared(Log("jobs")), "default"), (Shared(Topic("jobs"), store="default"), "kafka")],
    ids=["log", "topic"],
)
async def test_a_retry_holds_only_its_key_until_it_is_a_dead_letter(source, broker):
    seen, dead = [], []

    @subscriber(source, broker=broker, ordered_by="key", attempts=3, backoff=Backoff(first=100, jitter=False))
    async def work(text: str, message: Message) -> Retry | None:
        seen.append((text, message.attempt))
        return Retry() if text == "a1" else None

    @subscriber("jobs.dead", group="archive", broker=broker)
    async def mourn(text: str) -> None:
        dead.append(text)

    async with TestApp(App(work, mourn, brokers=BROKERS)) as tb:
        for text in ("a1", "a2", "b1"):
            await tb.publish("jobs", text, key=text[0], broker=broker)
        await tb.advance(50)
        assert seen == [("a1", 1), ("b1", 1)]
        await tb.advance(250)
        assert seen[2:] == [("a1", 2), ("a1", 3), ("a2", 1)]
        assert dead == ["a1"]
        await tb.advance(86400 * 30)


@pytest.mark.parametrize("counted", [True, False])
async def test_later_messages_may_pass_a_retry(counted):
    seen = []

    @subscriber(Shared(Log("jobs")), ordered_by="key", retries_hold_key=False)
    async def work(number: int) -> Retry | None:
        seen.append(number)
        return None if 2 in seen else Retry(500, counted=counted)

    async with TestApp(App(work)) as tb:
        await tb.publish("jobs", 1, key="k")
        await tb.advance(1)
        await tb.publish("jobs", 2, key="k")
        await tb.advance(500)
    assert seen == [1, 2, 1]


async def test_batches_are_replayed_after_a_seek():
    seen = []

    @subscriber(Shared(Log("jobs")), batch=Batch(10, 0.01))
    async def work(numbers: list[int]) -> None:
        seen.extend(numbers)

    async with TestApp(app := App(work)) as tb:
        for number in range(3):
            await tb.publish("jobs", number)
        await tb.advance(1)
        await app.seek(work, {0: 1})
        await tb.advance(1)
    assert seen == [0, 1, 2, 1, 2]


@pytest.mark.parametrize(
    ("source", "options", "said"),
    [
        (Log("a"), {}, "write Shared(Log("),
        (Shared("a"), {}, "write Shared(Log('a'))"),
        (Shared(Log("a", partitions=0)), {}, "from 1 to 256"),
        (Shared(Log("a", keep=4)), {}, "a timedelta"),
        (Shared(Log("a", start="first")), {}, "'earliest'"),
        (Shared(Log("a"), lease=0), {}, "from 1 to 86400"),
        (Shared(Log("a"), store="kafka"), {}, "its own database"),
        (Shared(Log("a")), {"ordered_by": "partition"}, "keeps 'key'"),
        (Shared(Log("a")), {"transactional": True}, "transactional="),
        (Shared(Log("a")), {"group": "streamfw.log"}, "is reserved"),
        (Shared(Topic("a")), {"broker": "kafka"}, "store="),
        (Shared(Topic("a"), store="defualt"), {"broker": "kafka"}, "did you mean 'default'"),
        (Shared(Topic("a"), store="kafka"), {"broker": "kafka"}, "stores no journals"),
        (Shared(Topic("a", retry_topic=True), store="default"), {"broker": "kafka"}, "for consumer groups"),
    ],
)
def test_mistakes(source, options, said):
    @subscriber(source, **options)
    async def work(number: int) -> None: ...

    with pytest.raises(ExceptionGroup, match=re.escape(said)):
        App(work, name="default", brokers=BROKERS).build()


async def test_a_seek_to_either_end_or_a_time():
    seen = []

    @subscriber(Shared(Log("jobs")))
    async def work(number: int) -> None:
        seen.append(number)

    async with TestApp(app := App(work)) as tb:
        await tb.publish("jobs", 1)
        await tb.advance(1)
        for position, expected in ("latest", [1]), ("earliest", [1, 1]), (datetime(2000, 1, 1, tzinfo=UTC), [1, 1, 1]):
            await app.seek(work, position)
            await tb.advance(1)
            assert seen == expected
        with pytest.raises(ValueError, match="has only partition 0"):
            await app.seek(work, {1: 0})
        with pytest.raises(ValueError, match="without a time zone"):
            await app.seek(work, datetime(2000, 1, 1))
