"""Single-message handlers that share a transaction."""

import asyncio
import random
from collections import Counter
from contextlib import nullcontext, suppress

import asyncpg
import pytest

from streamfw import App, DeadLetter, Message, SharedCommit, subscriber
from streamfw.inbox import Inbox
from streamfw.testing import TestApp
from streamfw.unit_of_work import after_commit
from streamfw_postgres import Transaction
from tests.helpers import eventually

from .conftest import AT_ONCE

TEN = SharedCommit(10, within=600)
INSERT = "insert into sale (n) values ($1)"


@pytest.mark.sampled
@pytest.mark.parametrize("form", ["lease", "rowlock"])
async def test_the_count_ends_a_transaction(shop, form):
    @subscriber("orders", transactional=True, commit=TEN, prefetch=50)
    async def sell(n: int, db: Transaction):
        await db.execute(INSERT, n)

    await shop.load(range(25))
    await shop.drain(shop.app(sell, options={"form": form}))
    assert (await shop.sales(), await shop.commits()) == (list(range(25)), [10, 10, 5])


async def test_the_time_ends_it_and_the_rest_is_not_marked(shop):
    @subscriber("orders", transactional=True, commit=SharedCommit(10, within=0.02), middleware=[Inbox()])
    async def sell(n: int, db: Transaction):
        await db.execute(INSERT, n)
        await asyncio.sleep(0.012)

    await shop.load(range(10))
    await shop.drain(shop.app(sell))
    assert sorted(await shop.sales()) == list(range(10))
    assert max(await shop.commits()) <= 2


@pytest.mark.sampled
@pytest.mark.parametrize("fault", ["raises", "outcome", "swallowed", "deferred", "cancelled", "connection"])
async def test_only_the_message_that_fails_is_charged(shop, fault):
    await shop.sql.execute("alter table sale add unique (n) deferrable initially deferred")
    after = []

    @subscriber("orders", transactional=True, commit=TEN, attempts=1, middleware=[Inbox()], publishes="sold")
    async def sell(n: int, db: Transaction):
        await db.execute(INSERT, n)
        await after_commit(lambda: after.append(n))
        match fault if n == 4 else None:
            case "raises":
                raise ValueError
            case "outcome":
                return DeadLetter()
            case "swallowed":
                with suppress(asyncpg.PostgresError):
                    await db.execute("select 1 / 0")
                return None
            case "deferred":
                await db.execute(INSERT, n)
            case "cancelled":
                asyncio.current_task().cancel()
                await asyncio.sleep(0)
            case "connection":
                await db.execute("select pg_terminate_backend(pg_backend_pid())")
        return n

    await shop.load(range(12))
    await shop.drain(shop.app(sell))
    good = [n for n in range(12) if n != 4]
    assert sorted(await shop.sales()) == sorted(after) == await shop.waiting("sold") == good
    assert (await shop.waiting("orders.dead"), await shop.marks()) == ([4], {f"m{n}" for n in good})


@pytest.mark.sampled
@pytest.mark.cases("slow", mode=["done", "claim"])
@pytest.mark.parametrize("mode", ["transactional", "done", "claim"])
async def test_order_with_failures_and_duplicates(shop, mode):
    draw = random.Random(5)
    failing = set(draw.sample(range(80), 8))

    @subscriber("orders", transactional=True, commit=TEN, workers=3, ordered_by="key", backoff=AT_ONCE, attempts=2)
    async def sell(n: int, db: Transaction, message: Message):
        await db.execute(INSERT, n)
        assert message.attempt == 1 + (n in failing)

    await shop.load(sorted([*range(80), *draw.sample(range(80), 20)]), key=lambda n: str(n % 13))
    await shop.drain(shop.app(sell, middleware=[Inbox(mode=mode)]))
    assert sorted(await shop.sales(), key=lambda n: n % 13) == sorted(range(80), key=lambda n: n % 13)


@pytest.mark.sampled
@pytest.mark.cases("slow", statement=["rollback; begin", "rollback"])
@pytest.mark.parametrize("inbox", [False, True])
@pytest.mark.parametrize("statement", ["commit", "rollback", "rollback; begin"])
async def test_a_handler_that_ends_the_transaction_harms_no_other_message(shop, statement, inbox):
    statements = [statement]

    @subscriber("orders", transactional=True, commit=TEN, attempts=1, middleware=[Inbox()] * inbox)
    async def sell(n: int, db: Transaction):
        await db.execute(INSERT, n)
        if n == 3 and statements:
            await db.execute(statements.pop())

    await shop.load(range(7))
    await shop.drain(shop.app(sell))
    assert sorted(await shop.sales()) == list(range(7))


async def test_each_step_after_the_commit_has_the_whole_timeout():
    sent = []

    @subscriber("orders", transactional="default", commit=TEN, timeout=100)
    async def sell(n: int):
        async def mail():
            await asyncio.sleep(500 if n == 1 else 60)
            sent.append(n)

        await after_commit(mail)

    async with TestApp(App(sell), transaction=nullcontext) as tb:
        await tb.app.publish_many("orders", range(4))
        await tb.advance(1000)
    assert sent == [0, 2, 3]


async def test_a_deadlock_of_two_groups_charges_no_message(shop):
    locked, calls = asyncio.Barrier(2), Counter()

    @subscriber("orders", transactional=True, commit=TEN, workers=2, attempts=1, prefetch=50)
    async def sell(n: int, db: Transaction):
        calls[n] += 1
        await db.execute("select pg_advisory_xact_lock($1)", (0, 1, 1, 0)[n])
        if n in (0, 2) and calls[n] == 1:
            await locked.wait()
        await db.execute(INSERT, n)

    await shop.load(range(4))
    await shop.drain(shop.app(sell))
    assert sorted(await shop.sales()) == [0, 1, 2, 3] and calls.total() > 4


async def test_a_lost_lease_commits_nothing_of_its_message(shop):
    @subscriber("orders", transactional=True, commit=TEN, prefetch=50)
    async def sell(n: int, db: Transaction):
        await db.execute(INSERT, n)
        await shop.sql.execute("update streamfw.message set token = 2 where message_id = 'm0' and token <> 2")
        await after_commit(lambda: done.append(n))

    done = []
    await shop.load(range(3))
    async with shop.app(sell).running():
        await eventually(lambda: 2 in done)
    assert (await shop.sales(), await shop.waiting("orders")) == ([1, 2], [0])


@pytest.mark.parametrize("live", [False, True])
async def test_a_test_sees_only_what_was_committed(shop, live):
    @subscriber("orders", transactional="db", commit=TEN, attempts=1, publishes="sold")
    async def sell(n: int):
        return 0 // (n - 3) + n

    app = App(sell, brokers={"default": "memory://", "db": shop.database.dsn}, outbox="db", middleware=[Inbox("db")])
    async with TestApp(app, live=live) as tb:
        with tb.expect(ZeroDivisionError):
            await app.publish_many("orders", range(6))
            await tb.settle()
    tb.assert_acked(sell, times=5)
    tb.assert_dead_lettered(sell, times=1)
    assert sorted(one.value for one in tb.published("sold")) == [0, 1, 2, 4, 5]
