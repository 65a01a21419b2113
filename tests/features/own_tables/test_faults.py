"""Fences, locks and refusals. One row that cannot be claimed or ended stops no other."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from streamfw import Batch, subscriber
from streamfw.errors import BrokerRefused, BrokerUnavailable, LeaseLost, SettleBlocked
from streamfw.outcome import ACK, DeadLetter, Retry
from tests.helpers import PATIENCE, eventually, pumps_of

from .kit import QUICKLY, Job, ack, fetch, handler_of, jobs, only, settle, without

# Only in the matrix: another form.
# Only in the matrix: SQLite has the same leases.
pytestmark = [
    pytest.mark.slow,
    pytest.mark.cases("repetition", form="advisory"),
    pytest.mark.cases("repetition", db="mysql", form="lease"),
]


@pytest.mark.sampled
@pytest.mark.cases("repetition", db="postgres")
@pytest.mark.parametrize(
    ("role", "kind"),
    [
        *(("leased_until", kind) for kind in ("$time null", "$coarse", "int", "bigint not null default 0")),
        *(("token", kind) for kind in ("bigint not null default 0", "$uuid", "varchar(19)")),
    ],
)
async def test_a_late_owner_changes_nothing_and_a_renewed_one_settles(db, role, kind):
    await db.sql(f"alter table job add fence {kind}")
    await db.fill(3)
    roles = {role: "fence"}
    until = roles.get("leased_until", "locked_until")
    past = 100 if role == "leased_until" and "int" in kind else db.at(-60)
    async with db.opened(jobs(**roles, lease=3600)) as first, db.opened(jobs(**roles, lease=7200)) as second:
        old = await fetch(first)
        await db.sql(f"update job set {until} = {past}")
        new = await fetch(second)
        before, leases = await db.sql("select * from job order by id"), await db.column(f"select {until} from job")
        errors = await settle(first, (old[0], ACK), (old[1], Retry(1)), (old[2], DeadLetter("late")))
        assert [type(error) for error in errors] == [LeaseLost] * 3
        assert await db.sql("select * from job order by id") == before
        for _ in range(2):
            assert set(await second._table.renew(new)) == {1, 2, 3}
        assert min(await db.column(f"select {until} from job")) > max(leases)
        assert not await ack(second, new)
    assert await db.count("job where done_at is not null and tries = 2") == 3


async def test_a_renewal_whose_answer_was_lost_keeps_the_fence(db):
    await db.fill(1)
    async with db.opened(jobs()) as source:
        (row,), send = await fetch(source), source._table._renew

        async def unanswered(*arguments):
            await send(*arguments)
            raise TimeoutError

        source._table._renew = unanswered
        with pytest.raises(TimeoutError):
            await source._table.renew([row])
        assert not await ack(source, [row])
    await db.finished(1)


async def test_a_row_that_kills_its_process_is_dead_after_a_delivery_alone(db):
    await db.fill(3)
    await db.sql(f"update job set tries = n + 1, locked_until = {db.at(-1)}")
    async with db.opened(jobs(), attempts=3) as source:
        for number in (1, 2):
            (row,) = await fetch(source)
            assert (row.id, row.attempt) == (number, number + 2)
            await ack(source, [row])
    assert await db.column("select n from job where why like '%died%' or why like 'ProcessDied%'") == [3]


@pytest.mark.cases("repetition", db=["mysql", "postgres"], form="lease")  # another form of the same
@pytest.mark.cases("repetition", form="advisory")
async def test_a_handler_outlasts_its_lease(db, form, monkeypatch):
    monkeypatch.setattr("streamfw_postgres.rowlock.source.MIN_IDLE_TIMEOUT", 1.0)
    await db.fill(1)
    async with db.opened(jobs(form, lease=3)) as first, db.opened(jobs(form)) as second:
        rows, taking = await fetch(first), asyncio.create_task(fetch(second))
        await asyncio.sleep(4)
        assert not taking.done()
        assert not await ack(first, rows)
        await db.finished(1)
        await second.stop()
        assert not await taking


async def test_the_application_deletes_and_changes_claimed_rows(db, form):
    await db.fill(3)
    async with db.opened(jobs(form, done=None)) as source:
        rows = await fetch(source)
        changing = asyncio.ensure_future(db.sql("delete from job where n = 1", "update job set customer = 'x'"))
        if form != "rowlock":  # which makes it wait
            await changing
        assert not await settle(source, (rows[0], ACK), (rows[1], ACK), (rows[2], Retry(3600)))
        await changing
    assert await db.sql("select n, tries, customer from job") == [(3, 1, "x")]


@without("sqlite", "rowlock")
async def test_a_locked_row_does_not_delay_the_outcomes_of_others(db, form):
    await db.fill(3)
    async with db.opened(jobs(form)) as source:
        rows = await fetch(source)
        async with db.transaction("select 1 from job where id = 2 for update"):
            errors = await ack(source, rows)
            assert [(type(error), error.delivery.id) for error in errors] == [(SettleBlocked, 2)]
            await db.finished(2)
        assert not await ack(source, rows[1:2])
    await db.finished(3)


@without("sqlite", "advisory")
async def test_a_claim_passes_over_a_row_that_the_application_has_locked(db, form):
    await db.fill(4)
    async with db.transaction("select 1 from job where id = 1 for update") as other, db.running(handler_of(jobs(form))):
        await db.finished(3)
        db.run("commit", other)
        await db.finished(4)


async def refused_outcome(db, form, skip):
    await db.fill(6)
    await db.refuse_updates("new.n = 3 and new.done_at is not null", skip)
    seen = []

    @subscriber(jobs(form), workers=6)
    async def handle(job: Job) -> None:
        seen.append(job.n)

    async with db.running(handle) as app:
        await db.finished(5)
        await eventually(lambda: "refuses the outcome of message 'job:3'" in pumps_of(app)[0].health().detail)
        await db.sql("insert into job (n) values (7)")
        await db.finished(6)
        assert sorted(seen) == list(range(1, 8))
        await db.allow_updates()
        if form != "rowlock":  # which has let the row go
            await db.finished(7)
            assert len(seen) == 7


async def test_a_refused_outcome_fails_health_and_repeats_nothing(db, form):
    await refused_outcome(db, form, skip=False)


@pytest.mark.sampled
async def test_a_lost_row_is_not_handled_again_while_its_success_is_blocked(db, form):
    await db.fill(1)
    await db.refuse_updates("new.n = 1 and new.done_at is not null", False)
    seen = []

    @subscriber(jobs(form), workers=2)
    async def handle(job: Job) -> None:
        seen.append(job.n)
        if seen == [1]:
            await eventually(lambda: pumps)
            source = pumps[0].source
            source.drop_lost(source.in_flight.lose(list(source.in_flight.rows.values())))

    pumps = []
    async with db.running(handle, lease=1) as app:
        pumps += pumps_of(app)
        await eventually(lambda: pumps[0].settler.settled_groups)
        if form == "lease":
            await eventually(lambda: db.sql("select 1 from job where locked_until < $now"))
        await db.sql("insert into job (n) values (2)")
        await eventually(lambda: 2 in seen)
        await db.allow_updates()
        await db.finished(2)
    assert seen.count(1) == 1


@without("rowlock")  # which lets a refused row go
async def test_an_earlier_refusal_does_not_fail_health_during_the_next_attempt(db, form):
    await db.fill(1)
    async with db.opened(jobs(form)) as source:
        (first,) = await fetch(source)
        await db.refuse_updates("new.n = 1", False)
        assert [type(error) for error in await settle(source, (first, Retry(0)))] == [SettleBlocked]
        assert source.health().state == "blocked"
        await db.allow_updates()
        assert not await settle(source, (first, Retry(0)))
        assert [row.id for row in await fetch(source)] == [first.id]
        assert source.health().ok


@without("mysql")  # whose triggers cannot skip a row
async def test_an_outcome_that_a_trigger_skips_is_refused_too(db, form):
    await refused_outcome(db, form, skip=True)


@pytest.mark.sampled
@pytest.mark.parametrize(("option", "outcome"), [("on_done", ACK), ("on_dead", DeadLetter("no"))], ids=["done", "dead"])
async def test_a_statement_that_leaves_its_row_pending_is_rolled_back(db, form, option, outcome):
    await db.fill(1)
    table = jobs(form, **{option[3:]: None, option: "insert into effect select n from job where id = :id"})
    async with db.opened(table) as source:
        await settle(source, (*await fetch(source), outcome))
        await eventually(lambda: "still pending" in source.health().detail)
    assert await db.count("effect") == 0


async def test_a_transaction_whose_statement_leaves_the_row_pending_commits_nothing(db, form, caplog):
    await db.fill(1)
    table = jobs(form, done=None, on_done="insert into effect select n from job where id = :id")
    async with db.running(handler_of(table, transactional=True)):
        await eventually(lambda: "still pending" in caplog.text)
    assert await db.count("effect") == 0


@pytest.mark.cases("repetition", db="postgres")
@pytest.mark.cases("repetition", form=["rowlock", "advisory"], transactional=True)  # another form of the same
@pytest.mark.cases("repetition", form="lease", transactional=False)
@without("sqlite")
@pytest.mark.parametrize("transactional", [False, True])
async def test_cut_connections_lose_nothing(db, form, transactional):
    await db.fill(200)
    seen = []

    async def plain(job: Job) -> None:
        seen.append(job.n)
        if len(seen) in (20, 90, 150):
            await db.cut()

    async def inside(job: Job, connection: db.Transaction) -> None:
        await db.inside(connection, f"insert into effect values ({job.n})")
        await plain(job)

    async with db.running(
        subscriber(jobs(form, lease=2), transactional=transactional)(inside if transactional else plain)
    ):
        await eventually(lambda: len(set(seen)) == 200)
        await db.finished(200)
    assert await db.sql("select count(*), count(distinct n) from effect") == [(200 * transactional,) * 2]


@only("rowlock")
async def test_a_failed_ping_loses_the_rows_of_its_claim(db, form):
    await db.fill(1)
    async with db.opened(jobs(form)) as source:
        (row,) = await fetch(source)
        source.reader.locks.claim_of(row).transaction.ping = AsyncMock(
            side_effect=BrokerUnavailable("the connection was lost")
        )
        assert not await source._table.renew([row])
        assert row.lost


@only("rowlock")
async def test_a_silent_claim_does_not_stop_the_renewal_of_a_leased_row(db, form, monkeypatch):
    monkeypatch.setattr("streamfw.brokerkit.own_tables.row_locks.MAX_CLAIM_SECONDS", 3600.0)
    await db.fill(2)
    async with db.opened(jobs(form, leased_until="locked_until")) as source:
        (leased,) = await fetch(source, 1)
        await source.commit_finished()
        (locked,) = await fetch(source, 1)
        source.reader.locks.claim_of(locked).transaction.ping = asyncio.Event().wait
        renewed = await asyncio.wait_for(source._table.renew([leased, locked]), PATIENCE)
        assert set(renewed) == {leased.id, locked.id}


@pytest.mark.sampled
@only("rowlock")
@pytest.mark.parametrize("is_another_server", [False, True])
async def test_a_locked_row_outlasts_the_loss_of_another_connection_to_its_server(db, form, is_another_server):
    await db.fill(2)
    async with db.opened(jobs(form)) as source:
        (locked,) = await fetch(source, 1)
        source.reconnected(is_another_server)
        await fetch(source, 1)
        assert locked.lost == is_another_server


@only("rowlock")
async def test_a_row_is_ours_while_its_claim_commits_its_lease(db, form, monkeypatch):
    """A renewal cannot see that lease yet."""
    monkeypatch.setattr("streamfw.brokerkit.own_tables.row_locks.MAX_CLAIM_SECONDS", 3600.0)
    await db.fill(1)
    async with db.opened(jobs(form, leased_until="locked_until")) as source:
        (row,) = await fetch(source)
        source.reader.locks._direct.set_fences([row], row.claim, [10**15], 0.0)
        assert set(await source._table.find_owned([row])) == {row.id}


@only("rowlock")
async def test_a_stale_delivery_that_was_blocked_does_not_block_the_next_claim_of_its_row(db, form):
    await db.fill(3)
    async with db.opened(jobs(form)) as source:
        stale = await fetch(source)
        await source.reader.locks.end_without_commit(source.reader.locks.claim_of(stale[0]))
        async with db.transaction(f"select id from job where id = {stale[0].id} for update"):
            assert [type(error) for error in await ack(source, stale[:1])] == [SettleBlocked]
        source.wake()
        again = await fetch(source)
        assert [row.id for row in again] == [row.id for row in stale]
        assert not await ack(source, again)
        await db.finished(3)


@only("rowlock")
async def test_a_slow_locked_row_gets_a_lease_and_the_others_are_committed(db, form):
    await db.fill(3)
    async with db.opened(jobs(form, leased_until="locked_until")) as source:
        rows = await fetch(source)
        await ack(source, rows[1:])
        await db.finished(2)
        assert await db.column(f"select n from job where locked_until > {db.at(0)} and tries = 1") == [1]
        assert not await ack(source, rows[:1])
        await db.finished(3)


async def test_a_held_row_that_has_left_the_filter_gets_its_statement_once(db, form):
    await db.fill(1)
    table = jobs(form, done=None, where="not exists (select 1 from effect)", on_done="insert into effect values (:id)")
    async with db.opened(table) as source:
        rows = await fetch(source)
        await db.sql("insert into effect values (0)")
        assert not await ack(source, rows)
        await db.has(2, "effect")
        await ack(source, rows)
    assert await db.count("effect") == 2


async def test_the_statement_for_retries_runs_without_a_stored_pause(db, form):
    await db.fill(1)
    calls = iter(range(3))

    @subscriber(jobs(form, due=None, on_retry="insert into effect values (:attempt + 0 * :id)"), backoff=QUICKLY)
    async def handle(job: Job) -> None:
        if next(calls) < 2:
            raise ValueError

    async with db.running(handle):
        await db.finished(1)
    assert await db.column("select n from effect") == [1, 2]


@pytest.mark.sampled
@pytest.mark.parametrize("outcomes", [(ACK, ACK), (DeadLetter("stale"), Retry(3600))])
async def test_a_stale_delivery_beside_the_new_one_runs_no_statement(db, outcomes):
    await db.fill(1)
    note = "insert into effect values (:attempt + 0 * :id)"
    async with db.opened(jobs(on_done=note, on_retry=note, on_dead=note)) as source:
        rows = await fetch(source)
        await db.sql("update job set locked_until = null")
        await settle(source, *zip([*rows, *await fetch(source)], outcomes, strict=True))
    assert await db.column("select n from effect") == [2]


@pytest.mark.sampled
@pytest.mark.parametrize("order", [None, "key"])
async def test_the_batch_of_a_deleted_row_does_not_wait_for_its_lease(db, order):
    await db.fill(6, lambda n: "k")
    deleted = asyncio.Event()

    @subscriber(jobs(lease=3600), transactional=True, batch=Batch(3), ordered_by=order, prefetch=6)
    async def handle(some: list[Job], connection: db.Transaction) -> None:
        if db.name == "sqlite":  # it has one writer
            await db.inside(connection, "delete from job where n = 5")
        else:
            await deleted.wait()

    async with db.running(handle):
        if db.name != "sqlite":
            await db.has(6, "job where locked_until is not null")
            await db.sql("delete from job where id = 5")  # without an index, MySQL would wait for the handler's rows
            deleted.set()
        await db.finished(5)
    assert await db.column("select max(tries) from job") == [1]


@pytest.mark.sampled
@pytest.mark.parametrize("order", [None, "key"])
@pytest.mark.parametrize("garbled", [4, 6], ids=["before it", "after it"])
async def test_an_undecodable_row_in_the_batch_of_a_deleted_row_does_not_wait_for_its_lease(db, order, garbled):
    await db.fill(6, lambda n: "k")
    table = jobs(lease=3600, query=f"select id, nullif(n, {garbled}) as n from claimed")

    @subscriber(table, transactional=True, batch=Batch(3), ordered_by=order, prefetch=6)
    async def handle(some: list[Job], connection: db.Transaction) -> None:
        if db.name != "sqlite" and some[0].n == 1:  # its one writer could not claim meanwhile
            await db.has(6, "job where locked_until is not null")
        await db.inside(connection, "delete from job where id = 5")

    async with db.running(handle):
        await db.finished(4)
        await db.has(1, f"job where id = {garbled} and dead_at is not null")


async def passed_over(db, table, ordered_by=None):
    await db.fill(6, lambda n: n % 3)
    async with db.running(handler_of(table, ordered_by=ordered_by)) as app:
        await db.finished(4 if ordered_by else 5)
        assert "row 3 cannot be taken" in pumps_of(app)[0].health().detail
    left = await db.column("select n from job where done_at is null and tries = 0 order by n")
    assert left == ([3, 6] if ordered_by else [3])


@pytest.mark.sampled
@pytest.mark.parametrize("ordered_by", [None, "key"])
async def test_a_row_whose_lease_is_refused_is_passed_over(db, ordered_by):
    await db.refuse_updates("new.n = 3")
    await passed_over(db, jobs(), ordered_by)


async def test_a_row_for_which_the_query_raises_is_passed_over(db, form):
    smallest = "-9223372036854775805 - n"  # its absolute value is too large if n is 3
    query = f"select id, abs(case when n = 3 then {smallest} else n end) as n from claimed"
    await passed_over(db, jobs(form, query=query), None if form == "rowlock" else "key")


async def test_any_error_of_the_query_concerns_one_row(db):
    await passed_over(db, jobs(query=f"select id, {(await db.odd()).format(n='n')} as n from claimed"))


@without("advisory")
async def test_any_error_of_an_own_statement_concerns_one_row(db, form, caplog):
    await db.fill(6)
    own = f"insert into effect select {(await db.odd()).format(n='n')} from job where id = :id"
    async with db.running(handler_of(jobs(form, on_done=own), workers=6)) as app:
        await db.finished(5)
        await eventually(lambda: "refuses the outcome of message 'job:3'" in pumps_of(app)[0].health().detail)
        assert await db.column("select n from effect order by n") == [1, 2, 4, 5, 6]
        await db.sql("update job set n = 7 where id = 3")  # or the drain would try that outcome until its timeout
    assert "refuses the outcome of message 'job:3'" in caplog.text


@without("sqlite", "postgres", "lease")
async def test_row_locks_whose_outcomes_can_never_be_written_fail_health(db, form):
    async with db.running(handler_of(jobs(form, on_done="insert into effect values (:id)"))) as app:
        await db.sql("drop table effect", "insert into job (n) values (1)")
        await eventually(lambda: "effect" in pumps_of(app)[0].health().detail)


@without("rowlock")
async def test_a_row_whose_dead_letter_is_refused_is_passed_over(db, form):
    await db.refuse_updates("new.dead_at is not null")
    await passed_over(db, jobs(form, query="select * from claimed where n <> 3"))


@without("rowlock")
async def test_a_key_is_held_only_in_its_own_queue(db, form):
    await db.sql(
        "alter table job add kind varchar(9)", "insert into job (n, kind, customer) values (1, 'a', 'x'), (2, 'b', 'x')"
    )
    async with (
        db.opened(jobs(form, queue="kind", name="a"), ordered_by="key") as first,
        db.opened(jobs(form, queue="kind", name="b"), ordered_by="key") as second,
    ):
        assert [row.id for row in [*await fetch(first), *await fetch(second)]] == [1, 2]


async def test_late_rows_wait_for_the_lease_of_their_key(db):
    await db.sql("insert into job (id, customer) values (100, 'a')")
    async with db.opened(jobs(), ordered_by="key") as first, db.opened(jobs(), ordered_by="key") as second:
        await fetch(first)
        await db.sql(
            "insert into job (id, customer) values " + "".join(f"({n}, 'a'), " for n in range(20)) + "(21, 'b')"
        )
        assert [row.key for row in await fetch(second)] == ["b"]


async def test_an_error_from_the_filter_ends_the_source(db, form):
    async with db.opened(jobs(form, where="abs(-9223372036854775805 - n) > 0")) as source:
        await db.sql("insert into job (n) values (3)")
        with pytest.raises(BrokerRefused):
            await fetch(source)
