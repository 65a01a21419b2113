"""Slices of the soak suite `nats`, and its oracle."""

import pytest

from .nats_faults import WEIGHTS, judged_with_outages, nats_run
from .redis_member import GROUPS, KEYS


@pytest.mark.parametrize("fixture", ["own_nats", pytest.param("own_nats_cluster", marks=pytest.mark.repetition)])
async def test_nothing_is_lost_or_out_of_order(fixture, request, tmp_path):
    counts = await nats_run(request.getfixturevalue(fixture), tmp_path, seed=1, faults=len(WEIGHTS), waves=60)
    assert counts["handled"] == 60 * KEYS
    assert len(counts["faults"]) == len(WEIGHTS) - 1


def test_an_outage_explains_only_the_repeats_of_its_own_time():
    lines = [("member", [group, "0", at]) for group in GROUPS for at in ("10", "20")]
    assert judged_with_outages(lines, 1, {}, set(), [(10.5, 12)])["duplicates"] == len(GROUPS)
    with pytest.raises(AssertionError, match="without a cause"):
        judged_with_outages(lines, 1, {}, set(), [(12, 14)])
