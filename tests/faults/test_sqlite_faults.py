"""A slice of the soak suite `sqlite`."""

import pytest

from .redis_member import KEYS
from .sqlite_faults import sqlite_run


@pytest.mark.slow
async def test_nothing_is_lost_and_transactions_happen_once(tmp_path):
    counts = await sqlite_run(tmp_path, seed=1, kills=5, waves=40)
    assert counts["handled"] == 40 * KEYS
