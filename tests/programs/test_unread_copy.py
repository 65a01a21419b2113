"""A message is acknowledged only with its writes, also if its handler leaves the connection unable to commit."""

from contextlib import closing

import pytest

from streamfw import App
from streamfw.integrations.sync import SyncApp
from tests.helpers import PATIENCE

pytestmark = pytest.mark.postgres


def test_an_unread_copy_under_a_backlog_loses_no_row(project, sql, database):
    url = f"sqlite:///{project.folder}/queue.db"  # another database, so the acknowledgement follows the commit
    project.add("unread_copy")
    project.use_broker(url)
    project.use_broker(database.dsn, "db")
    project.variables["STREAMFW_STORE"] = "db"
    sql.execute("create table export (number int)")
    with closing(SyncApp(App(broker=url), subscribe=False, wait=PATIENCE)) as events:
        for number in range(20):
            events.publish("exports", number)

    project.run("streamfw", "run", "exports:app", "--until-empty")
    assert sql.execute("select number from export order by 1").fetchall() == [(number,) for number in range(20)]
