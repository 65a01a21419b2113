"""Handlers on the connection of a test leave it as they found it, and their hooks run as in production."""

from contextlib import closing, nullcontext
from contextvars import ContextVar
from functools import partial

import pytest
from django.db import connections, transaction

from streamfw import App, subscriber
from streamfw.orm.django import Database
from streamfw.orm.sqlalchemy import Sessions
from streamfw.testing import SyncTestApp, TestApp
from tests.services.django import alias_of

from .layered import maker_of
from .test_in_test_apps import factory, on_sqlite, repeat
from .test_joined_sessions import sell

pytestmark = on_sqlite
TENANT = ContextVar("tenant")


@pytest.mark.parametrize("robust", [False, True])
@pytest.mark.parametrize("transactional", [False, True])
def test_hooks_of_django_run_in_order_although_one_fails(site, transactional, robust):
    alias = alias_of(site.url)
    on_commit = partial(transaction.on_commit, using=alias)
    ran = []

    @subscriber("orders", transactional=transactional, attempts=1)
    def handler(n: int):
        token = TENANT.set("acme")
        on_commit(lambda: ran.append(TENANT.get()))
        TENANT.reset(token)
        on_commit(lambda: 1 / 0, robust=robust)
        on_commit(lambda: on_commit(lambda: ran.append("of a hook")))
        ran.append("handler")

    with closing(connections[alias]) as connection, transaction.atomic(alias):
        on_commit(lambda: ran.append("of the test"))
        app = App(handler, components=[Database(alias)])
        with nullcontext() if robust else pytest.raises(ZeroDivisionError), SyncTestApp(app) as tb:
            tb.publish("orders", 1)
            tb.settle()
        assert "on_commit" not in vars(connection)
    assert ran == ["handler", "acme", "of a hook", "of the test"]


async def test_joined_sessions_leave_no_listener(site):
    @subscriber("orders", transactional=True, workers=2)
    async def handler(n: int):
        await sell(maker, n)

    async with maker_of(site) as maker, maker.kw["bind"].begin() as connection:
        maker.configure(bind=connection)
        async with TestApp(App(handler, components=[Sessions(maker, join=True)])) as tb:
            await tb.app.publish_many("orders", [1, 2])
            await tb.settle()
        events = connection.sync_connection.dispatch
        assert [*events.before_cursor_execute, *events.after_cursor_execute, *events.savepoint] == []
    assert site.sales() == [1, 2]


@pytest.mark.parametrize("on_connection", [False, True])
async def test_a_repeated_call_can_begin_the_session_of_the_test_again(site, on_connection):
    sales = iter([1, 2])

    async def work(_, access):
        await access.db.begin()
        await access.write(sale := next(sales))
        await access.flush()
        assert sale == 2

    async with (
        site.subscriber("async session", work, attempts=1, middleware=[repeat]) as (handler, [orm]),
        orm._maker.kw["bind"].begin() as connection,
    ):
        if on_connection:
            orm._maker.configure(bind=connection)
        async with TestApp(App(handler), transaction=factory("new session", orm)) as tb:
            await tb.publish("orders", 0)
            await tb.settle()
    assert site.sales() == [2]
