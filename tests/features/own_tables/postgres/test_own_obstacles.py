"""One row that cannot be claimed or ended stops no other."""

import re

import pytest

from streamfw.errors import SettleBlocked
from tests.brokers.postgres.postgres_kit import ack, fetch
from tests.helpers import eventually

from .kit import every_form, fill, jobs
from .test_own_faults import opened

pytestmark = pytest.mark.slow

WAITS = {
    "lock": "perform from effect for update",
    "time": "if exists (select from effect) then raise query_canceled; end if",
}


@pytest.mark.sampled
@every_form
@pytest.mark.parametrize("wait", WAITS)
async def test_an_outcome_that_waits_for_another_table_delays_no_other(database, db, form, wait, monkeypatch):
    monkeypatch.setattr("streamfw_postgres.own_tables.opening.LOCK_TIMEOUT", 0.01)
    await fill(db, 5)
    await db.execute(f"""insert into effect values (1);
      create function wait() returns trigger language plpgsql set lock_timeout = 10 as $$
        begin {WAITS[wait]}; return new; end $$;
      create trigger wait before update of done_at on job for each row when (new.n = 2) execute function wait()""")
    other = await database.connect()
    try:
        await other.execute("begin; delete from effect")
        async with opened(database, jobs(form)) as source:
            rows = await fetch(source)

            async def left(numbers):
                errors = await ack(source, rows) if rows else ()
                assert all(isinstance(error, SettleBlocked) for error in errors)
                rows[:] = [error.delivery for error in errors]
                return await db.fetchval("select array(select n from job where done_at is null)") == numbers

            await eventually(lambda: left([2]))
            await other.execute("commit")
            if form != "rowlock":  # which has let the row go
                assert "waits too long" in source.health().detail
                await eventually(lambda: left([]))
                assert source.health().ok
    finally:
        await other.close()


async def test_an_ordered_claim_takes_no_step_for_a_key_without_a_due_row(database, db):
    await fill(db, 500, "n")
    await db.execute("update job set run_at = 'infinity'")
    async with opened(database, jobs("lease"), ordered_by="key") as source:
        explain = f"explain (analyze) {source._table.claims.lease_claim(True)}"
        plan = "".join(row[0] for row in await db.fetch(explain, 10, 0, 1, 1, None, [], [], float("inf")))
    assert max(map(int, re.findall(r"loops=(\d+)", plan))) == 1


@pytest.mark.parametrize("late", ["0", "5", "null"])
async def test_the_order_column_decides_whether_a_late_row_was_overtaken(database, db, late, monkeypatch):
    """The trigger moves each leased row to the end of its key, which must not count as overtaking."""
    await db.execute("""alter table job add place int;
      insert into job (n, customer, place) values (1, 'a', 1), (2, 'a', 2), (3, 'a', 3);
      create function touch() returns trigger language plpgsql as $$
        begin new.place = case when new.tries > old.tries then 9 else new.n end; return new; end $$;
      create trigger touch before update on job for each row execute function touch()""")
    async with opened(database, jobs("lease", order="place"), ordered_by="key") as source:
        real = source._table._find_overtaken_keys

        async def insert_first(*arguments):
            monkeypatch.undo()
            await db.execute(f"insert into job (n, customer, place) values (0, 'a', {late})")
            return await real(*arguments)

        monkeypatch.setattr(source._table, "_find_overtaken_keys", insert_first)
        rows = await fetch(source, 1)
    assert [(row.id, row.attempt) for row in rows] == [(4 if late == "0" else 1, 1)]
