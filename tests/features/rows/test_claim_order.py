"""Each rule of order meets each statement that claims rows.

In the standard table, another group has a copy of each message, and reads them on the same connection. A row's key is
the first letter of its body.
"""

import asyncio
from contextlib import asynccontextmanager

import pytest

from streamfw.broker import Subscription, Waiting
from streamfw.outcome import Retry
from streamfw.testing.conformance._kit import bodies
from streamfw_postgres.consume.timing import QueueTiming
from tests.features.rows.rows_kit import PLACES, Process, Rows, database_for
from tests.helpers import eventually

HOUR = 3600.0
# A queue with leases on Postgres claims alone, or in one statement with other queues.
_STATEMENTS = [f"{place}-alone" for place in PLACES] + ["postgres-standard-lease-batched"]
ORDERED = [f"{statement}-key" for statement in _STATEMENTS if "rowlock" not in statement]
UNORDERED = [f"{statement}-none" for statement in _STATEMENTS]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("migrated")]


def on(cases):
    return pytest.mark.parametrize("claims", cases, indirect=True)


class Claims:
    """Opens the processes that claim by one statement."""

    def __init__(self, rows, order):
        self.rows = rows
        self.order = order

    @asynccontextmanager
    async def process(self):
        async with self.rows.process(ordered_by=self.order) as process:
            yield process

    @asynccontextmanager
    async def groups(self):
        """Yield the processes of our group and of another one. An own table has only our group."""
        async with self.process() as ours:
            if self.rows.is_own:
                yield [ours]
                return
            subscription = Subscription("q", "other", workers=10, ordered_by=self.order)
            other = Process(ours.connection, await ours.connection.open(subscription), subscription)
            try:
                yield [ours, other]
            finally:
                await other.close()

    async def put(self, process, *texts, **fields):
        for text in texts:
            await process.put(text, message_id=text, **fields)

    async def lock_statements(self, *texts):
        """Return statements that lock the first group's rows of these messages, and no others."""
        table = self.rows.table
        first_group = "" if self.rows.is_own else f"and consumer = (select min(consumer) from {table})"
        ids = await self.rows.db.column(f"select id from {table} where message_id in {texts!r} {first_group}")
        return [f"select 1 from {table} where id = {row_id} for update" for row_id in ids]


@pytest.fixture
def claims(request, monkeypatch):
    name, table, form, way, order = request.param.split("-")
    monkeypatch.setattr(QueueTiming, "batches_claim", lambda self, can_batch: can_batch and way == "batched")
    with database_for(name, request) as db:
        yield Claims(Rows(db, table, form), "key" if order == "key" else None)


def texts_of(deliveries, key=""):
    return [body.decode() for body in bodies(deliveries) if body.decode().startswith(key)]


async def work_off(process, count, limit):
    """Claim at most `limit` rows at a time, and acknowledge them before the next claim."""
    done = []
    while len(done) < count:
        found = await process.claimed(limit)
        await process.acknowledge(found)
        await process.source.commit_finished()
        done += found
    return done


@on(UNORDERED + ORDERED)
async def test_each_group_gets_its_own_rows_by_priority_and_then_by_age(claims):
    async with claims.groups() as groups:
        sent = ["a1", "a2", "a3", "a4", "a5"]
        if claims.rows.is_own:
            await claims.put(groups[0], *sent)
        else:
            for text, priority in [("a4", 1), ("a2", 0), ("a1", -1), ("a5", 1), ("a3", 0)]:
                await claims.put(groups[0], text, priority=priority)
        await claims.put(groups[0], "b1", delay=HOUR)
        done = await asyncio.gather(*[work_off(group, 5, limit) for limit, group in enumerate(groups, 2)])
    assert [texts_of(deliveries) for deliveries in done] == [sent] * len(groups)
    assert await claims.rows.db.column(f"select message_id from {claims.rows.table}") == ["b1"] * len(groups)


