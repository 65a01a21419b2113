"""The dashboard shows the one diagnosis: with the app's processes, and from the broker alone."""

import asyncio

import pytest

from streamfw import App, Backoff, subscriber
from streamfw_redis import RedisBroker
from streamfw_sqlite import SqliteBroker
from tests.helpers import eventually

from .kit import text_of, visiting

NEVER = Backoff(first=3600, max=3600)


@pytest.mark.sampled
@pytest.mark.parametrize("alone", [False, True])
@pytest.mark.parametrize(("order", "title"), [(None, "is retrying"), ("key", "is held by a key")])
async def test_a_failing_message_is_named_and_can_be_retried_now(tmp_path, order, title, alone):
    stock, handled = {}, []

    @subscriber("orders", workers=4, ordered_by=order, backoff=NEVER)
    async def ship(item: str) -> None:
        handled.append(stock[item])

    @subscriber("audit")
    async def audit(item: str) -> None: ...

    url = f"sqlite:///{tmp_path}/shop.db"
    app = App(audit, ship, name="shop", broker=url)
    async with app.running(), visiting(SqliteBroker(url) if alone else app) as visitor:
        await visitor.sign_in()
        await app.publish("orders", "<b>tea", key="anna", message_id="m1")
        page = await visitor.sees(
            "/", "1 problem", f"orders (shop) {title} KeyError: '<b>tea'", " in ship", "message m1."
        )
        assert "<b>tea" not in page.text and ("key 'anna'" in text_of(page)) == bool(order)
        assert page.text.index(">orders</a>") < page.text.index(">audit</a>")
        if not alone:
            await visitor.sees("/subscribers", "attempt 2 is due", "KeyError: '<b>tea'")
            await visitor.sees("/service", "waiting · held" if order else "waiting · retrying")
        stock["<b>tea"] = 1
        page = await visitor.sees("/queue?name=orders&group=shop", "Waiting for a retry", "anna", "Retry now")
        await visitor.submit(page, "retry")
        await eventually(lambda: handled == [1])
        await visitor.sees("/", "Nothing is wrong")
        assert (await visitor.submit(page, "retry")).status_code == 409


async def test_running_messages_are_listed():
    @subscriber("orders")
    async def ship(item: str) -> None:
        await asyncio.Event().wait()

    app = App(ship, name="shop", broker="memory://", drain_timeout=0)
    async with app.running(), visiting(app) as visitor:
        await app.publish("orders", "tea", message_id="m1")
        await visitor.sees("/queue?name=orders&group=shop", "Running for", "m1")
        await visitor.sees("/subscribers", "all workers busy")


@pytest.mark.redis
async def test_an_outage_is_one_problem(own_redis):
    async def ship(item: str) -> None: ...

    for number in range(5):
        subscriber(f"orders{number}")(ship)
    app = App(ship, name="shop", broker=RedisBroker(own_redis.url, poll=0.05))
    async with app.running(), visiting(app) as visitor:
        await visitor.sees("/", "Nothing is wrong")
        await asyncio.to_thread(own_redis.kill)
        await visitor.sees("/", "1 problem", "cannot be read", "5 subscribers will go on when it is back")
        page = await visitor.sees("/subscribers", "unreachable")
        assert "tag good" not in page.text
