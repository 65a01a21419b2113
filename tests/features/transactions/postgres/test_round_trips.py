"""Round trips of handlers' connections, counted on the wire, and the marks that go along with BEGIN."""

import asyncio
import time
from contextlib import suppress
from datetime import timedelta

import asyncpg
import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from streamfw import App, Batch, SharedCommit, subscriber
from streamfw.inbox import Inbox
from streamfw_postgres import Queue, Transaction
from tests.helpers import eventually, pumps_of
from tests.services.proxy import Proxy

from .conftest import AT_ONCE

pytestmark = pytest.mark.usefixtures("endless_chains")


class Counting(Proxy):
    """Counts the times that a handler's connection speaks after the server has."""

    trips = 0

    async def _serve(self, reader, writer):
        read, write, state = reader.read, writer.write, {"answered": True}

        async def reading(size):
            data = await read(size)
            state["counts"] = state.get("counts") or b"streamfw handler" in data
            self.trips += bool(data and state["counts"] and state.pop("answered", False))
            return data

        reader.read, writer.write = reading, lambda data: (state.update(answered=True), write(data))
        await super()._serve(reader, writer)


def passing(message, call_next):
    return call_next(message)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("kind", "source", "options", "ours"),
    [
        ("plain", "orders", {"middleware": []}, 1),  # a commit begins the next transaction
        ("plain", "orders", {"middleware": [], "timeout": 600}, 2),
        ("plain", "orders", {}, 1),  # and writes its mark
        ("plain", "orders", {"middleware": [Inbox()]}, 1),
        ("plain", Queue("orders", history=timedelta(days=1)), {}, 1),
        ("plain", Queue("orders", history=timedelta(days=1)), {"ordered_by": "key"}, 2),
        ("plain", "orders", {"broker": "other", "transactional": "default"}, 1),
        ("plain", Queue("orders", form="rowlock"), {}, 4),  # two of them are the claim
        ("plain", "orders", {"commit": SharedCommit(5, within=600)}, 2 / 5),
        ("async session", "orders", {}, 1),
        ("async session", "orders", {"timeout": 600}, 2),
        ("async session", "orders", {"broker": "other", "transactional": "default"}, 1),
        ("session", "orders", {}, 1),
        ("session", "orders", {"timeout": 600}, 2),
    ],
)
async def test_a_message_costs_one_or_two_round_trips(shop, kind, source, options, ours):
    seen = []

    async def plain(n: int, db: Transaction):
        seen.append(proxy.trips)
        await db.execute("insert into sale (n) values ($1)", n)

    async def async_session(n: int, db: AsyncSession):
        seen.append(proxy.trips)
        await db.execute(text("insert into sale (n) values (:n)"), {"n": n})

    def session(n: int, db: Session):
        seen.append(proxy.trips)
        db.execute(text("insert into sale (n) values (:n)"), {"n": n})

    handler = {"plain": plain, "async session": async_session, "session": session}[kind]
    subscriber(source, **{"transactional": True, "middleware": [passing, Inbox()], "prefetch": 50, **options})(handler)
    async with Counting.to_tcp("127.0.0.1", shop.database.port) as proxy:
        brokers = {"default": shop.database.at(proxy.host, proxy.port).dsn, "other": "memory://"}
        async with App(handler, name="default", brokers=brokers).running() as app:
            await app.publish_many("orders", range(25), broker=options.get("broker", "default"))
            await eventually(lambda: len(seen) == 25)
    assert seen[20] - seen[10] == 10 * (1 + ours)
    assert await shop.sales() == list(range(25))


@pytest.mark.sampled
@pytest.mark.parametrize("form", ["lease", "rowlock"])
async def test_ids_stay_text(shop, form):
    ids = ["'", "\\", "\\'; select 1/0; --", '"', "a,b}", "null", " ", "$1 %s", "é☃", "x" * 700]
    await shop.sql.execute(f'alter database "{shop.database.database}" set standard_conforming_strings = off')

    @subscriber("orders", transactional=True, middleware=[Inbox()])
    async def sell(n: int, db: Transaction):
        await db.execute("insert into sale (n) values ($1)", n)

    await shop.load([*range(len(ids))] * 2, ids.__getitem__)
    await shop.drain(shop.app(sell, options={"form": form}))
    assert (sorted(await shop.sales()), await shop.marks()) == (list(range(len(ids))), set(ids))


