"""streamfw watches `copy` and `callproc` of Django's cursors, and closes those of `iterator()`. They work as usual."""

from contextlib import closing
from decimal import Decimal

import pytest

from streamfw import App
from streamfw.integrations.sync import SyncApp
from tests.helpers import PATIENCE

pytestmark = pytest.mark.postgres

TABLES = """
create table ledger (id bigserial primary key, step text, payment uuid, amount numeric(12, 2));
create function book_total(total numeric) returns text language sql
    as $$ insert into ledger (step, amount) values ('total', total) returning step $$;
"""


def test_the_writes_of_a_cursor_commit_once(project, sql, database):
    def amounts(step):
        return [amount for (amount,) in sql.execute("select amount from ledger where step = %s order by id", [step])]

    project.add("django_on_postgres")
    project.add("django_cursors")
    project.use_broker("django://")
    sql.execute(TABLES)
    with closing(SyncApp(App(broker=database.dsn), subscribe=False, wait=PATIENCE)) as events:
        events.publish_many("files", [["sale,1.00"], ["sale,2.00"], ["sale,0.10", "sale,0.20"]])

    worker = project.start("python", "-m", "django", "streamfw", "run", "imports:app", "--settings", "settings")
    assert worker.stop_after(lines=3) == ["total 1.00", "total 3.00", "total 3.30"]
    assert amounts("sale") == [Decimal("1.00"), Decimal("2.00"), Decimal("0.10"), Decimal("0.20")]
    assert amounts("total") == [Decimal("1.00"), Decimal("3.00"), Decimal("3.30")]
