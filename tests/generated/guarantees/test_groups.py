"""Groups that are created before their subscribers run."""

from tests.generated.combinations.ledger import MAIN_GROUP, OTHER_GROUP

from .cell import CELLS, cells, plan_of, refusal
from .service import Service


@cells("postgres_wal-none", among=[name for name in CELLS if not name.startswith("memory")])
async def test_created_groups_miss_nothing(cell):
    groups = (MAIN_GROUP,) if refusal(cell.name, "groups") else (MAIN_GROUP, OTHER_GROUP)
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
