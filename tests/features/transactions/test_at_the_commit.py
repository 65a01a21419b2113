"""Errors that come only with the commit, the hooks that follow it, and the rollback of a shared commit."""

import sqlite3
from contextvars import ContextVar
from uuid import uuid4

import asyncpg
import django.db
import pytest
import sqlalchemy.exc
from asgiref.local import Local
from sqlalchemy import event
from sqlalchemy.util import await_only

from streamfw import App, Batch, DeadLetter, Drop, SharedCommit, subscriber
from streamfw.errors import BrokerRefused
from streamfw.inbox import Inbox
from streamfw.orm.django import Database
from streamfw.unit_of_work import current_unit
from tests.helpers import eventually, pumps_of
from tests.services.django import alias_of

from .sites import KINDS

TENANT = ContextVar("tenant", default="nobody")
SHARED = SharedCommit(10, within=60)


def with_orphans(site):
    site.sql("create table line (sale integer references sale deferrable initially deferred)")


async def sell_with_line(n, access):
    await access.write(n)
    await access.publish(n)
    await access.execute(f"insert into line values ({404 if n == 2 else n})")


def own_error(site, kind):
    if kind == "raw":
        return sqlite3.IntegrityError if site.name == "sqlite" else asyncpg.ForeignKeyViolationError
    return django.db.IntegrityError if kind == "django" else sqlalchemy.exc.IntegrityError


def noting(errors, outcome=Drop):
    return lambda error: errors.append(error) or outcome()


@pytest.mark.slow
@pytest.mark.cases("repetition", site="postgres")
@pytest.mark.parametrize(
    ("site", "kind", "options", "broker"),
    [
        *((site, kind, {}, {}) for site in ("sqlite", "postgres") for kind in KINDS),
        ("sqlite", "django", {"commit": SHARED}, {}),
        ("postgres", "django", {"commit": SHARED, "middleware": [Inbox()]}, {}),
        ("postgres", "async session", {"middleware": [Inbox()]}, {}),
        ("postgres", "raw", {}, {"form": "rowlock"}),
    ],
    indirect=["site"],
)
async def test_a_deferred_constraint_raises_the_error_of_the_orm(site, kind, options, broker):
    with_orphans(site)
    errors, expected = [], own_error(site, kind)
    rules = {BrokerRefused: DeadLetter, expected: noting(errors)}
    own_engine = site.name != "sqlite"  # the broker's engine turns SQLite's foreign keys on
    async with site.subscriber(kind, sell_with_line, own_engine, on_error=rules, **options) as (handler, components):
        await site.handled(
            App(handler, name="default", broker=site.with_options(**broker), components=components), [1, 2, 3]
        )
    assert [type(error) for error in errors] == [expected]
    assert "foreign key" in str(errors[0]).lower()
    assert site.sales() == site.waiting("sold") == [1, 3]
    assert site.waiting("orders.dead") == []


@pytest.mark.parametrize("site", ["sqlite"], indirect=True)
async def test_a_deferred_constraint_fails_a_batch(site):
    with_orphans(site)
    errors, alias = [], alias_of(site.url)

    @subscriber("orders", transactional=True, batch=Batch(5), on_error={django.db.IntegrityError: noting(errors)})
    def sell(numbers: list[int]):
        django.db.connections[alias].cursor().execute("insert into line values (404)")

    await site.handled(App(sell, name="default", broker=site.url, components=[Database(alias)]), [1, 2])
    assert len(errors) == 3, "of the batch, and then of each message alone"