async def test_a_key_that_cannot_be_stored_fails_only_its_message(shop):
    keys = {b"0": "a\0b", b"1": "\ud800", b"3": "fine"}

    @subscriber("orders", transactional=True, attempts=1, middleware=[Inbox(key=lambda message: keys[message.body])])
    async def sell(n: int): ...

    await shop.load(range(4))
    await shop.drain(shop.app(sell))
    assert (await shop.waiting("orders.dead"), await shop.marks()) == ([0, 1, 2], {"fine"})


async def test_middleware_further_out_may_skip_or_repeat_the_inbox(shop):
    failures = [ValueError()]

    async def outer(message, call_next):
        while message.body != b"0":
            try:
                async with message.unit.connection.transaction():
                    return await call_next(message)
            except ValueError:
                continue

    @subscriber("orders", transactional=True, middleware=[outer, Inbox()])
    async def sell(n: int, db: Transaction):
        await db.execute("insert into sale (n) values ($1)", n)
        if failures:
            raise failures.pop()

    await shop.load(range(2))
    await shop.drain(shop.app(sell))
    assert (await shop.sales(), await shop.marks()) == ([1], {"m1"})


async def test_a_batch_with_some_duplicates(shop):
    @subscriber("orders", transactional=True, batch=Batch(4), middleware=[Inbox()])
    async def sell(numbers: list[int], db: Transaction):
        await db.execute("insert into sale (n) select unnest($1::int[])", numbers)

    await shop.load([0, 1, 1, 2, 2, 3, 0, 4, 0, 1, 2, 3])
    await shop.drain(shop.app(sell))
    assert sorted(await shop.sales()) == [0, 1, 2, 3, 4]


async def test_a_handler_that_deallocates_or_times_out_harms_no_other(shop):
    @subscriber("orders", transactional=True, attempts=1, backoff=AT_ONCE)
    async def sell(n: int, db: Transaction):
        await db.execute(f"insert into sale (n) values ({n})")
        if n == 0:
            await db.execute("deallocate all")
        if n == 2:
            await asyncio.wait_for(db.execute("select pg_sleep(600)"), 0.05)

    await shop.load(range(4))
    await shop.drain(shop.app(sell))
    assert (sorted(await shop.sales()), await shop.waiting("orders.dead")) == ([0, 1, 3], [2])


@pytest.mark.sampled
@pytest.mark.parametrize("has_inbox", [False, True])
async def test_a_commit_that_begins_the_next_transaction_keeps_both_apart(shop, has_inbox):
    await shop.sql.execute("alter table sale add unique (n) deferrable initially deferred")
    connections = {}

    @subscriber("orders", transactional=True, attempts=1, prefetch=50, middleware=[Inbox()] * has_inbox)
    async def sell(n: int, db: Transaction):
        for earlier in connections.values():
            with pytest.raises(asyncpg.InterfaceError, match="released back to the pool"):
                await earlier.execute("select")
        connections[n] = db
        assert await db.fetchval("show enable_seqscan") == "on"
        assert await db.fetchval("show lock_timeout") == "0"
        async with db.transaction():
            await db.executemany("insert into sale (n) values ($1)", [(n,)] * (1 + (n == 1)))
        if n == 3:
            with suppress(asyncpg.PostgresError):
                await db.execute("select 1 / 0")
        if n == 5:
            await shop.sql.execute("delete from streamfw.message where message_id = 'm6'")
        if n == 8:
            asyncio.get_running_loop().call_soon(pumps_of(app)[0].control.hold)  # during the commit

    await shop.load(range(10))
    async with shop.app(sell).running() as app:
        await eventually(lambda: pumps_of(app)[0].counters.acked == 6)
    assert (await shop.sales(), await shop.commits()) == ([0, 2, 4, 5, 7, 8], [1] * 6)
    assert await shop.waiting("orders.dead") == [1, 3] and 6 not in connections
    assert await shop.sql.fetchval("select (attempt, token) from streamfw.message where message_id = 'm9'") == (0, 0)
    assert await shop.marks() == {f"m{n}" for n in await shop.sales() if has_inbox}


@pytest.mark.sampled
@pytest.mark.parametrize(("end", "sales"), [("commit", [0, 1, 3]), ("rollback", [0, 1, 2, 3])])
async def test_a_commit_does_not_wait_for_a_copy_of_the_next_message(shop, end, sales):
    @subscriber("orders", transactional=True, attempts=1, prefetch=50, middleware=[Inbox()])
    async def sell(n: int, db: Transaction):
        await db.execute("insert into sale (n) values ($1)", n)
        if n == 1:
            copy = "insert into streamfw.inbox (consumer, message_id, tags) select consumer, 'm2', tags"
            await shop.sql.execute(f"begin; {copy} from streamfw.inbox")

    await shop.load(range(4))
    async with shop.app(sell).running() as app:
        try:
            await eventually(lambda: pumps_of(app)[0].counters.acked == 2)
        finally:
            await shop.sql.execute(end)
        await eventually(lambda: pumps_of(app)[0].counters.acked == 4)
    assert await shop.sales() == sales