@pytest.mark.sampled
@on([case for case in UNORDERED + ORDERED if not case.startswith("sqlite")])
async def test_a_locked_row_holds_back_only_the_later_rows_of_its_key_in_its_group(claims):
    sent = ["a1", "b1", "c1", "a2", "b2", "c2", "a3", "b3", "c3", "z1"]
    async with claims.groups() as (ours, *others):
        await claims.put(ours, *sent)
        async with claims.rows.db.transaction(*await claims.lock_statements("a1", "a3", "b2")):
            found = await ours.until("z1")
            for other in others:
                assert texts_of(await other.take(len(sent))) == sent
        if claims.rows.form == "advisory":  # it does not look at row locks
            expected = sent
        elif claims.order:
            expected = ["b1", "c1", "c2", "c3", "z1"]
        else:
            expected = [text for text in sent if text not in ("a1", "a3", "b2")]
        assert sorted(texts_of(found)) == sorted(expected)
        await ours.acknowledge(found)
        await ours.source.commit_finished()
        later = await work_off(ours, len(sent) - len(found), 100)
    assert sorted(texts_of(found + later)) == sorted(sent)
    if claims.order:
        assert [texts_of(found + later, key) for key in "abc"] == [[f"{key}{n}" for n in "123"] for key in "abc"]
    else:
        assert texts_of(found) == expected


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("claims", "failing_keys"),
    [(case, "ab") for case in UNORDERED + ORDERED] + [(case, "a-") for case in ORDERED if "standard" in case],
    indirect=["claims"],
)
async def test_a_retry_holds_back_only_its_key_in_its_group(claims, failing_keys):
    """`failing_keys` has a letter for each group."""
    async with claims.groups() as groups:
        await claims.put(groups[0], "a1", "b1")
        for group, key in zip(groups, failing_keys, strict=False):
            for delivery in await group.take(2):
                if delivery.key != key:
                    await group.acknowledge([delivery])
                elif claims.order:
                    group.source.requeue([Waiting(delivery, HOUR, holds_key=True)])
                    await group.source.flush_requeued()
                else:
                    assert await group.settle([delivery], Retry(HOUR)) == []
    sent = ["a2", "b2", "z1"]
    async with claims.groups() as groups:  # they know of the retries only from the table
        await claims.put(groups[0], *sent)
        for group, key in zip(groups, failing_keys, strict=False):
            assert texts_of(await group.until("z1")) == [text for text in sent if text[0] != key or not claims.order]


@pytest.mark.sampled
@on([case for case in ORDERED if "own" in case])
@pytest.mark.parametrize("late", [1, 40])
async def test_rows_that_are_committed_late_wait_for_a_running_row_of_their_key(claims, late):
    def insert(*rows):
        values = ", ".join(f"({row_id}, '{text[0]}', '{text}')" for row_id, text in rows)
        return claims.rows.db.sql(f"insert into job (id, lane, payload) values {values}")

    async with claims.process() as owner, claims.process() as other:
        await insert((100, "a0"))
        running = await owner.take(1)
        await insert(*[(n, f"a{n}") for n in range(1, late + 1)], *[(200 + n, f"b{n}") for n in range(late)])
        assert texts_of(await other.until(f"b{late - 1}"), "a") == []
        await owner.acknowledge(running)
        await owner.close()
        assert texts_of(await other.until("a1"))[0] == "a1"


@on(["postgres-own-lease-alone-key"])
async def test_a_claim_gives_back_a_key_whose_earlier_row_was_committed_meanwhile(claims):
    """A trigger stops the first claim before its commit. The second claim cannot see that lease, and takes the key."""
    db = claims.rows.db
    await db.sql(
        "create function stop() returns trigger language plpgsql set lock_timeout = 0 as "
        "'begin perform pg_advisory_xact_lock(7); return new; end'"
    )
    await db.sql("create trigger stop before update on job for each row when (new.id = 100) execute function stop()")
    await db.sql("insert into job (id, lane, payload) values (100, 'a', 'a2'), (101, 'b', 'b1')")
    is_stopped = (
        "select 1 from pg_locks where locktype = 'advisory' and objid = 7 and not granted "
        "and database = (select oid from pg_database where datname = current_database())"
    )
    async with claims.process() as slow, claims.process() as quick:
        async with db.transaction("select pg_advisory_xact_lock(7)"):
            slow_claim = asyncio.create_task(slow.claimed())
            await eventually(lambda: db.column(is_stopped))
            await db.sql("insert into job (id, lane, payload) values (1, 'a', 'a1')")
            running = await quick.until("a1")
        assert texts_of(await slow_claim) == ["b1"]
        await quick.acknowledge(running)
        await slow.close()
        assert [(row.body, row.attempt) for row in await quick.until("a2") if row.key == "a"] == [(b"a2", 1)]
