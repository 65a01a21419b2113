"""The owner of a lease gives up before another process can take over."""

import time
from unittest.mock import Mock

import pytest

from streamfw.brokerkit.leases.renewal import Renewer
from streamfw.brokerkit.leases.rows import Claim, OpenRows

TERM = 100_000.0


@pytest.mark.parametrize(("left", "lost"), [(0.04, True), (0.06, False)])
def test_a_row_in_a_lane_is_given_up_a_twentieth_of_the_term_before_its_end(left, lost):
    row = Mock(lane="key", lost=False, claim=Claim(1, time.monotonic() + left * TERM))
    rows, pump = OpenRows(), Mock(at_work=lambda: [row], not_yet_begun=list)
    rows.add([row])
    renewer = Renewer(Mock(), rows, TERM, lost=Mock(), look=Mock())
    renewer.trouble.failed(OSError("the server is away"))
    renewer.lose_lapsed(pump)
    assert row.lost is lost
    if not lost:
        seconds_until_the_next_look, _ = pump.claims_valid_for.call_args.args
        assert seconds_until_the_next_look <= 0.01 * TERM