async def test_duplicates_in_a_backlog_cost_no_connection(shop):
    sessions = set()

    @subscriber("orders", transactional=True, attempts=1, prefetch=50, middleware=[Inbox()])
    async def sell(n: int, db: Transaction):
        sessions.add(await db.fetchval("insert into sale (n) values ($1) returning pg_backend_pid()", n))

    await shop.load([0, 0, 1, 0, 1, 2, 3, 1, 4])
    await shop.drain(shop.app(sell))
    assert (await shop.sales(), await shop.waiting("orders.dead"), len(sessions)) == ([0, 1, 2, 3, 4], [], 1)


async def test_workers_that_meet_copies_in_a_backlog_apply_each_once(shop):
    @subscriber("orders", transactional=True, attempts=1, workers=4, prefetch=200, middleware=[Inbox()])
    async def sell(n: int, db: Transaction):
        await db.execute("insert into sale (n) values ($1)", n)

    await shop.load(sorted([*range(60), *range(0, 60, 3)]))
    await shop.drain(shop.app(sell))
    assert (sorted(await shop.sales()), await shop.waiting("orders.dead")) == (list(range(60)), [])


async def test_a_mark_that_was_predicted_wrongly_is_not_stored(shop):
    def key(message):
        return f"{message.message_id} after {pumps_of(app)[0].counters.acked}"

    @subscriber("orders", transactional=True, prefetch=50, middleware=[Inbox(key=key)])
    async def sell(n: int, db: Transaction):
        sessions.add(db.get_server_pid())

    sessions = set()
    await shop.load(range(3))
    await shop.drain(app := shop.app(sell))
    assert await shop.marks() == {f"m{n} after {n}" for n in range(3)}
    assert len(sessions) == 1


@pytest.mark.sampled
@pytest.mark.parametrize("error", [KeyError, asyncio.CancelledError])
async def test_a_key_that_fails_for_the_next_message_does_not_fail_this_one(shop, error):
    def key(message):
        if message.message_id == "m2":
            raise error
        return message.message_id

    @subscriber("orders", transactional=True, attempts=1, prefetch=50, middleware=[Inbox(key=key)])
    async def sell(n: int): ...

    await shop.load(range(4))
    await shop.drain(shop.app(sell))
    assert (await shop.marks(), await shop.waiting("orders.dead")) == ({"m0", "m1", "m3"}, [2])


async def test_a_conflict_over_the_next_mark_costs_no_connection(shop):
    """With repeatable read, a copy that another handler commits meanwhile causes this error."""
    sessions = set()

    @subscriber("orders", transactional=True, attempts=1, prefetch=50, middleware=[Inbox()])
    async def sell(n: int, db: Transaction):
        sessions.add(await db.fetchval("insert into sale (n) values ($1) returning pg_backend_pid()", n))

    async with shop.app(sell).running() as app:
        await shop.sql.execute("""
            create sequence inserts;
            create function conflict() returns trigger language plpgsql as 'begin raise serialization_failure; end';
            create trigger third before insert on streamfw.inbox for each row when (nextval('inserts') = 3)
              execute function conflict()""")
        await app.publish_many("orders", range(4))
        await eventually(lambda: pumps_of(app)[0].counters.acked == 4)
    assert (sorted(await shop.sales()), len(sessions)) == ([0, 1, 2, 3], 1)


async def test_an_outermost_inbox_identifies_a_new_message_once(shop):
    keys = []

    def key(message):
        keys.append(message.message_id)
        return message.message_id

    @subscriber("orders", transactional=True, middleware=[Inbox(key=key), passing])
    async def sell(n: int): ...

    await shop.load([0])
    await shop.drain(shop.app(sell))
    assert (keys, await shop.marks()) == (["m0"], {"m0"})


async def test_busy_workers_keep_their_connections(shop):
    sessions = set()

    @subscriber("orders", transactional=True, workers=4, prefetch=200)
    async def sell(n: int, db: Transaction):
        sessions.add(db.get_server_pid())
        time.sleep(0.001)  # noqa: ASYNC251, longer than a worker's slice of the event loop

    await shop.load(range(100))
    await shop.drain(shop.app(sell))
    assert len(sessions) <= 4
