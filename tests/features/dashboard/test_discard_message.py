"""The buttons that delete one message, or make it a dead letter."""

import logging

import pytest

from streamfw import App, Backoff, subscriber
from streamfw.outbox.outbox import Outbox
from streamfw_sqlite import SqliteBroker
from tests.helpers import eventually

from .kit import HOSTILE_TEXT, TOKEN, form_of, letters_of, links_of, shop, text_of, visiting


@pytest.mark.sampled
@pytest.mark.parametrize(("action", "alone"), [("discard", False), ("deadletter", False), ("deadletter", True)])
async def test_the_message_that_holds_a_key_is_removed(tmp_path, caplog, action, alone):
    handled = []

    @subscriber("orders", ordered_by="key", backoff=Backoff(first=3600, max=3600))
    async def ship(item: str) -> None:
        handled.append({"tea": 1}[item])

    caplog.set_level(logging.INFO, "streamfw")
    url = f"sqlite:///{tmp_path}/shop.db"
    app = App(ship, name="shop", broker=url)
    async with app.running(), visiting(SqliteBroker(url) if alone else app) as visitor:
        await app.publish("orders", "coffee", key="anna", message_id=HOSTILE_TEXT)
        await app.publish("orders", "tea", key="anna")
        await visitor.sign_in()
        queue = await visitor.sees("/queue?name=orders&group=shop", "is held by a key", "Delete…")
        page = await visitor.get(links_of(queue, "Delete…")[0])
        assert all(words in text_of(page) for words in ("shop.db", "KeyError: 'coffee'", "go on without it"))
        assert "<script>" not in page.text
        path, values = form_of(page, action)
        assert (await visitor.post(path, data=values | {"form_key": ""})).status_code == 403
        assert (await visitor.post(path, data=values | {"url": "memory://"})).status_code == 409
        assert (await visitor.post(path, data=values | {"name": "other"})).status_code == 404
        assert not handled
        assert "The message was" in text_of(await visitor.submit(page, action))
        await eventually(lambda: handled == [1])
        letters = [one.message_id for one in await letters_of(app)]
        assert letters == ([HOSTILE_TEXT] if action == "deadletter" else [])
        again = await visitor.submit(page, action)
        assert again.status_code == 409 and "no longer waits" in text_of(again)
    assert sum(text.startswith(f"dashboard: message {HOSTILE_TEXT!r}") for text in caplog.messages) == 1


async def test_a_waiting_message_is_discarded():
    async with shop("memory://").running() as app, visiting(app) as visitor:
        await visitor.sign_in()
        await app.pause("ship")
        await app.publish_many("orders", ["tea", "coffee"])
        page = await visitor.sees("/waiting?name=orders&group=shop", "coffee")
        await visitor.submit(await visitor.get(links_of(page, "Delete…")[0]), "discard")
        await app.resume("ship")
        await eventually(lambda: app.handled == ["coffee"])


async def test_the_messages_of_an_outbox_stay(tmp_path):
    brokers = {"default": "memory://", "db": f"sqlite:///{tmp_path}/shop.db"}
    app = App(name="shop", brokers=brokers, outbox=Outbox("db", always=True, relay=False))
    async with app.running(), visiting(app) as visitor:
        await visitor.sign_in()
        id = await app.publish("orders", "tea")
        await visitor.sees("/", "wait for a relay")
        queue = {"broker": "db", "name": "outbox.default", "group": ""}
        assert not links_of(await visitor.get("/waiting", params=queue), "Delete…")
        form = queue | {"id": id, "url": app.broker("db").describe(), "force": "1"}
        answer = await visitor.post("/discard", data=form, headers={"authorization": f"Bearer {TOKEN}"})
        assert answer.status_code == 409 and "outbox" in text_of(answer)
        assert "tea" in text_of(await visitor.get("/waiting", params=queue))


async def test_the_operator_is_told_of_on_dead_letter():
    async def refund(item: str) -> None: ...

    @subscriber("orders", attempts=1, on_dead_letter=refund)
    async def ship(item: str) -> None: ...

    async with App(ship, name="shop", broker="memory://").running() as app, visiting(app) as visitor:
        await visitor.sign_in()
        await app.pause("ship")
        await app.publish("orders", "tea")
        waiting = await visitor.sees("/waiting?name=orders&group=shop", "tea")
        page = await visitor.get(links_of(waiting, "Delete…")[0])
        assert "stays in orders.dead" in text_of(page) and "on_dead_letter" in text_of(page)
        assert "name=orders.dead" in (await visitor.submit(page, "deadletter")).text
