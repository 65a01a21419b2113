"""A form that is sent twice makes its change once."""

import asyncio

from streamfw import App, every
from streamfw.contracts.administration import Administration

from .kit import fail, form_of, letters_of, links_of, text_of, visiting


async def test_a_schedule_runs_once_for_each_confirmation():
    @every(days=1)
    async def remind() -> None: ...

    async with App(remind, broker="memory://").running() as app, visiting(app) as visitor:
        await app.pause("remind")
        link = links_of(await visitor.sees("/schedules", "Run now"), "Run now")[0]
        for confirmations in (1, 2):
            path, values = form_of(await visitor.get(link), "fire", with_page_id=True)
            answers = await asyncio.gather(visitor.post(path, data=values), visitor.post(path, data=values))
            answers.append(await visitor.post(path, data=values))
            assert [answer.status_code for answer in answers] == [200] * 3
            assert sum(queue.waiting for queue in await Administration.of(app.connection()).queues()) == confirmations


async def test_the_second_answer_says_what_the_first_request_did(app, visitor):
    await fail(app, "no stock")
    path, values = form_of(await visitor.confirmation("Delete"), "purge", with_page_id=True)
    for _ in range(2):
        assert "1 dead letter deleted" in text_of(await visitor.post(path, data=values))
    assert await letters_of(app) == []
    assert (await visitor.post(path, data=values, headers={"cookie": ""})).status_code == 403
