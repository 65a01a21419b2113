"""The owner of a lease renews it in time, or gives up before another process can take over."""

import asyncio
import time
from unittest.mock import AsyncMock, Mock

import pytest

from streamfw.brokerkit.leases.renewal import Renewer
from streamfw.brokerkit.leases.rows import OpenRows
from streamfw.contracts.leases import Claim
from streamfw.contracts.supervisor import Supervisor
from tests.helpers import eventually

TERM = 100_000.0


@pytest.mark.parametrize(("left", "lost"), [(0.04, True), (0.06, False)])
def test_a_row_in_a_lane_is_given_up_a_twentieth_of_the_term_before_its_end(left, lost):
    row = Mock(lane="key", lost=False, claim=Claim(1, time.monotonic() + left * TERM))
    rows, pump = OpenRows(), Mock(at_work=lambda: [row], not_yet_begun=list)
    rows.add([row])
    renewer = Renewer(Mock(), rows, TERM, on_lost=Mock(), check_leases=Mock())
    renewer.trouble.failed(OSError("the server is away"))
    renewer.lose_expired(pump)
    assert row.lost is lost
    if not lost:
        seconds_until_the_next_look, _ = pump.claims_valid_for.call_args.args
        assert seconds_until_the_next_look <= 0.01 * TERM


async def test_a_settlement_without_an_answer_does_not_stop_the_renewals_of_other_rows():
    """The server has removed the settled row, and `find_owned` waits for the settlement, whose connection is silent."""
    running, settled = (Mock(id=number, lost=False, claim=Claim(1, time.monotonic())) for number in (1, 2))
    rows = OpenRows()
    rows.add([running, settled])
    table = Mock(renew=AsyncMock(return_value={running.id}), find_owned=lambda _: asyncio.Event().wait())
    renewer = Renewer(table, rows, 0.1, on_lost=Mock(), check_leases=Mock())
    renewer.start(Supervisor())
    try:
        await eventually(lambda: table.renew.await_count > 1)
    finally:
        await renewer.close()
    assert running in table.renew.await_args.args[0]
    assert not settled.lost


async def test_each_row_is_renewed_again_and_again_also_after_an_idle_time():
    rows = OpenRows()
    table = Mock(renew=AsyncMock(side_effect=lambda due: {row.id for row in due}))
    renewer = Renewer(table, rows, 0.05, on_lost=Mock(), check_leases=Mock())
    renewer.start(Supervisor())
    try:
        for tokens in ((1, 2), (3, 3)):
            await eventually(lambda: not rows.added.is_set())
            claimed = [Mock(id=object(), lost=False, claim=Claim(token, time.monotonic())) for token in tokens]
            rows.add(claimed)
            for row in claimed * 3:
                await eventually(lambda row=row, until=row.claim.until: row.claim.until > until)
                assert row.claim.until <= time.monotonic() + 0.05
            assert tuple(row.claim.token for row in claimed) == tokens
            rows.lose(claimed)
    finally:
        await renewer.close()
