"""The parts of a send that a relay or `Tracked` repeats: the rest of a delay, probes, and health."""

import asyncio
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from streamfw.outbox.delays import DelayAdjuster
from streamfw.outbox.full_queue_throttle import FullQueueThrottle
from streamfw.outbox.outbox import restore_message
from streamfw.outbox.refusals import RefusalTracker
from tests.virtual_time import in_virtual_time, now

from .rig import FULL, OUTAGE, UNHEARD, ids, outgoing, rows, stored


async def rests(delays, texts, waits, delay=60):
    """Send rows that have waited so long, and return the delays of their messages."""
    batch = [replace(row, timestamp=now() - wait) for row, wait in zip(rows(texts), waits, strict=True)]
    messages = [outgoing(text, delay=delay) for text in texts.split()]
    await delays.send(batch, messages)
    return [round(one.delay, 3) for one in messages]


@pytest.mark.parametrize(
    ("texts", "waits", "delay", "expected"),
    [
        ("a-1 a-2 a-3 a-4", [0.2, 10, 99, 1000], 60, [60, 50, 0, 60]),  # the last row has no time
        ("ak1 aj2 ax3", [2, 10, 99], 60, [60, 52.25, 0.001]),
        ("ak1 ak2 ak3", [10, 20, 5], 60, [52.25, 52.25, 57.25]),
        ("ak1", [10], 0, [0]),
    ],
)
@in_virtual_time
async def test_the_wait_is_taken_off_a_delay(texts, waits, delay, expected):
    assert await rests(DelayAdjuster(AsyncMock(return_value=[None] * 4)), texts, waits, delay) == expected


@pytest.mark.parametrize(("answer", "pause", "rest"), [(None, 1, 59), (None, 5, 56), (OUTAGE, 5, 42.25)])
@in_virtual_time
async def test_a_message_does_not_overtake_the_one_that_was_sent_before(answer, pause, rest):
    delays = DelayAdjuster(AsyncMock(return_value=[answer] * 2))
    await rests(delays, "ak1 aj1", [3.25, 3.25])
    await asyncio.sleep(pause)
    assert await rests(delays, "ak2 aj2", [20, 20]) == [rest, rest]


@in_virtual_time
async def test_the_keys_that_were_used_last_are_remembered(monkeypatch):
    monkeypatch.setattr("streamfw.outbox.delays._MAX_REMEMBERED_KEYS", 2)
    delays = DelayAdjuster(AsyncMock(return_value=[None] * 5))
    await rests(delays, "ak1 aj1 ax1 ay1 ak2", [0] * 5)
    assert await rests(delays, "ak3 aj3 ax3 ay3", [12.25] * 4) == [60, 50, 50, 60]


@in_virtual_time
async def test_a_delay_runs_from_the_publish_although_its_row_was_moved():
    (row,) = rows("a-1", delay=60)
    await asyncio.sleep(10)
    message = restore_message(row)
    await DelayAdjuster(AsyncMock()).send([stored(row)], [message])
    assert message.delay == pytest.approx(50)


@pytest.mark.parametrize(
    ("pause", "expected", "refused"),
    [(9, "a-1|a-2 a-3|a-4 a-5 a-6 a-7|b-1|b-2|c-1 a-0", "a-5 a-8 a-9"), (11, None, "a-5")],
)
@in_virtual_time
async def test_repeated_messages_probe_a_queue_that_was_lately_full(pause, expected, refused):
    async def send(rows, messages):
        calls.append(ids(messages))
        return [FULL if one.message_id == "a-5" else None for one in messages]

    calls = []
    probes = FullQueueThrottle(10)
    first = [outgoing(text) for text in ("a-1", "b-1", "c-1")]
    await probes.send(first, first, AsyncMock(return_value=[FULL, FULL, UNHEARD]))
    await asyncio.sleep(pause)
    batch = [*rows("c-1 a-1 b-1 b-2 a-2 a-3 a-4 a-5 a-6 a-7 a-8 a-9"), outgoing("a-0")]
    answers = await probes.send(batch, [outgoing(row.message_id) for row in batch], send)
    assert "|".join(calls) == (expected or ids(batch))
    assert ids(row for row, answer in zip(batch, answers, strict=True) if answer is FULL) == refused


@pytest.mark.parametrize(
    ("then", "unhealthy"),
    [
        ({}, range(5, 50)),
        ({"a-1": None}, range(8, 50)),
        ({"a-2": OUTAGE}, range(5, 53)),
        ({"a-1": None, "a-2": None}, []),
    ],
)
@in_virtual_time
async def test_health_fails_while_messages_wait_and_none_moves(then, unhealthy):
    refusals = RefusalTracker("sending")
    refusals.record(rows("a-1 a-2"), [OUTAGE, OUTAGE], 10)
    await asyncio.sleep(3)
    refusals.record(rows(" ".join(then)), list(then.values()), 10)
    await asyncio.sleep(0.5)
    for second in range(3, 60):
        assert refusals.unhealthy_reason() == ("sending failed: outage" if second in unhealthy else None), second
        await asyncio.sleep(1)
