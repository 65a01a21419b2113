"""The number of polls in traffic and in silence."""

import pytest

from streamfw.brokerkit.poll_interval import PollInterval


def count(polls, start, end, finds):
    number, now = 0, start
    while now < end:
        number += 1
        if finds:
            polls.record_hit(now)
        now += polls.next_delay(now)
    return number


@pytest.mark.parametrize(("poll", "idle", "busy"), [(0.25, 40, 200), (1.0, 10, 50), (0.1, 100, 200), (0.02, 500, 500)])
def test_polls_are_frequent_only_while_they_find_messages(poll, idle, busy):
    polls = PollInterval(poll)
    assert idle / 1.3 <= count(polls, 0, 10, finds=False) <= idle
    assert busy / 1.3 <= count(polls, 10, 20, finds=True) <= busy
    assert count(polls, 20, 30, finds=False) <= idle + 10
    assert idle / 1.3 <= count(polls, 30, 40, finds=False) <= idle
