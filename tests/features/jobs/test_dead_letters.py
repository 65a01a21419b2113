"""The lookup of dead letters by their ids, on a broker that can only list them."""

from unittest.mock import AsyncMock

import pytest

from streamfw import Message
from streamfw.contracts.administration import DeadLetters
from streamfw.jobs.actions import requeue_jobs
from streamfw.jobs.dead_letters import find_dead_letters
from streamfw.jobs.keys import key_of
from streamfw.jobs.records import JobRecord
from streamfw.message import NO_HEADERS, dead_letter_headers


class Listed(DeadLetters):
    requeue = purge = AsyncMock(side_effect=AssertionError)

    def __init__(self, letters):
        self.letters, self.limits = letters, []

    async def list(self, limit=100):
        self.limits.append(limit)
        return self.letters[:limit]


def letter(message_id, group="shop"):
    headers = dead_letter_headers(NO_HEADERS, "no stock", "ValueError", "orders", group, 1)
    return Message(name="orders.dead", body=b"", message_id=message_id, raw_headers=headers)


@pytest.mark.parametrize(
    ("wanted", "found", "limits", "is_cut"),
    [(["3"], ["3"], [10], False), (["ü", "3"], ["3", "ü"], [10, 100], False), (["1500"], [], [10, 100, 1000], True)],
)
async def test_the_reading_stops_with_the_last_wanted_letter(wanted, found, limits, is_cut):
    there = Listed([letter("ü" if number == 50 else str(number)) for number in range(2000)])
    result = await find_dead_letters(there, set(map(key_of, wanted)), max_count=1000, first_limit=10)
    assert ([one.message_id for one in result.letters], there.limits, result.is_cut) == (found, limits, is_cut)


async def test_a_retry_sees_a_much_later_letter_of_another_group_with_the_same_id():
    there = Listed([*(letter(str(number)) for number in range(1001)), letter("0", "billing")])
    left = await requeue_jobs(None, there, [JobRecord("0", "orders", "dead", 0, "shop")])
    assert "a dead letter of another group has the same id" in left["0"]
