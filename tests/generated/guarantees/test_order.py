"""Order and limits over the processes of a group."""

from itertools import accumulate

import pytest

from streamfw import Limit

from .cell import cells
from .service import BESIDE


@cells("postgres_own_advisory-key", needs="passing a retry")
async def test_later_messages_pass_a_retry_if_it_need_not_hold_its_key(cell):
    if cell.refuses("passing a retry", retries_hold_key=False):
        return
    await cell.start(retries_hold_key=False)
    _, *later = await cell.publish(cell.item("key", "wait"), *cell.items(3, "key"))
    await cell.until_handled(later)
    cell.assert_order(later)


@pytest.mark.slow
@cells("postgres_rowlock-none", needs="limit")
async def test_a_limit_holds_over_all_processes(cell):
    options = {"limit": Limit(2), "workers": 4}
    if cell.refuses("limit", **options):
        return
    first = await cell.start(**options)
    items = await cell.publish(*cell.items(20, act="nap"))
    await cell.start(**options)
    items += await cell.publish(*cell.items(20, act="nap"))
    await cell.until_handled(items[:25])
    await cell.stop(first)
    await cell.until_handled(items)
    steps = sorted(cell.ledger.of("begin") + cell.ledger.of("end"), key=lambda entry: entry.place)
    assert max(accumulate(1 if entry.kind == "begin" else -1 for entry in steps)) <= 2


@pytest.mark.slow
@cells("memory-key", needs="limit")
async def test_a_rate_outlasts_a_restart(cell):
    store = BESIDE if cell.form.startswith(("kafka", "rabbit")) else None
    options = {"limit": Limit(3, per=3600, store=store), "beside": "sqlite"}
    if cell.refuses("limit", **options):
        return
    member = await cell.start(**options)
    await cell.publish(*cell.items(8))
    await cell.until("the rate is used up", lambda: len(cell.handled()) >= 3)
    await cell.until_state("limited")
    await cell.stop(member)
    await cell.start(**options)
    await cell.stay_quiet()
    assert cell.handled().total() == 3
