"""Finished messages behind a committed offset are not handled again."""

import asyncio
import random

import pytest

from streamfw import subscriber
from streamfw.brokerkit.watermark import Watermark
from streamfw_kafka.consume import partition as assignment
from streamfw_kafka.protocol.finished_offsets import finished_in, finished_word
from tests.brokers.kafka.kafka_apps import app_of, committed, filled, member, numbers, source_of
from tests.helpers import eventually
from tests.services.kafka import Kafka


@pytest.mark.parametrize("digits", ["10", "01", "0", "1" + "0" * 50_000, "10" * 300, "1" * 8 + "0"])
def test_the_word_tells_each_digit(digits: str) -> None:
    word = finished_word(5090, digits)
    assert len(word) < 4000
    assert finished_in(f"open=3 read=5100 {word}", 5090) == digits
    assert finished_in(word, 5091) == "", "it belongs to another offset"


def test_what_has_no_room_is_left_out() -> None:
    digits = "".join(random.Random(1).choices("01", k=50_000))
    word = finished_word(0, digits)
    told = finished_in(word, 0)
    assert len(word) < 4000 and digits.startswith(told) and len(told) >= 20_000


@pytest.mark.parametrize("text", ["", "done=", "done=7:", "done=7:??", "done=7:AAAA", "done=7:é", "other words"])
def test_somebody_elses_text_tells_nothing(text: str) -> None:
    assert finished_in(text, 7) == ""


def test_a_pattern_reaches_over_wide_gaps() -> None:
    mark = Watermark(10)
    mark.hold(10, 3)
    mark.resolve(11)
    mark.hold(10_000, 2)
    mark.resolve(10_000)
    expected = "101" + "0" * (10_000 - 13) + "01"
    assert mark.pattern(20_000) == expected
    assert [mark.pattern(most) for most in (2, 5, 9991)] == [expected[:2], expected[:5], expected[:9991]]


async def test_who_takes_over_handles_only_the_rest(kafka: Kafka) -> None:
    """One member holds offsets 0 and 50 and settles the others. The next is killed before it has read far: what the
    first has told must outlive it."""
    name = await filled(kafka, 100, partitions=1)

    async def settled(stuck: set[int], limit: int) -> list[int]:
        seen: list[int] = []
        async with member(kafka, name) as process:
            while len(seen) < limit:
                found = await process.source.fetch(limit - len(seen), 1_000_000)
                seen += [one.offset for one in found]  # type: ignore[attr-defined]
                await process.acknowledge(one for one in found if one.offset not in stuck)  # type: ignore[attr-defined]
        return seen

    assert await settled({0, 50}, 100) == list(range(100))
    assert await committed(kafka, name) == {0: 0}
    assert await settled({0}, 1) == [0]
    assert await settled(set(), 2) == [0, 50]
    async with member(kafka, name) as process:

        async def all_committed() -> bool:
            await process.expect_nothing(0.2)
            return await committed(kafka, name) == {0: 100}

        await eventually(all_committed)


async def test_a_server_that_keeps_little_text_gets_none(
    kafka: Kafka, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Its limit is lower than 4,096 bytes: here our text is longer."""
    monkeypatch.setattr(assignment, "finished_word", lambda offset, digits: "x" * 5000)
    name, done = await filled(kafka, 10, partitions=1), []

    @subscriber(name, workers=10)
    async def handle(number: int) -> None:
        if number == 5:
            await asyncio.sleep(2.0)
        done.append(number)

    async with app_of(kafka, handle).running() as app:
        await eventually(lambda: len(done) == 9)
        await eventually(
            lambda: (
                source_of(app).membership.partitions[next(iter(source_of(app).membership.partitions))].committed == 5
            )
        )
        assert app.health().ok
        await eventually(lambda: len(done) == 10)
    assert await committed(kafka, name) == {0: 10}
    assert "offset.metadata.max.bytes" in caplog.text
    assert sorted(done) == sorted(map(int, numbers(range(10))))
