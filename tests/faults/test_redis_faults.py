"""A slice of the soak suite `redis`, and its oracle."""

import pytest

from .redis_faults import WEIGHTS, judged, redis_run
from .redis_member import GROUPS, KEYS


@pytest.mark.redis
async def test_nothing_is_lost_or_out_of_order(own_redis, tmp_path):
    counts = await redis_run(own_redis, tmp_path, seed=1, faults=8, waves=100)
    assert counts["handled"] == 100 * KEYS
    assert len(counts["faults"]) == len(WEIGHTS) - 1


@pytest.mark.parametrize(
    ("numbers", "says"),
    [
        (range(2 * KEYS - 1), "lost"),
        ([KEYS, *range(KEYS), *range(KEYS + 1, 2 * KEYS)], "out of order"),
        ([*range(2 * KEYS), 0], "without a cause"),
    ],
)
def test_the_oracle_can_fail(numbers, says):
    lines = [("member", [group, str(number), str(at)]) for group in GROUPS for at, number in enumerate(numbers)]
    with pytest.raises(AssertionError, match=says):
        judged(lines, 2 * KEYS, {}, set())
