"""Promises about the processes of a group, and about several groups."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, TypeAlias

import pytest

from streamfw import Batch, Limit
from streamfw.errors import Unroutable

from ._cell import Cell
from ._ledger import MAIN, OTHER, Item
from ._promise_kit import Check, PromiseKit

FIGURE: Final = "seconds until free processes have the waiting work"
GROUPS: Final = (MAIN, OTHER)
_Record: TypeAlias = Callable[[str, object], None]


class SharingPromises(PromiseKit):
    @Check(None)
    async def test_order_holds_and_nothing_repeats_while_processes_come_and_go(self, cell: Cell) -> None:
        if cell.capabilities.at_most_once:
            pytest.skip("the broker delivers at most once, so a stop may lose messages")
        items: list[Item] = []

        async def wave() -> None:
            for act in ("nap", "fail pass", ""):
                items.extend(await cell.publish(*cell.items(6, act=act)))
            await cell.until("the wave has begun", lambda: cell.begins(items[-18]))

        first = await cell.start(workers=4)
        await wave()
        await cell.start(workers=4)
        await wave()
        await cell.stop(first)
        await wave()
        await cell.until_handled(items)
        await cell.stop()
        cell.assert_order(items)
        if cell.keeps("no repeats"):
            assert cell.handled() == dict.fromkeys(items, 1)

    @Check("no repeats")
    async def test_a_stop_repeats_nothing_behind_an_unfinished_message(self, cell: Cell) -> None:
        member = await cell.start()
        unfinished, *items = await cell.publish(cell.item("key", "wait"), *cell.items(9))
        await cell.until_ended(unfinished)
        await cell.until_handled(items)
        await cell.stop(member)
        await cell.start()
        await cell.fence()
        if not cell.keeps("no repeats"):
            await cell.until_ended(items[0], times=2)
        cell.judge("no repeats", set(cell.handled().values()) == {1}, cell.handled())

    @Check("processes share")
    async def test_free_processes_share_a_backlog(self, cell: Cell, record_property: _Record) -> None:
        for _ in range(3):
            await cell.start()
        if cell.keeps("processes share") and not cell.keeps("free process"):
            await cell.until_all_work()
        items = list(await cell.publish(*cell.items(12, act="hold")))
        published = time.monotonic()

        def at_work() -> set[str]:
            return {entry.replica for item in items for entry in cell.begins(item)}

        async def all_are_at_work() -> bool:
            if len(at_work()) < 3 and not cell.keeps("free process"):  # busy ones may keep all that they have claimed
                items.extend(await cell.publish(cell.item(f"more{len(items)}", "hold")))
            return len(at_work()) == 3

        await cell.until("a handler is at work", at_work)
        await cell.judge_soon("processes share", "all three processes are at work", all_are_at_work)
        if cell.keeps("processes share"):
            record_property(FIGURE, time.monotonic() - published)
        cell.open_gate()
        await cell.until_handled(items)

    @Check("free process")
    @pytest.mark.parametrize(
        "options", [{}, {"workers": 8, "limit": Limit(1, each_process=True)}], ids=["one", "limit"]
    )
    async def test_a_free_process_gets_what_waits_behind_a_long_job(
        self, cell: Cell, record_property: _Record, options: dict[str, Any]
    ) -> None:
        await cell.start(**options)
        long = cell.item("long", "hold")
        first = cell.items(200)
        quick = cell.items(5, "behind{}")
        if cell.claims_together:  # after an idle moment, the long job would have a claim to itself
            await cell.publish(*first, long, *quick)
        else:
            await cell.until_handled(await cell.publish(*first))
            await cell.publish(long, *quick)
        await cell.until("the long job has begun", lambda: cell.begins(long))
        await cell.until_state("limited" if options else "busy")
        if cell.keeps("free process"):
            await cell.start()
            started = time.monotonic()
            await cell.judge_soon("free process", "the quick jobs are handled", lambda: cell.has_handled(quick))
            record_property(FIGURE, time.monotonic() - started)
        else:
            cell.launch()  # its start may wait for the long job
        quick += await cell.publish(*cell.items(20, "later{}"))
        await cell.judge_soon("free process", "the later jobs are handled", lambda: cell.has_handled(quick))
        cell.open_gate()
        await cell.until_handled([long, *quick])

    @Check("free process")
    async def test_a_slow_batch_that_is_not_full_leaves_new_messages_to_a_free_process(self, cell: Cell) -> None:
        cell.needs("free process")
        if cell.ordered:
            pytest.skip("it needs a subscriber without an order")
        batch = Batch(10, wait=0.01)
        await cell.start(batch=batch)
        (long,) = await cell.publish(cell.item("long", "hold"))
        await cell.until_state("busy")
        quick = await cell.publish(*cell.items(5))
        await cell.start(batch=batch)
        await cell.until_handled(quick)
        cell.open_gate()
        await cell.until_handled([long])

    @Check("groups")
    async def test_each_group_gets_its_messages_and_only_those(self, cell: Cell) -> None:
        if cell.refuses("groups", groups=GROUPS):
            cell.judge("groups", False, "the build refuses two groups")
            return
        await cell.register(groups=(OTHER,))
        await cell.start()
        if cell.published_by_app:
            with suppress(Unroutable):
                await cell.client.publish(f"{cell.site.name}.{MAIN}_{cell.site.name}", cell.item("stray"))
        items = await cell.publish(cell.item("retried", "pause pass"), *cell.items(5))
        await cell.until_handled(items)
        await cell.start(groups=(OTHER,))  # it was away, and does not see the other group's retry
        items += await cell.publish(*cell.items(5))
        for group in GROUPS:
            await cell.until_handled(items, group)
        await cell.stop()
        assert cell.handled(MAIN) == cell.handled(OTHER) == dict.fromkeys(items, 1)

    @Check("first publish")
    async def test_early_messages_reach_every_group_of_the_first_app(self, cell: Cell) -> None:
        groups = (MAIN,) if cell.refuses("groups", groups=GROUPS) else GROUPS
        if not cell.keeps("first publish") and cell.published_by_app:
            with pytest.raises(Unroutable):
                await cell.publish(cell.item("early"))
            return
        early = await cell.publish(*cell.items(3))
        await cell.start(groups=groups)
        later = await cell.publish(*cell.items(3))
        for group in groups:
            await cell.until_handled(later, group)
        await cell.judge_soon(
            "first publish", "each group has them", lambda: all(cell.has_handled(early, group) for group in groups)
        )

    @Check("new group")
    async def test_a_new_group_gets_only_new_messages(self, cell: Cell) -> None:
        cell.requires("groups", groups=GROUPS)
        await cell.start()
        await cell.until_handled(early := await cell.publish(*cell.items(3)))
        await cell.start(groups=(OTHER,))
        await cell.until_handled(await cell.publish(*cell.items(3)), OTHER)
        await cell.judge_soon(
            "new group", "it has no earlier one", lambda: cell.handled(OTHER).keys().isdisjoint(early)
        )
