"""Promises about a group that is added to a running service."""

from tests.combinations.ledger import MAIN, OTHER

from .cell import CELLS, cells, plan_of, refusal
from .service import Service


@cells("sqlite_lease-none")
async def test_a_new_group_gets_only_new_messages(cell):
    if cell.refuses("groups", groups=(MAIN, OTHER)):
        return
    await cell.start()
    await cell.until_handled(early := await cell.publish(*cell.items(3)))
    await cell.start(groups=(OTHER,))
    await cell.until_handled(await cell.publish(*cell.items(3)), OTHER)
    await cell.judge_soon("new group", "it has no earlier one", lambda: cell.handled(OTHER).keys().isdisjoint(early))


@cells("postgres_wal-none", among=[name for name in CELLS if not name.startswith("memory")])
async def test_created_groups_miss_nothing(cell):
    groups = (MAIN,) if refusal(cell.name, "groups") else (MAIN, OTHER)
    app = Service(plan_of(cell.name, cell.site, groups=groups), None).app
    assert not any(one.left_out for one in await app.create_groups())
    items = [*await cell.publish(*cell.items(3))]
    for group in groups:
        await cell.start(groups=(group,))
        await app.create_groups()  # beside a worker
        items += await cell.publish(*cell.items(2))
        await cell.until_handled(items, group)
    await cell.until_handled(items)
    assert all(cell.attempts(item) == [1] for item in items)
