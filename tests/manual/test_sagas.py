"""docs/how-to/sagas.md, with a deadline and a payment that race for each order."""

import asyncio
import re
import sys
from collections import Counter
from types import ModuleType

import pytest

from streamfw import DeadLetter
from tests.features.transactions.sites import Site
from tests.helpers import eventually

from .blocks import ROOT

pytestmark = pytest.mark.slow


@pytest.mark.sampled
@pytest.mark.parametrize("kind", ["sqlite", "postgres", "mysql"])
async def test_each_paid_order_is_shipped_or_refunded_once(kind, request, tmp_path, monkeypatch, migrated):
    if kind == "postgres":
        site = Site("postgresql", request.getfixturevalue("database"))
    else:
        site = Site(kind, tmp_path / "shop.db" if kind == "sqlite" else request.getfixturevalue(kind))
    await asyncio.to_thread(site.sql, "create table orders (id int primary key, state varchar(20))")
    monkeypatch.setenv("STREAMFW_BROKERS__DEFAULT__URL", site.with_options())
    monkeypatch.setitem(sys.modules, "saga", saga := ModuleType("saga"))
    exec(re.search(r'"saga.py"\n(.*?)```', (ROOT / "docs/how-to/sagas.md").read_text(), re.DOTALL)[1], vars(saga))
    shipped, refunded, move = [], [], saga.move

    async def move_slowly(*arguments):
        has_moved = await move(*arguments)
        await asyncio.sleep(0.02)
        return has_moved

    async def book_carrier(number):
        if number % 3 == 0:
            raise DeadLetter("no such address")
        shipped.append(number)

    @saga.app.subscriber("refunds")
    async def note(number: int) -> None:
        refunded.append(number)

    async def have_states(count, *states):
        rows = await asyncio.to_thread(site.sql, "select state from orders")
        return sum(row[0] in states for row in rows) == count

    saga.move, saga.book_carrier = move_slowly, book_carrier
    async with saga.app.running() as app:
        await app.publish_many("checkouts", list(range(40)))
        await eventually(lambda: have_states(40, "placed"))
        await asyncio.gather(app.publish_many("deadlines", list(range(30))), app.publish_many("paid", list(range(40))))
        await eventually(lambda: have_states(40, "shipped", "refunded"))
        await eventually(lambda: len({*shipped, *refunded}) == 40)
        for number in (31, 31, 33):  # a second payment for a shipped and for a refunded order; one notice comes twice
            await app.publish("paid", number, message_id=f"second payment of {number}")
        await eventually(lambda: refunded.count(33) == 2)
    assert Counter([*set(shipped), *refunded]) == Counter([*range(40), 31, 33])
    assert {31, 32} <= set(shipped)