@pytest.mark.parametrize(
    ("site", "kind"), [*(("sqlite", kind) for kind in KINDS), ("postgres", "django")], indirect=["site"]
)
async def test_hooks_have_the_context_of_their_message(site, kind):
    seen, stamps, local = {}, {}, Local()

    async def of_tenant(message, call_next):
        token = TENANT.set(f"tenant {message.body.decode()}")
        try:
            return await call_next(message)
        finally:
            TENANT.reset(token)

    async def stamp(message, send):
        stamps[int(message.body)] = TENANT.get()
        await send(message)

    async def work(n, access):
        def note():
            seen[n] = TENANT.get(), current_unit()

        async def publish():
            note()
            await access.sold.publish(n)

        def publish_blocking(*_):
            note()
            access.sold.publish(n)

        def django_hook():
            assert local.language == n
            publish_blocking()

        await access.write(n)
        if n == 2:
            TENANT.set("set by the handler")
        if kind == "raw":
            await access.after_commit(publish)
        elif kind == "django":
            local.language = n
            access.db.on_commit(_abort)
            access.db.on_commit(django_hook)
        elif kind == "session":
            event.listen(access.db, "after_commit", publish_blocking)
        else:
            event.listen(access.db.sync_session, "after_commit", lambda _: await_only(publish()))

    async with site.subscriber(kind, work, middleware=[of_tenant], commit=SHARED) as (handler, components):
        app = App(
            handler, name="default", broker=site.with_options(), components=components, publish_middleware=[stamp]
        )
        await site.handled(app, [1, 2, 3])
    tenants = {1: "tenant 1", 2: "set by the handler", 3: "tenant 3"}
    assert seen == {n: (tenant, None) for n, tenant in tenants.items()}
    assert stamps == tenants
    assert site.waiting("sold") == [1, 2, 3]


@pytest.mark.sampled
@pytest.mark.parametrize("site", ["sqlite", "mysql", "postgres"], indirect=True)
@pytest.mark.parametrize("kind", ["django", "session", pytest.param("async session", marks=pytest.mark.repetition)])
async def test_hooks_of_the_orm_run_only_after_a_commit(site, kind):
    hooks = []

    async def work(n, access):
        await access.write(n)
        if kind == "django":
            access.db.on_commit(lambda: hooks.append(n))
        else:
            event.listen(getattr(access.db, "sync_session", access.db), "after_commit", lambda _: hooks.append(n))
        if n == 1:
            raise ValueError
        return Drop() if n == 2 else None

    async def failing_afterwards(message, call_next):
        outcome = await call_next(message)
        if message.body == b"3":
            raise ValueError
        return outcome

    async with site.subscriber(kind, work, attempts=1, middleware=[failing_afterwards]) as (handler, components):
        await site.handled(
            App(handler, name="default", broker=site.with_options(), components=components), [1, 2, 3, 4]
        )
    assert hooks == site.sales() == [4]


@pytest.mark.sampled
@pytest.mark.parametrize("site", ["sqlite", "mysql", "postgres"], indirect=True)
@pytest.mark.parametrize("queue_in", ["the store", "another broker"])
async def test_the_rollback_of_a_shared_commit_restores_every_body(site, queue_in):
    bodies = []

    async def times_ten(message, call_next):
        bodies.append(int(bytes(message.body)))
        message.body = bytes(message.body) + b"0"
        return await call_next(message)

    async def work(n, access):
        await access.write(n)
        if len(bodies) == 3:
            raise ValueError

    # MySQL shares a transaction only at this level.
    url = site.with_options(isolation="read_committed") if site.name == "mysql" else site.with_options()
    brokers = {"default": url}
    store = "default"
    if queue_in == "another broker":
        brokers = {"default": f"memory://{uuid4().hex}", "db": url}
        store = "db"
    async with App(broker=brokers["default"]).running() as loading:
        await loading.publish_many("orders", [1, 2, 3])
    async with (
        site.subscriber("raw", work, middleware=[times_ten], commit=SHARED, workers=1) as (handler, _),
        App(handler, name="shop", brokers=brokers, store=store).running() as app,
    ):
        await eventually(lambda: pumps_of(app)[0].counters.acked == 3)
    assert bodies == [1, 2, 3, 1, 2, 3]
    assert site.sales() == [10, 20, 30]


def _abort():
    raise BaseException
