"""The app of the guide runs beside the loop that it replaces."""

import runpy

import pytest

from tests.helpers import eventually
from tests.manual.blocks import ROOT, Page

from .kit import running

pytestmark = pytest.mark.slow

TABLE = """
create table email_job (job_id serial primary key, recipient text, status text default 'pending',
  send_at timestamptz not null default now());
insert into email_job (recipient) select generate_series(1, 300)"""


async def test_no_row_goes_to_both(database, db, tmp_path, capsys):
    page = Page(ROOT / "docs/migrating/from-a-poller.md")
    page.write(tmp_path)
    _, claim, _, end, _ = next(block.code for block in page.blocks if block.language == "sql").strip().splitlines()
    await db.execute(TABLE)
    by_hand, old = [], await database.connect()
    try:
        await old.execute("begin")
        rows = await old.fetch(claim)  # so that each of them has some
        async with running(database, runpy.run_path(str(tmp_path / "mailer.py"))["send"]):
            await eventually(lambda: db.fetchval("select bool_or(status = 'sent') from email_job"))
            while rows:
                by_hand += [row["recipient"] for row in rows]
                await old.executemany(end, [(row["job_id"],) for row in rows])
                await old.execute("commit; begin")
                rows = await old.fetch(claim)
            await eventually(lambda: db.fetchval("select bool_and(status = 'sent') from email_job"))
    finally:
        await old.close()
    sent = [line.split()[-1] for line in capsys.readouterr().out.splitlines() if line.startswith("sending")]
    assert sorted(map(int, sent + by_hand)) == list(range(1, 301))
