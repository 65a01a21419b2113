"""A broker that many services share must not make a reading block the event loop of an app."""

import asyncio
from difflib import SequenceMatcher

from streamfw import App, subscriber
from streamfw.administration.depths import Place, read_depths

NAMES = 30


async def test_other_tasks_run_while_names_are_compared_and_no_reading_compares_them_again(monkeypatch):
    turns = 0
    turns_of_comparisons = []
    real_quick_ratio = SequenceMatcher.quick_ratio

    def quick_ratio(matcher):
        turns_of_comparisons.append(turns)
        return real_quick_ratio(matcher)

    async def count_turns():
        nonlocal turns
        while True:
            turns += 1
            await asyncio.sleep(0)

    @subscriber("invoices-00")
    async def bill(invoice: int) -> None: ...

    async with App(bill, name="shop", broker="memory://").running() as app:
        misspelt = {f"invocies-{number:02}" for number in range(NAMES)}
        for name in (*misspelt, "temperatures"):
            await app.publish(name, 1)
        place = Place(app.broker(), [app.build().subscribers[0].subscription])
        monkeypatch.setattr(SequenceMatcher, "quick_ratio", quick_ratio)
        counter = asyncio.create_task(count_turns())
        try:
            for _ in range(2):
                depths = await read_depths(app.connection(), place, only_subscribed=True)
                assert {depth.name for depth in depths if not depth.group} == misspelt
        finally:
            counter.cancel()
    assert len(turns_of_comparisons) == len(set(turns_of_comparisons)) == NAMES + 1
