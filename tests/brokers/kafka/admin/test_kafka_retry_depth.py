"""The count of a retry topic that is longer than the part that is read."""

import time

import pytest

from streamfw_kafka.admin.retry_depth import RecordTimes, RetryDepth, RetryPartition
from streamfw_kafka.protocol.finished_offsets import finished_word


@pytest.mark.parametrize(("is_owned", "waiting", "in_work"), [(False, 998, 0), (True, 990, 8)])
def test_unfinished_messages_behind_the_window_count_as_delayed(is_owned: bool, waiting: int, in_work: int) -> None:
    digits = "10".ljust(1200, "1") + "000"
    partition = RetryPartition(50, f"open=9 read=60 {finished_word(50, digits)}", 1550, is_owned)
    now = time.time()
    due = [RecordTimes(offset, now - 60, now - 3600) for offset in range(51, partition.window_end)]
    depth = RetryDepth()
    depth.add(partition, [RecordTimes(50, now + 3600, now - 3600), *due])
    assert (depth.waiting, depth.in_work, depth.delayed) == (waiting, in_work, 1 + 500 - 3)
    assert 60 <= depth.oldest <= time.time() - now + 61
