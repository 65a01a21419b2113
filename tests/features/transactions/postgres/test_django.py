"""Django's ORM in the transaction of a message."""

import asyncio
from contextlib import nullcontext, suppress
from functools import cache, partial
from typing import Annotated

import pytest
from django.db import DataError, connections, models, transaction

from streamfw import App, SharedCommit, SyncPublisher, subscriber
from streamfw.inbox import Inbox
from streamfw.orm.django import Database
from streamfw.testing import TestApp
from tests.helpers import eventually
from tests.services.django import alias_of


@cache
def model():
    class Sale(models.Model):
        n = models.IntegerField()

        class Meta:
            app_label, db_table = "shop", "sale"

    return Sale


@pytest.mark.slow
@pytest.mark.parametrize("live", [True, False])
@pytest.mark.parametrize("commit", [None, SharedCommit(4, 600)])
async def test_rows_marks_and_publishes_commit_together(shop, commit, live):
    alias, committed, cuts = alias_of(shop.database.dsn), [], [5] * live
    sales = model().objects.using(alias)

    @subscriber("orders", transactional=True, commit=commit, workers=2, attempts=1, middleware=[Inbox()])
    def sell(n: int, sold: Annotated[SyncPublisher[int], "sold"]):
        sales.create(n=n)
        sold.publish(n)
        transaction.on_commit(partial(divmod, 1, n - 4), alias)
        transaction.on_commit(lambda: committed.append(sales.get(n=n).n), alias)
        assert n != 1
        if n in (2, 3):
            with suppress(DataError), transaction.atomic(alias) if n == 3 else nullcontext():
                sales.create(n=2**40)
        if n in cuts:
            cuts.clear()
            connections[alias].cursor().execute("select pg_terminate_backend(pg_backend_pid())")

    app = App(sell, name="default", broker=shop.database.dsn, components=[Database(alias)])
    async with TestApp(app, live=live, raise_errors=False, timeout=60) as tb:
        await asyncio.gather(*(app.publish("orders", n, message_id=f"m{n}") for n in [0, *range(8), 6]))
        await tb.advance(0 if live else 5)
        await eventually(lambda: len(committed) == 6 and len(tb.dead_letters(sell)) == 2)
    good = [0, 3, 4, 5, 6, 7]
    assert sorted(await shop.sales()) == sorted(committed) == sorted(one.value for one in tb.published("sold")) == good
    if live:
        assert (await shop.waiting("sold"), await shop.marks()) == (good, {f"m{n}" for n in good})
