"""Promises about processes that are killed."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

import pytest

from streamfw.message import ERROR_TYPE

from ._cell import Cell
from ._ledger import Item
from ._promise_kit import Check, PromiseKit
from ._promises_leases import take_over
from ._service import SHORT

DEATHS: Final = 9
"""No broker needs more to find one deadly message with three attempts."""
_LONGEST_LEASE: Final = 10.0  # seconds


async def restarted_until(
    cell: Cell, done: Callable[[], Awaitable[bool]], most: int, wait: float = 0.0, **options: Any
) -> bool:
    """Replace each process that dies. Return True when `done`, and False after `most` deaths."""
    for _ in range(most):
        member = cell.launch(lease=SHORT, static=True, **options)

        async def decided(alive: Callable[[], bool] = member.alive) -> bool:
            return not alive() or await done()

        await cell.until("the process has died, or all messages are handled or dead letters", decided, tick=0.2)
        if member.alive():
            return True
        await asyncio.sleep(wait)
    return False


async def harmless_letters(cell: Cell, killers: int) -> list[Item]:
    """Return the harmless ones of 60 messages that have become dead letters."""
    options: dict[str, Any] = {"attempts": 3, "workers": 4}
    await cell.register(static=True, **options)
    deadly = {number * 60 // killers for number in range(killers)}
    items = [cell.item(f"key{number % 7}", "kill" if number in deadly else "") for number in range(60)]
    await cell.publish(*items)
    ended = await restarted_until(cell, partial(cell.have_ended, items), 5 * killers, **options)
    assert ended, f"{killers} deadly messages have not ended after {5 * killers} deaths"
    return [item for item in await cell.letters() if not item.act]


def _has_begun(cell: Cell, item: Item, times: int) -> bool:
    return len(cell.begins(item)) >= times


async def _require_short_lease(cell: Cell) -> None:
    successor, lease = await take_over(cell, await cell.start(), running=False)
    await cell.stop(successor)
    if lease > _LONGEST_LEASE:
        pytest.skip(f"it waits for 70 takeovers, and one takes {lease:.0f} s. Give the broker a lease of a few seconds")


class CrashPromises(PromiseKit):
    @Check("delivery", kills=True)
    async def test_at_least_once(self, cell: Cell) -> None:
        victim = await cell.start(workers=4, lease=SHORT)
        held = cell.item("key0", "hold pass")
        items = await cell.publish(*cell.items(4), held, *cell.items(4), *cell.items(4))
        await cell.until("a handler is at work", lambda: cell.begins(held))
        await cell.kill(victim)
        items += await cell.publish(*cell.items(4))
        await cell.start(workers=4)
        await cell.until("the messages of the killed process are delivered again", lambda: cell.has_handled(items))
        cell.assert_order(items)

    @Check("delivery", kills=True)
    async def test_a_crash_loses_no_waiting_retry_and_nothing_that_was_fetched_ahead(self, cell: Cell) -> None:
        victim = await cell.start(prefetch=50, lease=SHORT, static=True)
        retried = cell.item("retried", "pause pass")
        held = cell.item("held", "hold pass")
        items = await cell.publish(retried)
        await cell.until_ended(retried)
        items += await cell.publish(cell.item("retried"), held, *cell.items(3, "held"), *cell.items(20))
        await cell.until("a handler is at work", lambda: cell.begins(held))
        await asyncio.sleep(self.quiet)  # the broker has the retry by then, if it takes it
        await cell.kill(victim)
        items += await cell.publish(cell.item("retried"), cell.item("held"))
        await cell.start(static=True)
        await cell.until("the messages of the killed process are delivered again", lambda: cell.has_handled(items))
        cell.assert_order(items)

    @Check("crash counts", kills=True)
    async def test_a_crash_counts_as_an_attempt(self, cell: Cell) -> None:
        victim = await cell.start(attempts=5, lease=3 * SHORT, static=True)
        (item,) = await cell.publish(cell.item("key", "pause hold pass"))
        await cell.until("the second attempt runs", lambda: len(cell.begins(item)) == 2)
        await cell.kill(victim)
        await cell.start(attempts=5, static=True)
        await cell.until_handled([item])
        assert cell.attempts(item)[:2] == [1, 2]
        cell.judge("crash counts", cell.attempts(item)[2] == 3, f"the attempts were {cell.attempts(item)}")

    @Check("crash counts", kills=True)
    async def test_the_first_crash_counts_and_so_does_the_next(self, cell: Cell) -> None:
        cell.needs("crash counts")
        options: dict[str, Any] = {"attempts": 5, "lease": 3 * SHORT, "static": True}
        victim = await cell.start(**options)
        (item,) = await cell.publish(cell.item("key", "hold hold pass"))
        for times in (1, 2):
            await cell.until(f"delivery {times} has begun", partial(_has_begun, cell, item, times))
            await cell.kill(victim)
            victim = cell.launch(**options)
        await cell.until_handled([item])
        cell.judge("crash counts", cell.attempts(item) == [1, 2, 3], f"the attempts were {cell.attempts(item)}")

    @Check("poison message", kills=True)
    async def test_a_killer_takes_no_other_with_it(self, cell: Cell) -> None:
        options: dict[str, Any] = {"attempts": 3, "workers": 4}
        await cell.register(static=True, **options)
        items = await cell.publish(cell.item("killer", "kill"), *cell.items(40, act="nap"))
        killer = items[0]
        most = DEATHS if cell.keeps("poison message") else 5
        ended = await restarted_until(cell, partial(cell.have_ended, items), most, **options)
        letters = await cell.letters()
        assert not letters.keys() - {killer}, "harmless messages are dead letters"
        cell.judge("poison message", ended, f"{len(cell.begins(killer))} deaths")
        if ended:
            assert letters[killer].headers[ERROR_TYPE] == "ProcessDied"
        else:
            cell.open_gate()
            await cell.start(static=True, **options)
            await cell.until_handled(items)

    @Check("many killers", kills=True)
    async def test_many_killers(self, cell: Cell) -> None:
        cell.needs("poison message")
        if cell.may_have_long_lease:
            await _require_short_lease(cell)
        letters = await harmless_letters(cell, 24)
        cell.judge("many killers", not letters, f"harmless messages are dead letters: {letters}")
