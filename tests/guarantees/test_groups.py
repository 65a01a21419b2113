"""Promises about a group that is added to a running service."""

from tests.combinations.ledger import MAIN, OTHER

from .cell import cells


@cells("sqlite_lease-none")
async def test_a_new_group_gets_only_new_messages(cell):
    if cell.refuses("groups", groups=(MAIN, OTHER)):
        return
    await cell.start()
    await cell.until_handled(early := await cell.publish(*cell.items(3)))
    await cell.start(groups=(OTHER,))
    await cell.until_handled(await cell.publish(*cell.items(3)), OTHER)
    await cell.judge_soon("new group", "it has no earlier one", lambda: cell.handled(OTHER).keys().isdisjoint(early))
